// @ts-check
// The calls that the broker has rejected with `overloaded`, in one list for each service.
//
// A list lets its service have half as many calls at the broker as it had at the last rejection. A large
// batch would otherwise keep the service's backlog full, which shuts out other callers. Below that limit,
// each call that ends releases one that waits. The backlog can also be full of other clients' calls, so one
// timer for each list releases calls up to the limit, and raises the limit while the broker accepts them.
//
// A call is *due* once half of the time that it had left at its rejection has passed. Calls are released in
// that order, and a due call does not wait for the limit. While the broker rejects calls, each probe sends
// only a few of the due ones.

import { backoffMs } from "./timers.js";

// This many calls are not the cause of `overloaded`.
const FEW_CALLS = 64;
// Each probe doubles a lower limit. A higher one grows slowly, so that a batch leaves room in the default
// backlog of 10,000 calls.
const MANY_CALLS = 4096;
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
  #limit = FEW_CALLS;
  #backoffs = 0;
  /** Since the last probe. */
  #wasRejected = false;
  /** The calls to release in the next microtask. */
  #vacancies = 0;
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
    this.#limit = Math.max(this.#sent / 2, FEW_CALLS);
    this.#wasRejected = true;
    if (call.dueAt < this.#probeAt) this.#scheduleProbe();
  }

  /** @param {Call} call */
  onEnded(call) {
    this.started--;
    if (call.heapIndex >= 0) this.#delete(call);
    // The signal or `close` that has ended this call may be about to end the waiting ones too.
    else if (this.#heap.calls.length && !this.#vacancies++) queueMicrotask(() => this.#fillVacancies());
  }

  releaseAll() {
    while (this.#heap.calls.length) this.#release();
  }

  #fillVacancies() {
    const vacancies = this.#vacancies;
    this.#vacancies = 0;
    for (let count = 0; count < vacancies; count++) {
      if (this.#sent < this.#limit || this.#nextDueAt <= performance.now()) this.#release();
    }
  }

  #probe() {
    if (!this.#wasRejected && this.#sent < this.#limit + 1) {
      this.#limit = Math.max(Math.min(2 * this.#limit, MANY_CALLS), this.#limit + FEW_CALLS);
    }
    const dueMax = this.#wasRejected ? FEW_CALLS : Infinity;
    this.#wasRejected = false;
    this.#backoffs++;
    this.#probeAt = Infinity;
    while (this.#heap.calls.length && this.#sent < this.#limit) this.#release();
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

  /** For the end of a session, because the limits say nothing about the next broker. */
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
