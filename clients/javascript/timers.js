// Backoff, deadlines and time limits. Times are those of `performance.now()`.

const DURATION_MAX_MS = 86_400_000;
const BACKOFF_MIN_MS = 20;
export const BACKOFF_MAX_MS = 1000;
const BACKOFF_RESET_MS = 3000;
// Limits how often all deadlines are scanned while many of them pass.
const EXPIRY_INTERVAL_MS = 10;
export const POLL_INTERVAL_MS = 20;

export const clampMs = (ms) => (ms > 0 ? Math.ceil(Math.min(ms, DURATION_MAX_MS)) : 0);

/** Waits for `promise`, but no longer than `timeoutMs`. Rejects if one of the `signals` is aborted. */
export function within(timeoutMs, promise, signals = []) {
  const { promise: limit, resolve, reject } = Promise.withResolvers();
  const timer = setTimeout(resolve, clampMs(timeoutMs));
  const onAbort = ({ target }) => reject(target.reason);
  for (const signal of signals) signal?.addEventListener("abort", onAbort);
  for (const target of signals) if (target?.aborted) onAbort({ target });
  return Promise.race([promise, limit]).finally(() => {
    clearTimeout(timer);
    for (const signal of signals) signal?.removeEventListener("abort", onAbort);
  });
}

export const sleep = (ms, signals) => within(ms, new Promise(() => {}), signals);

export async function waitWhile(condition, signal) {
  while (condition()) await sleep(POLL_INTERVAL_MS, [signal]);
}

export const backoffMs = (failures, maxMs = BACKOFF_MAX_MS) =>
  (Math.min(BACKOFF_MIN_MS * 2 ** (failures - 1), maxMs) * (1 + Math.random())) / 2;

/** Delays that start at zero, and grow for as long as attempts follow each other closely. */
export class Backoff {
  #delayMs = 0;
  #lastAt = -Infinity;
  /** The timer of a `wait` that `shorten` can replace, and its callback. */
  #waiting = null;

  nextMs() {
    const now = performance.now();
    const doubledMs = Math.min(Math.max(2 * this.#delayMs, BACKOFF_MIN_MS), BACKOFF_MAX_MS);
    this.#delayMs = now - this.#lastAt > BACKOFF_RESET_MS ? 0 : doubledMs;
    this.#lastAt = now;
    return (this.#delayMs * (1 + Math.random())) / 2;
  }

  reset() {
    this.#lastAt = -Infinity;
  }

  wait() {
    const delayMs = this.nextMs();
    // Browsers slow down the timers of hidden pages, even those of zero length.
    if (!delayMs) return Promise.resolve();
    const { promise, resolve } = Promise.withResolvers();
    this.#waiting = { timer: setTimeout(resolve, delayMs), resolve };
    return promise.then(() => (this.#waiting = null));
  }

  /** Goes back to the shortest delay above zero, also for a `wait` in progress. */
  shorten() {
    this.#delayMs = 0;
    if (!this.#waiting) return;
    clearTimeout(this.#waiting.timer);
    setTimeout(this.#waiting.resolve, clampMs(this.#lastAt + BACKOFF_MIN_MS - performance.now()));
    this.#waiting = null;
  }
}

/** An unordered set of objects whose `index` is -1 outside it. It is faster than a `Set`. */
export class IndexedSet {
  items = [];

  add(item) {
    item.index = this.items.push(item) - 1;
  }

  /** Returns whether `item` was in the set. */
  delete(item) {
    if (item.index < 0) return false;
    const last = this.items.pop();
    last.index = item.index;
    if (last !== item) this.items[last.index] = last;
    item.index = -1;
    return true;
  }
}

/**
 * A set of objects with a `deadline`. One timer for the earliest is cheaper than one for each.
 * It keeps Node.js running unless the set is empty.
 */
export class Deadlines extends IndexedSet {
  #timer;
  #timerAt = Infinity;
  #onExpired;

  /** `onExpired` must delete its argument, or `update` it. */
  constructor(onExpired) {
    super();
    this.#onExpired = onExpired;
  }

  add(item) {
    super.add(item);
    this.#expireAt(Math.min(item.deadline, Number.MAX_VALUE));
    if (this.items.length === 1) this.#timer.ref?.();
  }

  delete(item) {
    const wasPresent = super.delete(item);
    // The timer stays, because the next item usually needs no earlier one.
    if (wasPresent && !this.items.length) this.#timer.unref?.();
    return wasPresent;
  }

  update(item, deadline) {
    item.deadline = deadline;
    if (item.index >= 0) this.#expireAt(deadline);
  }

  #expireAt(time) {
    if (time >= this.#timerAt) return;
    clearTimeout(this.#timer);
    this.#timerAt = time;
    this.#timer = setTimeout(() => this.#expire(), clampMs(time - performance.now()));
  }

  #expire() {
    const now = performance.now();
    this.#timerAt = Infinity;
    this.items.filter((item) => item.deadline <= now).forEach(this.#onExpired);
    const earliest = this.items.reduce((time, item) => Math.min(time, item.deadline), Number.MAX_VALUE);
    if (this.items.length) this.#expireAt(Math.max(earliest, now + EXPIRY_INTERVAL_MS));
  }
}
