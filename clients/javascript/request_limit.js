// @ts-check
// Limits the requests in progress. Each has a *slot*, and the others wait in order.

/** @typedef {import("./request.js").Request} Request */

export class RequestLimit {
  #inProgress = 0;
  /** @type {Set<Request>} Oldest first. */
  #waiting = new Set();
  // A new iterator would have to skip the deleted requests each time.
  #oldest = this.#waiting.values();
  /** @type {Request[]} These precede `#waiting`, and the last is the next. */
  #urgent = [];

  /** @param {number} max */
  constructor(max) {
    this.max = max;
  }

  /** @param {Request} request Is sent now, or when others have ended. */
  enter(request) {
    if (this.#inProgress >= this.max) this.#waiting.add(request);
    else if (!request.holdBack()) this.#start(request);
  }

  /** @param {Request[]} requests Are sent in this order, and before those that wait. */
  enterFirst(requests) {
    for (const request of requests.toReversed()) this.#urgent.push(request);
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
    while (this.#inProgress < this.max && (this.#urgent.length || this.#waiting.size)) {
      const next = /** @type {Request} */ (this.#urgent.pop() ?? this.#oldest.next().value);
      this.#waiting.delete(next);
      // One without enough time is left to its timeout.
      if (next.index >= 0 && !next.holdBack() && next.hasTimeAfter(0)) this.#start(next);
    }
  }

  /** @param {Request} request */
  #start(request) {
    this.#inProgress++;
    request.hasSlot = true;
    request.send();
  }
}
