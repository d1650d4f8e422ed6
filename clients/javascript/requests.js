// @ts-check
// The requests of a client that are in progress, and the choice of their transport.

import { closedError } from "./errors.js";
import { HttpRequest, HttpTransport } from "./http.js";
import { CALL_OPTIONS, checkOptions } from "./options.js";
import { RequestConnection, SessionRequest } from "./request_session.js";
import { Deadlines, within } from "./timers.js";
import { Uploads } from "./uploads.js";

/**
 * @typedef {import("./request.js").Request} Request
 * @typedef {import("./request.js").Options} Options
 */

const BLOCKED_MS_MIN = 50;

export class Requests {
  /** @type {Request[]} Those that the running synchronous code has started. */
  #started = [];
  #all = new Deadlines((/** @type {Request} */ request) => request.index >= 0 && request.onTimeout());
  #connection;
  // Behind large requests or responses, a renewal could wait until its lease has expired.
  #renewalConnection;
  /** @type {Set<Promise<unknown>>} */
  #finishing = new Set();
  /** @type {Map<Request, PromiseWithResolvers<void>>} The writes for which `close` waits. */
  #awaited = new Map();
  isClosed = false;

  /**
   * @param {import("./brokers.js").Brokers} brokers
   * @param {import("./credentials.js").Credentials} credentials
   * @param {(error: Error) => void} report
   */
  constructor(brokers, credentials, report) {
    this.#connection = new RequestConnection(brokers, credentials, this.#all);
    this.#renewalConnection = new RequestConnection(brokers, credentials, this.#all);
    this.uploads = new Uploads(new RequestConnection(brokers, credentials, this.#all), this.#connection, this.#all);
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
    const connection = options.isRenewal ? this.#renewalConnection : this.#connection;
    return this.#start(new SessionRequest(this, method, path, options, connection));
  }

  /**
   * Like `send`, over HTTP.
   * @param {string} method
   * @param {string} path
   * @param {Options} options
   */
  sendOverHttp(method, path, options) {
    return this.#start(new HttpRequest(this, method, path, options, this.http.limit));
  }

  /** @param {Request} request */
  add(request) {
    if (this.isClosed) throw closedError();
    if (request instanceof SessionRequest && request.connection === this.#connection) this.uploads.route(request);
    this.#all.add(request);
    if (this.#started.push(request) === 1) queueMicrotask(this.#excuseBlockedTime);
  }

  /** No request makes progress while the code that has started it is still running, so that time does not count. */
  #excuseBlockedTime = () => {
    const now = performance.now();
    for (const request of this.#started) {
      const blockedMs = now - request.startedAt;
      if (blockedMs < BLOCKED_MS_MIN) break;
      request.endsAt += blockedMs;
      this.#all.update(request, request.deadline + blockedMs);
    }
    this.#started.length = 0;
  };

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
    this.isClosed = true;
    for (const request of [...this.#all.items]) request.abort(closedError());
    this.#awaited.clear();
    this.http.close();
  }

  disconnect() {
    return Promise.all([this.#connection.close(), this.#renewalConnection.close(), this.uploads.connection.close()]);
  }

  /** @param {Request} request */
  #start(request) {
    return new Promise((resolve, reject) => request.start(resolve, reject));
  }
}
