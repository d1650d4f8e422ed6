// @ts-check
// Skips or retries the message that blocks a group. The broker refuses if it no longer does.

import { html } from "./vendor/preact.js";
import { call, url } from "./api.js";
import { Action, groupLabel } from "./components.js";

/**
 * @typedef {object} Blocking
 * @property {string} partition
 * @property {string} partitionId
 * @property {number} offset
 * @property {string | null} transactionId
 * @property {string | null} lastError
 * @property {string | null} leaseId
 *
 * @typedef {{queueName: string, name: string, blocking: Blocking}} BlockedGroup
 */

const LEASE_NOTICE = html`<p class="notice">A worker may still be running it, and loses its lease in this partition.
  Messages of that lease that have no ack are delivered again.</p>`;

/** @param {BlockedGroup} group */
export function Skip({ queueName, name, blocking }) {
  const { partitionId, offset, leaseId, lastError } = blocking;
  const isDamaged = blocking.transactionId === null;
  async function run() {
    const path = url`consumer-groups/${name}/queues/${queueName}/skip`;
    const response = await call("POST", path, {
      partitionId,
      offset,
      leaseId,
      error: lastError,
      discardDamaged: isDamaged,
    });
    const { discarded, expired } = /** @type {{discarded: boolean, expired: boolean}} */ (response);
    if (expired) return { toast: "The message had expired, and was handled like the queue's other expired messages." };
    return { toast: discarded ? "The damaged message was discarded." : "The message is now a dead letter." };
  }
  const effect = isDamaged
    ? "The stored message is damaged, so it is discarded without a dead letter."
    : html`The message <b>${blocking.transactionId}</b> moves to the dead letters, from which you can replay it.`;
  return html`<${Action} label="Skip message" destructive run=${run}>
    <p>${effect} The group <b>${groupLabel(name)}</b> continues with the next message of the partition <b>${blocking.partition}</b>.</p>
    ${leaseId && LEASE_NOTICE}
  <//>`;
}

/** @param {BlockedGroup} group */
export function Retry({ queueName, name, blocking }) {
  const { partitionId, offset, leaseId } = blocking;
  const path = url`consumer-groups/${name}/queues/${queueName}/retry`;
  return html`<${Action} label="Retry now" run=${() => call("POST", path, { partitionId, offset, leaseId })}>
    <p>The group <b>${groupLabel(name)}</b> receives <b>${blocking.transactionId}</b> again, without waiting for its retry delay.</p>
    ${leaseId && LEASE_NOTICE}
  <//>`;
}
