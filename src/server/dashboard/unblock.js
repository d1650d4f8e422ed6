// @ts-check
// Skips or retries the message that blocks a group. The broker refuses if it no longer does.

import { html } from "./vendor/preact.js";
import { call, url } from "./api.js";
import { Action, counted, groupLabel } from "./components.js";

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

/** @param {BlockedGroup} group */
export function Skip({ queueName, name, blocking }) {
  const { partitionId, offset, lastError } = blocking;
  async function run() {
    const path = url`consumer-groups/${name}/queues/${queueName}/skip`;
    const response = await call("POST", path, { partitionId, offset, error: lastError });
    const { stillLeased } = /** @type {{stillLeased: number}} */ (response);
    const held = ` Its worker still holds ${counted(stillLeased, "later message")}. If it hangs, use "Retry now".`;
    return { toast: `The message is now a dead letter.${stillLeased ? held : ""}` };
  }
  return html`<${Action} label="Skip message" destructive run=${run}>
    <p>The message <b>${blocking.transactionId}</b> moves to the dead letters, from which you can replay it. The group
      ${" "}<b>${groupLabel(name)}</b> continues with the next message of the partition <b>${blocking.partition}</b>.</p>
  <//>`;
}

/** @param {BlockedGroup} group */
export function Retry({ queueName, name, blocking }) {
  const { partitionId, offset, leaseId } = blocking;
  const path = url`consumer-groups/${name}/queues/${queueName}/retry`;
  return html`<${Action} label="Retry now" run=${() => call("POST", path, { partitionId, offset, leaseId })}>
    <p>The group <b>${groupLabel(name)}</b> receives <b>${blocking.transactionId}</b> again, without waiting for its retry delay.</p>
    ${leaseId && html`<p class="notice">A worker may still be running it, and loses its lease in this partition.</p>`}
  <//>`;
}
