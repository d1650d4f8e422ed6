// @ts-check
// Converts the broker's clock to `platform.now`. See "Expiry" in docs/reference/sessions.md.

import { platform } from "./platform.js";

export class BrokerClock {
  /** A frame that the broker sends at a time on its clock arrives this much later, unless it is delayed. */
  offsetMs = Infinity;
  #shortestRoundTripMs = Infinity;
  #requestId = 0;
  #sentAt = 0;

  /**
   * Records that a `connect` or `ping` is being sent.
   * @param {number} id
   */
  onRequest(id) {
    this.#requestId = id;
    this.#sentAt = platform.now();
  }

  /**
   * Moves the offset only as far as the round trip proves it wrong, so a late result changes nothing.
   * @param {number} id
   * @param {number} clockMs
   */
  onResult(id, clockMs) {
    const now = platform.now();
    if (id !== this.#requestId || now < this.#sentAt) return;
    this.#shortestRoundTripMs = Math.min(this.#shortestRoundTripMs, now - this.#sentAt);
    const earliest = this.#sentAt + this.#shortestRoundTripMs;
    this.offsetMs = Math.min(Math.max(this.offsetMs, earliest - clockMs), now - clockMs);
  }
}
