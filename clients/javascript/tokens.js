// Decides when to ask the application for a token. Times are those of `Date.now()`, because the
// monotonic clock stops while the machine is suspended.

import { QueenError } from "./errors.js";
import { within } from "./timers.js";

const CALLBACK_TIMEOUT_MS = 10_000;
const RETRY_DELAY_MIN_MS = 1000;
const RETRY_DELAY_MAX_MS = 15_000;
const UNKNOWN_LIFETIME_MS = 60_000;

/** The time between `iat` and `exp` corrects for a local clock that is wrong. */
function lifetimeMs(token) {
  try {
    const claims = Uint8Array.fromBase64(token.split(".")[1], { alphabet: "base64url" });
    const { exp, iat } = JSON.parse(new TextDecoder().decode(claims));
    const estimates = [1000 * exp - Date.now(), 1000 * (exp - iat)].filter((ms) => ms > 0);
    return estimates.length ? Math.min(...estimates) : UNKNOWN_LIFETIME_MS;
  } catch {
    return UNKNOWN_LIFETIME_MS;
  }
}

/** Has no timer, because those of a hidden page are throttled. Pings and HTTP requests drive it. */
export class TokenSource {
  /** @type {Error | null} Why the last call of the callback has failed, if it has. */
  error = null;
  #dueAt = 0;
  /** Calls of the callback since a broker last accepted a token. */
  #attempts = 0;
  #refreshing = null;
  #callback;
  #onToken;

  constructor(callback, onToken) {
    this.#callback = callback;
    this.#onToken = onToken;
  }

  get isDue() {
    return !this.#refreshing && Date.now() >= this.#dueAt;
  }

  get isRefreshing() {
    return this.#refreshing !== null;
  }

  /** Resolves when the callback, if it is due or running, has ended. Never rejects. */
  async refresh() {
    if (this.isDue) this.#refreshing = this.#fetch().then(() => (this.#refreshing = null));
    await this.#refreshing;
  }

  onAccepted() {
    if (!this.error) this.#attempts = 0;
  }

  /** A token that has been accepted before is replaced at once, and a new one after a delay. */
  onRejected() {
    this.#dueAt = Math.min(this.#dueAt, Date.now() + this.#retryDelayMs());
  }

  async #fetch() {
    this.#attempts++;
    try {
      const token = await within(CALLBACK_TIMEOUT_MS, Promise.resolve().then(this.#callback));
      if (!token || typeof token !== "string") {
        throw new TypeError(`the callback must return a string within ${CALLBACK_TIMEOUT_MS} ms`);
      }
      this.#onToken(token);
      this.#dueAt = Date.now() + lifetimeMs(token) / 2;
      this.error = null;
    } catch (cause) {
      this.#dueAt = Date.now() + this.#retryDelayMs();
      const message = `cannot get a token: ${cause?.message ?? "the callback failed"}`;
      this.error = new QueenError("unavailable", message, { cause });
    }
  }

  #retryDelayMs() {
    if (!this.#attempts) return 0;
    const delayMs = Math.min(RETRY_DELAY_MIN_MS * 2 ** (this.#attempts - 1), RETRY_DELAY_MAX_MS);
    return (delayMs * (1 + Math.random())) / 2;
  }
}
