// @ts-check
// The cancellation of one job.

/** An `AbortController` that creates its signal on demand, because that takes longer than the rest of a job. */
export class Cancellation {
  /** @type {import("queen-rpc").QueenError | null} */
  reason = null;
  /** @type {(() => void) | null} Precedes the listeners of the signal. */
  onAbort = null;
  /** @type {AbortController | null} */
  #controller = null;

  get signal() {
    if (!this.#controller) {
      this.#controller = new AbortController();
      if (this.reason) this.#controller.abort(this.reason);
    }
    return this.#controller.signal;
  }

  /** @param {any} reason */
  abort(reason) {
    if (this.reason) return;
    this.reason = reason;
    this.onAbort?.();
    this.#controller?.abort(reason);
  }

  throwIfAborted() {
    if (this.reason) throw this.reason;
  }
}
