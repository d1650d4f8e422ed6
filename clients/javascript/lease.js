// @ts-check
// The lease of one pop, which can end for some of its messages before the others.

import { QueenError } from "./errors.js";
import { clampMs } from "./timers.js";

/** @typedef {{ partitionId: string, offset: number }} Message */
/** @typedef {import("./cancellation.js").Cancellation} Cancellation */

/** It is extended until its batches have ended. */
export class Lease {
  #batches;
  #timer;
  /** @type {AbortController | null} */
  #keeper = null;
  /** @type {Record<string, number> | null} By partition id. */
  #firstOffsets = null;
  /** @type {Map<Message, Cancellation>} */
  #watchers = new Map();

  /**
   * @param {string} id
   * @param {number} batches
   * @param {number} intervalMs
   * @param {(lease: Lease, signal: AbortSignal) => Promise<void>} keep Extends it. Most leases end before that.
   */
  constructor(id, batches, intervalMs, keep) {
    this.id = id;
    this.#batches = batches;
    const start = () => {
      this.#keeper = new AbortController();
      keep(this, this.#keeper.signal).catch(() => {});
    };
    this.#timer = setTimeout(start, clampMs(intervalMs));
  }

  endBatch() {
    if (--this.#batches) return;
    clearTimeout(this.#timer);
    this.#keeper?.abort();
  }

  /** @param {Message} message */
  holds({ partitionId, offset }) {
    return !this.#firstOffsets || offset >= (this.#firstOffsets[partitionId] ?? Infinity);
  }

  /**
   * Aborts `cancellation` at a renewal that does not hold the message.
   * @param {Message} message
   * @param {Cancellation} cancellation
   */
  watch(message, cancellation) {
    this.#watchers.set(message, cancellation);
  }

  /** Must precede the ack of the message, which a renewal cannot tell from a loss. @param {Message} message */
  unwatch(message) {
    this.#watchers.delete(message);
  }

  /**
   * Takes the `partitions` of a renewal. A lease only shrinks, so a late response changes nothing.
   * @param {Record<string, number>} partitions
   */
  update(partitions) {
    const known = this.#firstOffsets ?? partitions;
    const entries = Object.entries(partitions).map(([id, offset]) => [id, Math.max(offset, known[id] ?? Infinity)]);
    this.#firstOffsets = Object.fromEntries(entries);
    for (const [message, cancellation] of this.#watchers) {
      if (!this.holds(message)) cancellation.abort(new QueenError("cancelled", "the lease of the job is lost"));
    }
  }
}
