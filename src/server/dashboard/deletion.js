// @ts-check
// The action that deletes a queue. Its dialog lists what is deleted and what stays.

import { html } from "./vendor/preact.js";
import { call, get, url } from "./api.js";
import { Action, counted } from "./components.js";

const TIMERS_COUNTED_MAX = 100;

/** @typedef {{deleted: string[], kept: string[]}} Effects */

/**
 * A count that cannot be read must not prevent the deletion.
 * @param {string} path
 * @returns {Promise<any>}
 */
const getOrNull = (path) => get(path).catch(() => null);

/**
 * @param {number | null | undefined} count
 * @param {string} noun
 * @returns {string}
 */
const amount = (count, noun) => (count == null ? `All its ${noun}s` : counted(count, noun));

/**
 * @param {string} queue
 * @returns {Promise<Effects>}
 */
async function durableEffects(queue) {
  const [detail, deadLetters, timers] = await Promise.all([
    getOrNull(url`resources/queues/${queue}?limit=1`),
    getOrNull(url`dlq?limit=1&queue=${queue}`),
    getOrNull(url`timers/${queue}?limit=${TIMERS_COUNTED_MAX}`),
  ]);
  const timerCount = `${timers?.truncated ? "Over " : ""}${amount(timers?.rows.length, "timer")}`;
  return {
    deleted: [
      amount(detail?.partial ? null : detail?.totals.total, "stored message"),
      amount(deadLetters?.total, "dead letter"),
      "Its consumer groups, with their positions and leases",
      "Its partitions, traces and options",
    ],
    kept: [`${timerCount}. A timer that fires creates the queue again.`, "Policies, and the key-value store"],
  };
}

/**
 * @param {string} queue
 * @returns {Promise<Effects>}
 */
async function ephemeralEffects(queue) {
  const row = (await getOrNull(url`ephemeral/queues?limit=1&prefix=${queue}`))?.queues[0];
  return {
    deleted: [
      amount(row?.queue === queue ? row.depth : null, "pending message"),
      "Its consumer groups, with their positions and leases",
      "Its partitions, options and declaration",
    ],
    kept: ["Policies"],
  };
}

const CLASSES = {
  durable: { effects: durableEffects, path: "resources/queues" },
  ephemeral: { effects: ephemeralEffects, path: "ephemeral/queue" },
};

/**
 * @param {string} heading
 * @param {string[]} items
 */
const list = (heading, items) =>
  html`<div><h3>${heading}</h3><ul aria-label=${heading}>${items.map((item) => html`<li>${item}</li>`)}</ul></div>`;

/** @param {{section: keyof typeof CLASSES, queue: string}} props */
export function DeleteQueue({ section, queue }) {
  const { effects, path } = CLASSES[section];
  async function run() {
    await call("DELETE", `${path}/${encodeURIComponent(queue)}`);
    location.hash = `#/${section}`;
  }
  async function prepare() {
    const { deleted, kept } = await effects(queue);
    const children = html`<p>Delete the queue <b>${queue}</b>? This cannot be undone.</p>
      ${list("Deleted", deleted)}${list("Kept", kept)}
      <p class="muted">Stop its clients first, because they can create it again.</p>`;
    return { run, children };
  }
  return html`<${Action} label="Delete queue" destructive prepare=${prepare} />`;
}
