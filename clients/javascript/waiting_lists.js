// @ts-check
// The calls that the broker has rejected with `overloaded`, in one list for each service.
// docs/internals/dispatch.md describes the rules, which all three libraries share.

import { backoffMs } from "./timers.js";

// This many calls are not the cause of `overloaded`.
const WINDOW_MIN = 64;
// Probes leave room in the default backlog of 10,000 calls.
const PROBED_WINDOW_MAX = 4096;
const PROBE_INTERVAL_MIN_MS = 20;
export const RESUBMIT_DELAY_MAX_MS = 250;

/**
 * @typedef {object} Call
 * @property {string} name
 * @property {number} backoffs
 * @property {number} dueAt
 * @property {number} heapIndex Is -1 unless the call waits.
 * @property {() => void} resubmit
 */

/** A binary heap whose first call is due first. */
class CallHeap {
  /** @type {Call[]} */
  calls = [];

  /** @param {Call} call */
  add(call) {
    this.#place(call, this.calls.push(call) - 1);
  }

  /** @param {Call} call */
  delete(call) {
    const last = /** @type {Call} */ (this.calls.pop());
    if (last !== call) this.#place(last, call.heapIndex);
    call.heapIndex = -1;
  }

  /**
   * @param {Call} call
   * @param {number} index A free position, from which `call` moves up or down.
   */
  #place(call, index) {
    const { calls } = this;
    while (true) {
      let next = (index - 1) >> 1;
      if (index === 0 || calls[next].dueAt <= call.dueAt) {
        next = 2 * index + 1;
        if (next + 1 < calls.length && calls[next + 1].dueAt < calls[next].dueAt) next++;
        if (next >= calls.length || calls[next].dueAt >= call.dueAt) break;
      }
      calls[index] = calls[next];
      calls[index].heapIndex = index;
      index = next;
    }
    calls[index] = call;
    call.heapIndex = index;
  }
}

class WaitingList {
  /** The service's calls in progress, including those that wait. */
  started = 0;
  #heap = new CallHeap();
  #window = WINDOW_MIN;
  #backoffs = 0;
  /** Since the last probe. */
  #wasRejected = false;
  /** The sent calls that have ended, for the next microtask. */
  #ended = 0;
  /** @type {ReturnType<typeof setTimeout> | undefined} */
  #timer;
  #probeAt = Infinity;

  get #sent() {
    return this.started - this.#heap.calls.length;
  }

  get #nextDueAt() {
    return this.#heap.calls[0]?.dueAt ?? Infinity;
  }

  /** @param {Call} call */
  add(call) {
    if (!this.#heap.calls.length) this.#backoffs = call.backoffs;
    this.#heap.add(call);
    this.#window = Math.max(this.#sent >> 1, WINDOW_MIN);
    this.#wasRejected = true;
    if (call.dueAt < this.#probeAt) this.#scheduleProbe();
  }

  /** @param {Call} call */
  onEnded(call) {
    this.started--;
    if (call.heapIndex >= 0) this.#delete(call);
    // The signal or `close` that has ended this call may be about to end the waiting ones too.
    else if (this.#heap.calls.length && !this.#ended++) queueMicrotask(() => this.#replaceEnded());
  }

  releaseAll() {
    while (this.#heap.calls.length) this.#release();
  }

  #replaceEnded() {
    for (; this.#ended > 0; this.#ended--) {
      // The later ones have yet to count as ended.
      if (this.#sent + this.#ended <= this.#window) {
        this.#window++;
        this.#release();
        this.#release();
      } else if (this.#nextDueAt <= performance.now()) {
        this.#release();
      }
    }
  }

  #probe() {
    if (!this.#wasRejected && this.#sent <= this.#window && this.#window < PROBED_WINDOW_MAX) {
      this.#window = Math.min(2 * this.#window, PROBED_WINDOW_MAX);
    }
    const dueMax = this.#wasRejected ? WINDOW_MIN : Infinity;
    this.#wasRejected = false;
    this.#backoffs++;
    this.#probeAt = Infinity;
    while (this.#heap.calls.length && this.#sent < this.#window) this.#release();
    const now = performance.now();
    for (let count = 0; count < dueMax && this.#nextDueAt <= now; count++) this.#release();
    if (this.#heap.calls.length) this.#scheduleProbe();
  }

  #release() {
    const [call] = this.#heap.calls;
    if (!call) return;
    this.#delete(call);
    call.resubmit();
  }

  /** @param {Call} call */
  #delete(call) {
    this.#heap.delete(call);
    if (this.#heap.calls.length) return;
    clearTimeout(this.#timer);
    this.#probeAt = Infinity;
  }

  #scheduleProbe() {
    const now = performance.now();
    const untilDueMs = Math.max(this.#nextDueAt - now, PROBE_INTERVAL_MIN_MS);
    const delayMs = Math.min(backoffMs(this.#backoffs, RESUBMIT_DELAY_MAX_MS), untilDueMs);
    if (now + delayMs >= this.#probeAt) return;
    clearTimeout(this.#timer);
    this.#probeAt = now + delayMs;
    this.#timer = setTimeout(() => this.#probe(), delayMs);
  }
}

/** Exists from the first `overloaded` until no call is in progress, so other calls are not counted. */
export class WaitingLists {
  /** @type {Map<string, WaitingList>} */
  #lists = new Map();

  /** @param {Call[]} calls Those in progress. */
  constructor(calls) {
    for (const call of calls) this.onStarted(call);
  }

  /** @param {Call} call */
  add(call) {
    this.#listOf(call).add(call);
  }

  /** @param {Call} call */
  onStarted(call) {
    this.#listOf(call).started++;
  }

  /** @param {Call} call */
  onEnded(call) {
    const list = this.#listOf(call);
    list.onEnded(call);
    if (!list.started) this.#lists.delete(call.name);
  }

  /** For the end of a session, because the windows say nothing about the next broker. */
  releaseAll() {
    for (const list of this.#lists.values()) list.releaseAll();
  }

  /** @param {Call} call */
  #listOf({ name }) {
    let list = this.#lists.get(name);
    if (!list) this.#lists.set(name, (list = new WaitingList()));
    return list;
  }
}
