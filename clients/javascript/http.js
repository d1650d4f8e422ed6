// Sends HTTP requests to whichever broker is available, and repeats them where that is safe.

import { QueenError, TRANSIENT_CODES, closedError, isBrokerError } from "./errors.js";
import { CALL_OPTIONS, STRING, check, checkOptions } from "./options.js";
import { parseJson, toJson } from "./payloads.js";
import { platform } from "./platform.js";
import { Backoff, clampMs, sleep, within } from "./timers.js";

const TIMEOUT_MS = 10_000;
// The first limit for a request that can be resent. It is short, to get past a frozen broker.
const ATTEMPT_TIMEOUT_MS = 3000;
const ATTEMPT_TIMEOUT_MAX_MS = 64_000;
// With less time than this, another attempt would only turn a known outcome into an unknown one.
const RETRY_TIME_MIN_MS = 250;
// Each request in progress needs a connection, so a burst would otherwise use up the file descriptors.
const REQUESTS_MAX = 128;
const UNAVAILABLE_CODES = ["unavailable", "durable_unavailable", "ephemeral_unavailable", "ephemeral_forward_failed"];
const OUTAGE_CODES = [...UNAVAILABLE_CODES, "outcome_unknown", "too_many_connections"];

export const isOutage = ({ code }) => OUTAGE_CODES.includes(code);
export const isTransient = (error) => isOutage(error) || TRANSIENT_CODES.has(error.code);

/** A `URL` removes dot segments from its path, even if they are percent-encoded. */
export const isSegment = (name) => typeof name === "string" && !/^\.{0,2}$/.test(name);

export function segment(name) {
  if (isSegment(name)) return encodeURIComponent(name);
  throw new TypeError('queue must be a string other than "", "." and ".."');
}

/** Checks the names and keys of a body, by parameter. An object such as a `Date` is sent as its `toJSON`. */
export function checkNames(names) {
  for (const [parameter, name] of Object.entries(names)) check(parameter, name?.toJSON?.() ?? name, STRING);
}

function responseError(status, body) {
  if (!isBrokerError(body)) {
    const code = status >= 300 && status < 500 ? "invalid_reply" : "outcome_unknown";
    body = { code, error: `a response with status ${status} is not from a broker; check the URL` };
  }
  const message = body.detail ?? body.error;
  const mayHaveRun = body.code === "ephemeral_forward_failed" && body.reason !== "not_executed";
  const permanent = body.permanent ?? false;
  return new QueenError(mayHaveRun ? "outcome_unknown" : body.code, message, { status, permanent });
}

async function exchange(fetch, broker, { token, tenant }, { method, path, body, acceptsText }, signal) {
  const headers = { "content-type": "application/json" };
  if (token) headers.authorization = `Bearer ${token}`;
  if (tenant) headers["x-queen-tenant"] = tenant;
  try {
    const { status, type, text } = await fetch(broker.httpUrl + path, { method, headers, body, signal });
    const isJson = text && /json/.test(type);
    const result = isJson ? parseJson(text) : text || null;
    const isSuccess = status >= 200 && status < 300;
    if (isSuccess && (isJson || acceptsText || status === 204)) return { body: result };
    throw responseError(status, result);
  } catch (error) {
    if (error instanceof QueenError) throw error;
    const { isUnsent, message, code } = error;
    if (code === "UND_ERR_INVALID_ARG") throw new TypeError(message);
    const route = broker.proxy ? `${broker.httpUrl} through the proxy ${broker.proxy.host}` : broker.httpUrl;
    throw new QueenError(isUnsent ? "unavailable" : "outcome_unknown", `no response from ${route}: ${message || code}`);
  }
}

/** Limits the requests in progress. */
export class RequestLimit {
  #max;
  #inProgress = 0;
  /** The functions that resume the requests that wait, oldest first. */
  #waiters = new Set();

  constructor(max) {
    this.#max = max;
  }

  async run(attempt, deadline, signal) {
    if (this.#inProgress < this.#max) this.#inProgress++;
    else {
      const { promise: resumed, resolve: resume } = Promise.withResolvers();
      this.#waiters.add(resume);
      await within(deadline - RETRY_TIME_MIN_MS - performance.now(), resumed, [signal]).catch(() => {});
      const hasSlot = !this.#waiters.delete(resume);
      if (!hasSlot) throw new QueenError("unavailable", `not sent, because ${this.#max} requests are in progress`);
    }
    return attempt().finally(() => {
      const [resumeNext] = this.#waiters;
      if (this.#waiters.delete(resumeNext)) resumeNext();
      else this.#inProgress--;
    });
  }
}

export class Http {
  /** The promise of each request in progress that is not a GET. */
  #writes = new Set();
  #closed = new AbortController();
  #limit = new RequestLimit(REQUESTS_MAX);

  constructor(connection, tls) {
    this.connection = connection;
    this.tls = tls;
  }

  /** Sends a `request` with the application's `options`, which may include those in `request.known`. */
  async call(method, path, request, options = {}) {
    checkOptions(options, { ...request.known, ...CALL_OPTIONS });
    return this.send(method, path, { ...options, ...request });
  }

  /**
   * Returns the response as from `parseJson`. Besides the options of `Client.http`, there are:
   * - `canResend`: the request is repeated after an unknown outcome too.
   * - `acceptsText`: the response need not be JSON.
   * - `waitMs`: the duration of a long poll, which is added to the timeouts.
   * - `extraAttemptMs`: added to the first limit for a request that can be resent.
   * - `shouldRetry(error)`: replaces the timeout and the rules for repeating the request.
   * - `limit`: replaces the client's `RequestLimit`.
   * - `history`: an object whose `unknown` is set to the error of an attempt that may have run.
   * - `read`: the operation of a KV read, which is added to its error so that a worker can wait for it.
   */
  async send(method, path, { body = null, query, signal, acceptsText, ...options }) {
    const waitMs = clampMs(options.waitMs);
    if (waitMs) query = { ...query, wait: true, timeout: waitMs };
    const parameters = Object.entries(query ?? {}).filter(([, value]) => (value ?? null) !== null);
    if (parameters.length) path += `${path.includes("?") ? "&" : "?"}${new URLSearchParams(parameters)}`;
    const signals = [signal, this.#closed.signal];
    const attemptMs = options.canResend ? ATTEMPT_TIMEOUT_MS + (options.extraAttemptMs ?? 0) : Infinity;
    const request = {
      method,
      path,
      body: body === null ? null : toJson(body),
      acceptsText,
      signals,
      waitMs,
      attemptMs,
    };
    const response = this.#repeat(request, options);
    return method === "GET" ? response : this.finishBeforeClose(response);
  }

  /** Makes `close` wait for `promise`, and returns its outcome. */
  finishBeforeClose(promise) {
    this.#writes.add(promise);
    return promise.finally(() => this.#writes.delete(promise));
  }

  async close(timeoutMs) {
    await within(timeoutMs, Promise.allSettled(this.#writes));
    this.#closed.abort(closedError());
  }

  async #repeat(request, { timeoutMs, canResend, shouldRetry, limit = this.#limit, history = {}, read }) {
    this.fetch ??= platform.createFetch(this.tls, this.#closed.signal);
    const fetch = await this.fetch;
    const deadline = shouldRetry ? Infinity : performance.now() + (timeoutMs ?? TIMEOUT_MS) + request.waitMs;
    const attempt = () => this.#attempt(fetch, request, deadline);
    for (const backoff = new Backoff(); ;) {
      try {
        // A long poll would keep others waiting.
        return await (request.waitMs ? attempt() : limit.run(attempt, deadline, request.signals[0]));
      } catch (error) {
        for (const signal of request.signals) signal?.throwIfAborted();
        if (error.code === "outcome_unknown") history.unknown = error;
        if (read) error.read = read;
        const delayMs = backoff.nextMs();
        const isRepeated = shouldRetry?.(error) ?? (isTransient(error) && (canResend || !history.unknown));
        const hasTime = performance.now() + delayMs + RETRY_TIME_MIN_MS < deadline;
        if (!isRepeated || !hasTime) throw shouldRetry ? error : (history.unknown ?? error);
        await sleep(delayMs, request.signals);
      }
    }
  }

  async #attempt(fetch, request, deadline) {
    for (const signal of request.signals) signal?.throwIfAborted();
    const brokers = this.connection.httpBrokers;
    const broker = brokers[0];
    const controller = new AbortController();
    let isInFlight = false;
    function send(settings) {
      isInFlight = true;
      return exchange(fetch, broker, settings, request, controller.signal).finally(() => (isInFlight = false));
    }
    const limitMs = Math.min(request.attemptMs + request.waitMs, deadline - performance.now());
    try {
      const response = await within(limitMs, this.connection.withToken(send), request.signals);
      if (response) return response.body;
      if (!isInFlight) throw new QueenError("unavailable", "cannot get a token: the callback has not returned");
      request.attemptMs = Math.min(2 * request.attemptMs, ATTEMPT_TIMEOUT_MAX_MS);
      throw new QueenError("outcome_unknown", `no response from ${broker.httpUrl}: timed out`);
    } catch (error) {
      controller.abort();
      if (isOutage(error) && broker === brokers[0]) brokers.push(brokers.shift());
      throw error;
    }
  }
}
