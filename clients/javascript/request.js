// @ts-check
// One request to a route: its time limits, its errors, and the rules for repeating it on either transport.

import { QueenError, TRANSIENT_CODES, isBrokerError } from "./errors.js";
import { parseJson, toJson } from "./payloads.js";
import { platform } from "./platform.js";
import { Backoff, clampMs } from "./timers.js";

const TIMEOUT_MS = 10_000;
// The first limit for a request that can be resent. It is short, to get past a frozen broker.
const ATTEMPT_TIMEOUT_MS = 3000;
const ATTEMPT_TIMEOUT_MAX_MS = 64_000;
// A large body gets more time, because a repeat would only queue behind its upload. This is the broker's lowest rate.
const UPLOAD_BYTES_PER_MS_MIN = 64;
// With less time than this, another attempt would only turn a known outcome into an unknown one.
const RETRY_TIME_MIN_MS = 250;
const UNAVAILABLE_CODES = ["unavailable", "durable_unavailable", "ephemeral_unavailable", "ephemeral_forward_failed"];
const OUTAGE_CODES = [...UNAVAILABLE_CODES, "outcome_unknown", "too_many_connections"];

/**
 * @typedef {Error & { code?: any, status?: number, read?: object }} Failure
 * @typedef {import("./request_limit.js").RequestLimit} RequestLimit
 * @typedef {object} Options
 * @property {unknown} [body]
 * @property {Record<string, unknown>} [query]
 * @property {number} [timeoutMs] For all attempts.
 * @property {AbortSignal} [signal]
 * @property {boolean} [canResend] Whether the request is repeated after an unknown outcome too.
 * @property {boolean} [acceptsText] Whether the response need not be JSON.
 * @property {number} [waitMs] The duration of a long poll, which is added to the timeouts.
 * @property {number} [extraAttemptMs] Added to the first limit for a request that can be resent.
 * @property {(error: Failure) => boolean} [shouldRetry] Replaces the timeout and the rules for repeating the request.
 * @property {() => void} [onEnded] Called once the request has its outcome.
 * @property {() => boolean} [takesMessages] If this returns false, the messages of the response return to their queue.
 * @property {RequestLimit} [limit] Replaces the default limit.
 * @property {unknown} [orderKey] The queue of a push. Pushes with the same key are sent in the order of their start.
 * @property {{ unknown?: Failure | null }} [history] `unknown` is set to the error of an attempt that may have run.
 * @property {object} [read] The operation of a KV read, which is added to its error so that a worker can wait for it.
 * @property {boolean} [isRenewal] Whether the request extends a lease or lock, and so must not wait behind others.
 */

/** @param {Failure} error */
export const isOutage = ({ code }) => OUTAGE_CODES.includes(code);
/** @param {Failure} error */
export const isTransient = (error) => isOutage(error) || TRANSIENT_CODES.has(error.code);

/**
 * Returns the body as from `parseJson`, or throws the error of the response.
 * @param {number} status
 * @param {string} text
 * @param {boolean} isJson
 */
export function decodeResponse(status, text, isJson, acceptsText = false) {
  let body = isJson ? parseJson(text) : text || null;
  if (status >= 200 && status < 300 && (isJson || acceptsText || status === 204)) return body;
  if (!isBrokerError(body)) {
    const code = status >= 300 && status < 500 ? "invalid_reply" : "outcome_unknown";
    body = { code, error: `a response with status ${status} is not from a broker; check the URL` };
  }
  const message = body.detail ?? body.error;
  const mayHaveRun = body.code === "ephemeral_forward_failed" && body.reason !== "not_executed";
  const permanent = body.permanent ?? false;
  throw new QueenError(mayHaveRun ? "outcome_unknown" : body.code, message, { status, permanent });
}

/**
 * Adds the parameters that are set. This is several times faster than `URLSearchParams`.
 * @param {string} path
 * @param {Record<string, unknown>} query
 */
export function withQuery(path, query) {
  let separator = path.includes("?") ? "&" : "?";
  for (const name of Object.keys(query)) {
    const value = query[name] ?? null;
    if (value === null) continue;
    path += `${separator}${encodeURIComponent(name)}=${encodeURIComponent(`${value}`.toWellFormed())}`;
    separator = "&";
  }
  return path;
}

/** A subclass is a transport. It defines `send`, `cancel` and `onTimeout`, and reports the outcome of each attempt. */
export class Request {
  /** Not negative until the request has its outcome. */
  index = -1;
  hasSlot = false;
  hasHadSlot = false;
  /** @type {Failure | null} The error of the last attempt that may have run. */
  #unknown = null;
  /** @type {Failure | null} */
  lastError = null;
  /** @type {Backoff | null} */
  #backoff = null;
  /** @type {any} */
  #retryTimer = null;
  /** @type {any} */
  #onAbort = null;
  /** @type {any} */
  #resolve = null;
  /** @type {any} */
  #reject = null;

  /**
   * @param {import("./requests.js").Requests} requests
   * @param {string} method
   * @param {string} path
   * @param {Options} options
   * @param {RequestLimit} defaultLimit
   */
  constructor(requests, method, path, options, defaultLimit) {
    const { body = null, query, limit = defaultLimit } = options;
    this.requests = requests;
    this.options = options;
    this.method = method;
    this.path = query ? withQuery(path, query) : path;
    this.payload = body === null ? "" : toJson(body);
    this.waitMs = clampMs(options.waitMs);
    // A long poll would keep others waiting.
    this.limit = this.waitMs ? null : limit;
    this.attemptMs = options.canResend ? ATTEMPT_TIMEOUT_MS + (options.extraAttemptMs ?? 0) : Infinity;
    this.startedAt = performance.now();
    this.endsAt = options.shouldRetry ? Infinity : this.startedAt + (options.timeoutMs ?? TIMEOUT_MS) + this.waitMs;
    /** Of the current attempt. */
    this.deadline = this.endsAt;
    this.#unknown = options.history?.unknown ?? null;
  }

  /** The path and the whole query. */
  target() {
    return this.waitMs
      ? `${this.path}${this.path.includes("?") ? "&" : "?"}wait=true&timeout=${this.waitMs}`
      : this.path;
  }

  /**
   * @param {(body: any) => void} resolve
   * @param {(error: unknown) => void} reject
   */
  start(resolve, reject) {
    const { signal } = this.options;
    signal?.throwIfAborted();
    signal?.addEventListener("abort", (this.#onAbort = () => this.abort(signal.reason)));
    this.#resolve = resolve;
    this.#reject = reject;
    this.requests.add(this);
    this.#attempt();
  }

  /** Called before the request takes a slot. Returns true if it gives that up, and enters its limit again later. */
  holdBack() {
    return false;
  }

  /** Starts an attempt. */
  send() {}

  /** Ends any attempt, so that it reports nothing. */
  cancel() {}

  /** Called at the `deadline`. */
  onTimeout() {}

  /** @param {number} now */
  startAttemptTimer(now) {
    if (this.attemptMs === Infinity) return;
    const uploadMs = platform.measureText(this.payload) / UPLOAD_BYTES_PER_MS_MIN;
    this.requests.setDeadline(this, Math.min(now + this.attemptMs + this.waitMs + uploadMs, this.endsAt));
  }

  /**
   * Returns the error of an attempt that has timed out, and gives the next more time.
   * @param {string} source
   */
  attemptTimedOut(source) {
    if (this.attemptMs < Infinity) this.attemptMs = Math.min(2 * this.attemptMs, ATTEMPT_TIMEOUT_MAX_MS);
    return new QueenError("outcome_unknown", `no response from ${source}: timed out`);
  }

  /** Returns the error for a timeout while the request waits for a slot, if it does. */
  limitError() {
    const { limit } = this;
    return (
      limit?.delays(this) && new QueenError("unavailable", `not sent, because ${limit.max} requests are in progress`)
    );
  }

  /** @param {number} delayMs */
  hasTimeAfter(delayMs) {
    return performance.now() + delayMs + RETRY_TIME_MIN_MS < this.endsAt;
  }

  /** @param {unknown} body */
  complete(body) {
    if (this.#end()) this.#resolve(body);
  }

  /** @param {unknown} reason */
  abort(reason) {
    this.cancel();
    if (this.#end()) this.#reject(reason);
  }

  /**
   * Repeats or ends the request after an attempt has failed.
   * @param {Failure} error Must not be shared with another request.
   */
  onFailure(error) {
    const delayMs = (this.#backoff ??= new Backoff()).nextMs();
    if (this.continuesAfter(error, delayMs)) this.repeatAfter(delayMs);
  }

  /** @param {number} delayMs */
  repeatAfter(delayMs) {
    this.requests.setDeadline(this, this.endsAt);
    this.limit?.leave(this);
    if (delayMs) this.#retryTimer = setTimeout(() => this.repeat(), delayMs);
    else this.repeat();
  }

  repeat() {
    this.#attempt();
  }

  /**
   * Ends the request unless it may be repeated after this error and delay.
   * @param {Failure} error Must not be shared with another request.
   * @param {number} delayMs
   */
  continuesAfter(error, delayMs) {
    const { canResend, shouldRetry, history, read } = this.options;
    this.lastError = error;
    if (error.code === "outcome_unknown") this.#unknown = error;
    if (history && this.#unknown) history.unknown = this.#unknown;
    if (read) error.read = read;
    const isRepeated = shouldRetry?.(error) ?? (isTransient(error) && (canResend || !this.#unknown));
    if (!isRepeated || !this.hasTimeAfter(delayMs)) this.abort(shouldRetry ? error : (this.#unknown ?? error));
    return this.index >= 0;
  }

  onEnded() {
    this.limit?.leave(this);
    this.options.onEnded?.();
  }

  #attempt() {
    if (this.limit) this.limit.enter(this);
    else this.send();
  }

  /** Returns false if the request has ended before. */
  #end() {
    if (!this.requests.delete(this)) return false;
    if (this.#onAbort) this.options.signal?.removeEventListener("abort", this.#onAbort);
    if (this.#retryTimer) clearTimeout(this.#retryTimer);
    this.onEnded();
    return true;
  }
}
