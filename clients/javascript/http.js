// Sends requests over HTTP, to whichever broker is available.

import { QueenError, closedError } from "./errors.js";
import { platform } from "./platform.js";
import { Request, decodeResponse, isOutage } from "./request.js";
import { RequestLimit } from "./request_limit.js";

// Each request in progress needs a connection, so a burst would otherwise use up the file descriptors.
const REQUESTS_MAX = 128;

export class HttpTransport {
  limit = new RequestLimit(REQUESTS_MAX);
  #closed = new AbortController();
  #fetch = null;

  constructor(brokers, credentials) {
    this.brokers = brokers;
    this.credentials = credentials;
  }

  /** Returns the function that sends requests, or a promise of it. */
  load() {
    return (this.#fetch ??= platform.createFetch(this.credentials.settings.tls, this.#closed.signal));
  }

  close() {
    this.#closed.abort(closedError());
  }
}

const nameOf = (broker) => broker.socketPath ?? broker.httpUrl;

async function exchange(fetch, broker, { token, tenant }, request, signal) {
  const headers = { "content-type": "application/json" };
  if (token) headers.authorization = `Bearer ${token}`;
  if (tenant) headers["x-queen-tenant"] = tenant;
  try {
    const options = { method: request.method, headers, body: request.payload || null, signal };
    const { status, type, text } = await fetch(broker.httpUrl + request.target(), options, broker.socketPath);
    return decodeResponse(status, text, Boolean(text) && /json/.test(type), request.options.acceptsText);
  } catch (error) {
    if (error instanceof QueenError) throw error;
    const { isUnsent, message, code } = error;
    if (code === "UND_ERR_INVALID_ARG") throw new TypeError(message);
    const route = broker.proxy ? `${nameOf(broker)} through the proxy ${broker.proxy.host}` : nameOf(broker);
    throw new QueenError(isUnsent ? "unavailable" : "outcome_unknown", `no response from ${route}: ${message || code}`);
  }
}

export class HttpRequest extends Request {
  /** The current one. It has a `broker` and a `controller`, and `isInFlight` unless it waits for a token. */
  #attempt = null;

  async send() {
    const { http } = this.requests;
    const attempt = (this.#attempt = { broker: http.brokers.forHttp, controller: new AbortController() });
    try {
      const fetch = await http.load();
      if (attempt !== this.#attempt) return;
      this.startAttemptTimer(performance.now());
      const body = await http.credentials.withToken((settings) => {
        attempt.isInFlight = true;
        const response = exchange(fetch, attempt.broker, settings, this, attempt.controller.signal);
        return response.finally(() => (attempt.isInFlight = false));
      });
      if (attempt === this.#attempt) this.complete(body);
    } catch (error) {
      if (attempt === this.#attempt) this.#fail(error);
    }
  }

  cancel() {
    this.#attempt?.controller.abort();
    this.#attempt = null;
  }

  onTimeout() {
    const { isInFlight, broker } = this.#attempt ?? {};
    const unsent = () => this.limitError() || this.requests.http.credentials.pendingTokenError() || this.lastError;
    this.#fail(
      isInFlight
        ? this.attemptTimedOut(nameOf(broker))
        : unsent() || new QueenError("unavailable", "not sent: timed out"),
    );
  }

  #fail(error) {
    if (isOutage(error)) this.requests.http.brokers.onHttpOutage(this.#attempt?.broker);
    this.cancel();
    this.onFailure(error);
  }
}
