// Lets the jobs of a worker share requests for their acks.

import { platform } from "./platform.js";

// Keeps a request with the longest names below 1 MiB, which is a common limit of proxies.
const ACKS_PER_REQUEST_MAX = 256;

/** A success completes the message whichever delivery it came from. A failure must not end a later lease. */
export const ephemeralAck = ({ id, attempts }, status) =>
  status === "completed" ? { id, status } : { id, status, attempts };

/** Has one request in progress. The acks that arrive meanwhile form the next, so a lone ack does not wait. */
export class SharedAcks {
  #sendRequest;
  /** Each has an `ack`, and `resolve` and `reject` for its result. */
  #unsent = [];
  #isSending = false;

  /** `sendRequest(acks)` resolves to a result for each ack. */
  constructor(sendRequest) {
    this.#sendRequest = sendRequest;
  }

  /** Resolves to the result of this ack, or rejects with the error of its request. */
  send(ack) {
    const { promise, resolve, reject } = Promise.withResolvers();
    this.#unsent.push({ ack, resolve, reject });
    if (!this.#isSending) this.#sendUnsent();
    return promise;
  }

  async #sendUnsent() {
    this.#isSending = true;
    while (this.#unsent.length) {
      // Lets the jobs that are about to end join this request.
      await new Promise((resolve) => platform.defer(resolve));
      const entries = this.#unsent.splice(0, ACKS_PER_REQUEST_MAX);
      try {
        const results = await this.#sendRequest(entries.map(({ ack }) => ack));
        for (const [index, { resolve }] of entries.entries()) resolve(results[index]);
      } catch (error) {
        for (const { reject } of entries) reject(error);
      }
    }
    this.#isSending = false;
  }
}
