// Sends HTTP requests to whichever broker is available, and repeats them where that is safe.

import { QueenError, TRANSIENT_CODES, closedError } from "./errors.js";
import { STRING, check } from "./options.js";
import { parseJson, toJson } from "./payloads.js";
import { platform } from "./platform.js";
import { Backoff, sleep, within } from "./timers.js";

// The first limit for a request that can be resent. It is short, to get past a frozen broker.
const ATTEMPT_TIMEOUT_MS = 3000;
const ATTEMPT_TIMEOUT_MAX_MS = 64_000;
// An attempt that starts after this share of the timeout would probably end with an unknown outcome.
const RETRY_SHARE = 0.9;
const OUTAGE_CODES = ["unavailable", "durable_unavailable", "ephemeral_unavailable", "too_many_connections"];

const isUnknown = ({ code }) => code === "outcome_unknown";
export const isOutage = (error) => isUnknown(error) || OUTAGE_CODES.includes(error.code);
export const isTransient = (error) => isOutage(error) || TRANSIENT_CODES.has(error.code);

/** Encodes a name for a path. `fetch` removes dot segments, even if they are percent-encoded. */
export function segment(name) {
  check("the name", name, STRING);
  if (/^\.{0,2}$/.test(name)) throw new TypeError(`"${name}" cannot be part of a URL; use another name`);
  return encodeURIComponent(name);
}

function responseError(status, body) {
  const message = body?.detail ?? body?.error ?? `unexpected response with status ${status}`;
  const mayHaveRun = body?.code === "ephemeral_forward_failed" && body.reason !== "not_executed";
  const code = body?.code ?? (status >= 500 ? "outcome_unknown" : "invalid_reply");
  return new QueenError(mayHaveRun ? "outcome_unknown" : code, message, { status });
}

export class Http {
  #index = 0;
  /** The promise of each request in progress that is not a GET. */
  #writes = new Set();
  /** The `AbortController` of each request in progress. */
  #controllers = new Set();
  #closed = new AbortController();

  constructor(connection) {
    this.connection = connection;
  }

  /**
   * Returns the response as from `parseJson`. Besides the options of `Client.http`, there are:
   * - `canResend`: the request is repeated after an unknown outcome too.
   * - `waitMs`: the duration of a long poll, which is added to the timeouts.
   * - `shouldRetry(error)`: replaces the timeout and the rules for repeating the request.
   * - `history`: an object whose `unknown` is set to the error of an attempt that may have run.
   */
  async send(method, path, body, { query, signal, ...options }) {
    if (this.#closed.signal.aborted) throw closedError();
    signal?.throwIfAborted();
    const parameters = Object.entries(query ?? {}).filter(([, value]) => (value ?? null) !== null);
    if (parameters.length) path += `${path.includes("?") ? "&" : "?"}${new URLSearchParams(parameters)}`;
    const controller = new AbortController();
    const request = { method, path, body: body === null ? null : toJson(body), signal: controller.signal };
    const abort = () => controller.abort(signal.reason);
    signal?.addEventListener("abort", abort);
    const response = this.#repeat(request, options);
    this.#controllers.add(controller);
    if (method !== "GET") this.#writes.add(response);
    return response.finally(() => {
      signal?.removeEventListener("abort", abort);
      this.#controllers.delete(controller);
      this.#writes.delete(response);
    });
  }

  async close(timeoutMs) {
    await within(timeoutMs, Promise.allSettled(this.#writes));
    for (const controller of this.#controllers) controller.abort(closedError());
    this.#closed.abort();
  }

  async #repeat(request, { timeoutMs, waitMs, canResend, shouldRetry, history = {} }) {
    const totalMs = shouldRetry ? Infinity : (timeoutMs ?? 10_000) + (waitMs ?? 0);
    const [startedAt, backoff] = [performance.now(), new Backoff()];
    const elapsedMs = () => performance.now() - startedAt;
    let attemptMs = canResend ? ATTEMPT_TIMEOUT_MS : Infinity;
    for (;;) {
      try {
        return await this.#attempt(request, Math.min(attemptMs + (waitMs ?? 0), totalMs - elapsedMs()));
      } catch (error) {
        request.signal.throwIfAborted();
        if (error.hasTimedOut) attemptMs = Math.min(2 * attemptMs, ATTEMPT_TIMEOUT_MAX_MS);
        if (isUnknown(error)) history.unknown = error;
        const isRepeated = shouldRetry?.(error) ?? (isUnknown(error) ? canResend : isTransient(error));
        const delayMs = backoff.nextMs();
        if (!isRepeated || elapsedMs() + delayMs > RETRY_SHARE * totalMs)
          throw (!shouldRetry && history.unknown) || error;
        await sleep(delayMs, request.signal);
      }
    }
  }

  /** Tries one broker, and selects the next if it has failed. */
  async #attempt(request, timeoutMs) {
    const [index, { brokers }] = [this.#index, this.connection];
    const controller = new AbortController();
    try {
      const exchange = (settings) => this.#exchange(brokers[index], settings, request, controller.signal);
      const response = await within(timeoutMs, this.connection.withToken(exchange), request.signal);
      if (response) return response.body;
      throw new QueenError("outcome_unknown", `no response from ${brokers[index].httpUrl}`, { hasTimedOut: true });
    } catch (error) {
      controller.abort();
      if (isOutage(error) && index === this.#index) this.#index = (index + 1) % brokers.length;
      throw error;
    }
  }

  async #exchange(broker, { token, tenant, tls }, { method, path, body }, signal) {
    const fetch = await (broker.fetch ??= platform.createFetch(broker.proxy, tls, this.#closed.signal));
    const headers = { "content-type": "application/json" };
    if (token) headers.authorization = `Bearer ${token}`;
    if (tenant) headers["x-queen-tenant"] = tenant;
    // A browser's cache would make equal long polls wait for each other.
    const options = { method, headers, body, signal, redirect: "manual", cache: "no-store" };
    try {
      const response = await fetch(broker.httpUrl + path, options);
      const text = (await response.text()) || null;
      const result = text && response.headers.get("content-type")?.includes("json") ? parseJson(text) : text;
      return response.ok ? { body: result } : Promise.reject(responseError(response.status, result));
    } catch (error) {
      // In Node.js, a failure of the network has a cause, and an invalid argument has none.
      if (error instanceof TypeError && !error.cause && !platform.isBrowser) throw error;
      const { isUnsent, message, code } = error.cause ?? error;
      const route = `${broker.httpUrl}${broker.proxy ? ` through the proxy ${broker.proxy.host}` : ""}`;
      if (isUnsent) throw new QueenError("unavailable", `cannot connect to ${route}: ${message || code}`);
      throw new QueenError("outcome_unknown", `no response from ${route}: ${message}`);
    }
  }
}
