// The requests or publishes in progress: their slots, deadlines and cancellation.

import { QueenError, closedError } from "./errors.js";
import { clampMs, randomId, toJson } from "./messages.js";

// Limits how often all calls are scanned while many of them time out.
const EXPIRY_INTERVAL_MS = 10;

class Call {
  /** Set when the call is written. Until then it has certainly not run. */
  session = null;
  isSettled = false;
  onAbort = null;

  constructor(calls, queue, payload, { timeoutMs = 5000, signal }, ttlMs = timeoutMs) {
    const now = performance.now();
    this.calls = calls;
    this.id = calls.idPrefix + randomId();
    this.queue = queue;
    this.json = toJson(payload);
    this.ttlMs = clampMs(ttlMs);
    this.expiresAt = now + this.ttlMs;
    this.deadline = now + clampMs(timeoutMs);
    this.signal = signal;
    this.resolve = this.reject = null;
  }

  isWanted() {
    return !this.isSettled;
  }

  encode(batch) {
    if (this.isSettled) return null;
    this.session = batch.session;
    this.session.retain();
    return this.calls.encode(this, batch);
  }

  succeed(value) {
    if (this.#settle()) this.resolve(value);
  }

  fail(error) {
    if (this.#settle()) this.reject(error);
  }

  #settle() {
    if (this.isSettled) return false;
    this.isSettled = true;
    this.signal?.removeEventListener("abort", this.onAbort);
    this.session?.release();
    this.calls.remove(this);
    return true;
  }
}

export class Calls {
  /** Identifies this client's ids, also after their calls have ended. */
  idPrefix = randomId().slice(0, 6);
  #active = new Map();
  /** Calls beyond `maxPending`. */
  #waiting = new Set();
  /** One timer for the earliest deadline is cheaper than one for each call. */
  #timer;
  #timerAt = Infinity;
  #isClosed = false;
  #connection;
  #maxPending;

  constructor(connection, maxPending, encode) {
    this.#connection = connection;
    this.#maxPending = maxPending;
    this.encode = encode;
  }

  start(queue, payload, options, ttlMs) {
    return new Promise((resolve, reject) => {
      if (this.#isClosed) throw closedError();
      const { signal } = options;
      signal?.throwIfAborted();
      const call = new Call(this, queue, payload, options, ttlMs);
      call.resolve = resolve;
      call.reject = reject;
      signal?.addEventListener("abort", (call.onAbort = () => call.fail(signal.reason)));
      if (call.deadline < this.#timerAt) this.#setTimer(call.deadline);
      if (this.#active.size < this.#maxPending) this.#admit(call);
      else this.#waiting.add(call);
    });
  }

  get(id) {
    return this.#active.get(id);
  }

  hasIssued(id) {
    return typeof id === "string" && id.startsWith(this.idPrefix);
  }

  remove(call) {
    if (!this.#active.delete(call.id)) return void this.#waiting.delete(call);
    // V8 links the discarded tables of a long-lived Map, so their entries survive minor GCs.
    if (!this.#active.size) this.#active = new Map();
    if (!this.#waiting.size) return;
    const [next] = this.#waiting;
    this.#waiting.delete(next);
    this.#admit(next);
  }

  /** Fails the calls that were written to `session`. */
  failSent(session, error) {
    for (const call of this.#all()) if (call.session === session) call.fail(error);
  }

  close() {
    this.#isClosed = true;
    clearTimeout(this.#timer);
    for (const call of this.#all()) call.fail(closedError());
  }

  /** The waiting calls come first, so that one that is about to fail is not given a slot. */
  #all() {
    return [...this.#waiting, ...this.#active.values()];
  }

  #admit(call) {
    this.#active.set(call.id, call);
    this.#connection.send(call);
  }

  #setTimer(at) {
    clearTimeout(this.#timer);
    this.#timerAt = at;
    this.#timer = setTimeout(() => this.#expire(), clampMs(at - performance.now()));
    // The timer outlasts its call. The connection keeps Node.js running while there are calls.
    this.#timer.unref?.();
  }

  #expire() {
    const now = performance.now();
    let earliest = Infinity;
    for (const call of this.#all()) {
      if (call.deadline <= now) call.fail(this.#timeoutError(call));
      else earliest = Math.min(earliest, call.deadline);
    }
    this.#timerAt = Infinity;
    if (earliest < Infinity) this.#setTimer(Math.max(earliest, now + EXPIRY_INTERVAL_MS));
  }

  #timeoutError(call) {
    if (call.session) return new QueenError("timeout", `no response from "${call.queue}"`);
    const { lastError } = this.#connection;
    const reason = this.#waiting.has(call) ? "too many pending calls" : lastError?.message;
    return new QueenError("unavailable", `not sent: ${reason ?? "timed out"}`);
  }
}
