// @ts-check
// Limits the requests in progress. Each has a *slot*, and the others wait in order.

/**
 * @typedef {import("./request.js").Request} Request
 * @typedef {{ take(): Request | undefined }} Source
 */

export class RequestLimit {
  #inProgress = 0;
  /** @type {Set<Request>} Oldest first. */
  #waiting = new Set();
  // A new iterator would have to skip the deleted requests each time.
  #oldest = this.#waiting.values();
  /** @type {Set<Source>} These precede `#waiting`. */
  #urgent = new Set();

  /** @param {number} max */
  constructor(max) {
    this.max = max;
  }

  /** @param {Request} request Is sent now, or when others have ended. */
  enter(request) {
    if (this.#inProgress >= this.max) this.#waiting.add(request);
    else if (!request.holdBack()) this.#start(request);
  }

  /** @param {Source} source Gets the free slots before the requests that wait, until it returns no request. */
  enterFirst(source) {
    this.#urgent.add(source);
    this.#startWaiting();
  }

  /** @param {Request} request */
  leave(request) {
    if (!request.hasSlot) return void this.#waiting.delete(request);
    request.hasSlot = false;
    this.#inProgress--;
    this.#startWaiting();
  }

  /** @param {Request} request */
  delays(request) {
    return !request.hasSlot && this.#inProgress === this.max;
  }

  #startWaiting() {
    while (this.#inProgress < this.max && (this.#urgent.size || this.#waiting.size)) {
      const next = this.#urgent.size ? this.#takeUrgent() : this.#takeOldest();
      // One without enough time is left to its timeout.
      if (next && next.index >= 0 && next.hasTimeAfter(0) && !next.holdBack()) this.#start(next);
    }
  }

  #takeUrgent() {
    const [source] = this.#urgent;
    const request = source.take();
    if (!request) this.#urgent.delete(source);
    return request;
  }

  #takeOldest() {
    const request = /** @type {Request} */ (this.#oldest.next().value);
    this.#waiting.delete(request);
    return request;
  }

  /** @param {Request} request */
  #start(request) {
    this.#inProgress++;
    request.hasSlot = request.hasHadSlot = true;
    request.send();
  }
}
