// Lets the jobs without writes share requests for their acks.

import { platform } from "./platform.js";

// Keeps a request with the longest names below 1 MiB, which is a common limit of proxies.
const ACKS_PER_REQUEST_MAX = 256;

/**
 * Has one request in progress. The acks that arrive meanwhile form the next, so a lone ack does not wait.
 * It only completes jobs, because the broker treats several failures in one request as a failed batch.
 */
export class SharedAcks {
  #worker;
  /** Each has an `ack`, and `resolve` for its outcome. */
  #unsent = [];
  #isSending = false;

  constructor(worker) {
    this.#worker = worker;
  }

  /**
   * Resolves to `isAcked`, and to `unknown` as in the `history` of `Http.send`.
   * It never rejects, because an error of the request may have been caused by another ack.
   */
  complete(ack) {
    const outcome = new Promise((resolve) => this.#unsent.push({ ack, resolve }));
    if (!this.#isSending) this.#sendUnsent();
    return outcome;
  }

  async #sendUnsent() {
    this.#isSending = true;
    while (this.#unsent.length) {
      // Lets the jobs that are about to end join this request.
      await new Promise((resolve) => platform.defer(resolve));
      const entries = this.#unsent.splice(0, ACKS_PER_REQUEST_MAX);
      const body = { acknowledgments: entries.map(({ ack }) => ack) };
      const history = {};
      const results = await this.#worker.send("POST", "/api/v1/ack/batch", { body, history }).catch(() => null);
      // Success includes a no-op: the lease is still held, and an earlier attempt has completed the job.
      for (const [index, { resolve }] of entries.entries()) resolve({ isAcked: results?.[index]?.success, ...history });
    }
    this.#isSending = false;
  }
}
