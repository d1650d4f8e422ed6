// @ts-check
// The requests of a client that are in progress, and the choice of their transport.

import { closedError } from "./errors.js";
import { HttpRequest, HttpTransport } from "./http.js";
import { CALL_OPTIONS, checkOptions } from "./options.js";
import { RequestLimit } from "./request_limit.js";
import { RequestConnection, SessionRequest } from "./request_session.js";
import { Deadlines, within } from "./timers.js";

// Over HTTP, each request needs a connection, so a burst would otherwise use up the file descriptors.
// On the session, it would delay the requests of workers, and all would have an unknown outcome if the session ended.
const REQUESTS_MAX = 128;

/**
 * @typedef {import("./request.js").Request} Request
 * @typedef {import("./request.js").Options} Options
 */

export class Requests {
  #all = new Deadlines((/** @type {Request} */ request) => request.index >= 0 && request.onTimeout());
  #sessionLimit = new RequestLimit(REQUESTS_MAX);
  #httpLimit = new RequestLimit(REQUESTS_MAX);
  #renewalLimit = new RequestLimit(REQUESTS_MAX);
  /** @type {Set<Promise<unknown>>} */
  #finishing = new Set();
  /** @type {Map<Request, PromiseWithResolvers<void>>} The writes for which `close` waits. */
  #awaited = new Map();
  #isClosed = false;

  /**
   * @param {import("./brokers.js").Brokers} brokers
   * @param {import("./credentials.js").Credentials} credentials
   * @param {(error: Error) => void} report
   */
  constructor(brokers, credentials, report) {
    this.connection = new RequestConnection(brokers, credentials);
    this.http = new HttpTransport(brokers, credentials);
    this.report = report;
  }

  /**
   * Like `send`, with the application's `options`. They may be those in `request.known`, or else `CALL_OPTIONS`.
   * @param {string} method
   * @param {string} path
   * @param {Options & { known?: object }} request
   * @param {import("queen-rpc").CallOptions} options
   */
  call(method, path, request, options = {}) {
    checkOptions(options, request.known ?? CALL_OPTIONS);
    request.timeoutMs = options.timeoutMs;
    request.signal = options.signal;
    return this.send(method, path, request);
  }

  /**
   * Resolves to the body of the response, as from `parseJson`. Throws if the body of the request is invalid.
   * @param {string} method
   * @param {string} path
   * @param {Options} options
   * @returns {Promise<any>}
   */
  send(method, path, options) {
    // On the session, a renewal could wait behind large requests and responses until its lease has expired.
    if (options.isRenewal) return this.#start(new HttpRequest(this, method, path, options, this.#renewalLimit));
    return this.#start(new SessionRequest(this, method, path, options, this.#sessionLimit));
  }

  /**
   * Like `send`, over HTTP.
   * @param {string} method
   * @param {string} path
   * @param {Options} options
   */
  sendOverHttp(method, path, options) {
    return this.#start(new HttpRequest(this, method, path, options, this.#httpLimit));
  }

  /** @param {Request} request */
  add(request) {
    if (this.#isClosed) throw closedError();
    this.#all.add(request);
  }

  /** Returns false if the request has ended before. @param {Request} request */
  delete(request) {
    if (this.#awaited.size) this.#awaited.get(request)?.resolve();
    return this.#all.delete(request);
  }

  /**
   * @param {Request} request
   * @param {number} deadline
   */
  setDeadline(request, deadline) {
    this.#all.update(request, deadline);
  }

  /** Makes `close` wait for `promise`, which must not reject. @param {Promise<unknown>} promise */
  finishBeforeClose(promise) {
    this.#finishing.add(promise);
    promise.then(() => this.#finishing.delete(promise));
  }

  /** Waits for the requests other than GET that have started, and then ends all. @param {number} timeoutMs */
  async close(timeoutMs) {
    const writes = this.#all.items.filter((request) => request.method !== "GET" && !this.#awaited.has(request));
    for (const request of writes) this.#awaited.set(request, Promise.withResolvers());
    const ended = [...this.#awaited.values()].map(({ promise }) => promise);
    await within(timeoutMs, Promise.all([...ended, ...this.#finishing]));
    this.#isClosed = true;
    for (const request of [...this.#all.items]) request.abort(closedError());
    this.#awaited.clear();
    this.http.close();
  }

  /** @param {Request} request */
  #start(request) {
    return new Promise((resolve, reject) => request.start(resolve, reject));
  }
}
