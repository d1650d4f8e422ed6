// The requests, publishes and listings in progress: their deadlines, retries and cancellation.

import { QueenError, TRANSIENT_CODES, brokerError, closedError } from "./errors.js";
import { BROADCAST, CALL, CANCEL, EMPTY_BODY, END, ERROR, FAILURE, JSON_FLAG } from "./frames.js";
import { PART, PUBLISH, RECIPIENTS, REPLY, TTL, WAIT } from "./frames.js";
import { decodeOutcome, decodeOverloaded, encodeBody, isHeaders, snapshot, toJson } from "./payloads.js";
import { platform } from "./platform.js";
import { Deadlines, backoffMs, clampMs, within } from "./timers.js";
import { RESUBMIT_DELAY_MAX_MS, WaitingLists } from "./waiting_lists.js";

// A browser does not show the progress of a page, so it must arrive soon even on a slow link.
const membersPerPage = () => (platform.isBrowser ? 50 : 1000);
// The broker rounds expiry times down to 100 ms.
const TTL_MARGIN_MS = 100;
const ROUTING_KEY_BYTES_MAX = 255;
// The wait limit, and the length of the key. See "Options of a call" in docs/reference/sessions.md.
const OPTIONS_PREFIX_BYTES = 5;

const encoder = new TextEncoder();

/** Returns the options of a call frame, without a wait limit. */
function encodeOptions(routingKey) {
  const key = encoder.encode(routingKey ?? "");
  if (routingKey === "" || key.length > ROUTING_KEY_BYTES_MAX) {
    throw new TypeError(`routingKey must have 1 to ${ROUTING_KEY_BYTES_MAX} bytes; hash a longer one`);
  }
  const bytes = new Uint8Array(OPTIONS_PREFIX_BYTES + key.length);
  bytes[OPTIONS_PREFIX_BYTES - 1] = key.length;
  bytes.set(key, OPTIONS_PREFIX_BYTES);
  return bytes;
}

const isOutcome = ({ type }) => type === REPLY || type === ERROR || type === FAILURE;

export function requestBody(payload, { headers, waitForResponder }) {
  const body = encodeBody(payload, headers, waitForResponder ? WAIT : 0);
  body.payload = snapshot(body.payload);
  return body;
}

const findHeader = (headers, name) => Object.entries(headers).find(([key]) => key.toLowerCase() === name)?.[1];

// An end user chooses the value, and must not be able to make a nested call invalid.
const findTraceHeader = (headers, name) => findHeader(headers, name)?.match(/^[ -~]{1,512}$/)?.[0];

/** A call with its own `traceparent` may belong to another trace, so it gets no `tracestate`. */
function withTraceContext(headers, parentHeaders) {
  const own = headers ?? {};
  const traceparent = findTraceHeader(parentHeaders, "traceparent");
  if (!traceparent || !isHeaders(own) || findHeader(own, "traceparent") !== undefined) return headers;
  const tracestate = findHeader(own, "tracestate") === undefined && findTraceHeader(parentHeaders, "tracestate");
  return tracestate ? { traceparent, tracestate, ...own } : { traceparent, ...own };
}

/** The deadline, cancellation and trace context of a handler, which the requests that it makes inherit. */
export class HandlerScope {
  hasEnded = false;
  /** Those of the handler's call. */
  headers = null;
  /** Why the handler was cancelled, if it was. */
  #reason = null;
  #calls = null;
  #deadline;

  constructor(timeoutMs) {
    this.#deadline = performance.now() + timeoutMs;
  }

  /** Completes the options of a request. Throws after a cancellation, unless they have a timeout. */
  static inherit(options) {
    const scope = platform.currentScope();
    if (!scope || scope.hasEnded) return options;
    const { timeoutMs = null, signal, waitForResponder, routingKey, maxWaitMs } = options;
    const headers = withTraceContext(options.headers, scope.headers);
    const own = { timeoutMs, signal, headers, waitForResponder, routingKey, maxWaitMs, scope: null, isNested: true };
    if (timeoutMs !== null) return own;
    if (scope.#reason) throw scope.#reason;
    own.timeoutMs = scope.#deadline - performance.now();
    own.scope = signal ? null : scope;
    return own;
  }

  add(call) {
    (this.#calls ??= new Set()).add(call);
  }

  delete(call) {
    this.#calls.delete(call);
  }

  cancel(reason) {
    this.#reason = reason;
    for (const call of this.#calls ?? []) abort(call, reason);
  }
}

/** A request, unless a subclass writes another frame. */
export class Call {
  constructor(name, body, options, returnsHeaders = false) {
    const { timeoutMs, signal, routingKey = null, maxWaitMs = null, scope = null, isNested = false } = options;
    this.name = name;
    this.body = body;
    this.returnsHeaders = returnsHeaders;
    this.deadline = performance.now() + clampMs(timeoutMs ?? 5000);
    /** It includes the library's own waits and retries. */
    this.startBy = maxWaitMs === null ? this.deadline : Math.min(performance.now() + maxWaitMs, this.deadline);
    this.options = routingKey === null && maxWaitMs === null ? null : encodeOptions(routingKey);
    this.signal = signal;
    this.scope = scope;
    this.isNested = isNested;
    this.index = -1;
    /** Set while a broker has the call. Otherwise it is certainly not running. */
    this.session = null;
    this.id = 0;
    /** The last rejection, after which the call was submitted again. */
    this.rejection = null;
    this.backoffs = this.dueAt = 0;
    this.heapIndex = -1;
    this.calls = this.resolve = this.reject = this.onAbort = this.waitTimer = null;
  }

  isWanted(now) {
    return this.index >= 0 && now < this.deadline;
  }

  detach() {
    this.session?.forget(this.id);
    this.session = null;
  }

  write(session, now) {
    if (this.hasWaitLimit()) {
      if (now >= this.startBy) throw this.lateError();
      new DataView(this.options.buffer).setUint32(0, clampMs(this.startBy - now), true);
    }
    const timeoutMs = clampMs(this.deadline - now);
    session.writeData(CALL, this.id, Number(this.isNested), timeoutMs, this.name, this.body, this.options);
  }

  hasWaitLimit() {
    return this.startBy < this.deadline;
  }

  /** Only a broker that has the call knows whether it has started. */
  onWaitLimit() {
    this.startBy = 0; // A timer can be slightly early.
    if (!this.session) this.fail(this.lateError());
  }

  lateError() {
    if (!this.calls.connection.session) return this.unsentError();
    const cause = this.rejection ? `: ${this.rejection}` : "";
    return new QueenError("service_overloaded", `the call did not start within maxWaitMs${cause}`, { status: 429 });
  }

  unsentError() {
    const reason = this.rejection ?? this.calls.connection.lastError?.message ?? "timed out";
    return new QueenError("unavailable", `not executed: ${reason}`);
  }

  /** Ends the call while the broker may still have it. */
  cancel() {
    this.session?.writeData(CANCEL, this.id, 0, 0, "", EMPTY_BODY);
    this.detach();
  }

  onData(frame) {
    if (!isOutcome(frame)) return;
    // An error's stack trace would be most of the cost of a rejection.
    const rejection = frame.type === FAILURE && this.canRetry() && decodeOverloaded(frame);
    if (rejection) return this.onFailure(rejection);
    const outcome = decodeOutcome(frame, this.returnsHeaders);
    if (outcome instanceof QueenError) this.onFailure(outcome);
    else this.complete(outcome);
  }

  complete(value) {
    this.detach();
    this.calls.remove(this);
    this.resolve(value);
  }

  fail(error) {
    this.detach();
    this.calls.remove(this);
    this.reject(error);
  }

  onFailure(error) {
    if (!TRANSIENT_CODES.has(error.code) || !this.canRetry()) {
      return this.fail(error.code === "timeout" ? this.timeoutError() : error);
    }
    this.detach();
    this.rejection = error.message;
    const now = performance.now();
    if (this.hasWaitLimit() && now >= this.startBy) return this.fail(this.lateError());
    if (error.code === "overloaded") {
      this.backoffs++;
      this.dueAt = (now + this.startBy) / 2;
      this.calls.addWaiting(this);
    } else {
      // The first retry is immediate.
      setTimeout(() => this.resubmit(), this.backoffs && backoffMs(this.backoffs, RESUBMIT_DELAY_MAX_MS));
      this.backoffs++;
    }
  }

  resubmit() {
    if (this.isWanted(performance.now())) this.calls.connection.submit(this);
  }

  canRetry() {
    return true;
  }

  timeoutError() {
    return new QueenError("timeout", `no response from "${this.name}"`);
  }
}

export class MembersPage extends Call {
  constructor(name, after, options) {
    super(name, { op: "members", queue: name, after, limit: membersPerPage() }, options);
  }

  write(session) {
    session.writeControl({ ...this.body, id: this.id });
  }

  cancel() {
    this.detach();
  }

  onResult(result) {
    if (result.status < 400) this.complete(result);
    else this.onFailure(brokerError(result));
  }
}

export class Publish extends Call {
  constructor(topic, payload, options) {
    super(topic, { flags: JSON_FLAG | TTL, headers: "", payload: toJson(payload) }, options);
    this.expiresAt = performance.now() + clampMs(options.ttlMs ?? 60_000);
  }

  write(session, now) {
    const ttlMs = clampMs(this.expiresAt - now) + TTL_MARGIN_MS;
    session.writeData(PUBLISH, this.id, 0, ttlMs, this.name, this.body);
  }

  /** The reply is empty. */
  complete() {
    super.complete(undefined);
  }
}

/** A request to all broadcast workers. Its outcomes can precede the frame that counts them. */
export class Broadcast extends Call {
  /** Payloads and errors that have not been yielded. */
  outcomes = [];
  received = 0;
  recipients = null;
  wakeReader = null;

  constructor(service, payload, options) {
    super(service, requestBody(payload, options), options);
    this.body.flags |= BROADCAST;
  }

  onData(frame) {
    if (frame.type === RECIPIENTS) {
      this.recipients = frame.value;
    } else if (frame.type === END) {
      this.complete();
    } else if (!(frame.flags & PART)) {
      super.onData(frame);
    } else if (isOutcome(frame)) {
      this.outcomes.push(decodeOutcome(frame, false));
      this.received++;
      this.wakeReader?.();
    }
  }

  canRetry() {
    return !this.received && this.recipients === null;
  }

  timeoutError() {
    if (this.recipients === null) return super.timeoutError();
    const missing = this.recipients - this.received;
    const message = `no reply from ${missing} of ${this.recipients} workers of "${this.name}"`;
    return new QueenError("timeout", message, { missing });
  }
}

/** Their number is not limited, because the broker cannot shed or reorder calls that wait in a client. */
export class Calls {
  /** A broker that has the call ends it at the same time, so it needs no `cancel`. */
  #all = new Deadlines((call) => call.fail(call.session ? call.timeoutError() : call.unsentError()));
  #isClosed = false;
  #idleWaiters = [];
  #waitingLists = null;

  constructor(connection) {
    this.connection = connection;
    connection.onSessionRetired = () => this.#waitingLists?.releaseAll();
  }

  start(call, resolve, reject) {
    if (this.#isClosed) throw closedError();
    const { signal } = call;
    signal?.throwIfAborted();
    signal?.addEventListener("abort", (call.onAbort = () => abort(call, signal.reason)));
    call.scope?.add(call);
    call.calls = this;
    call.resolve = resolve;
    call.reject = reject;
    this.#all.add(call);
    this.#waitingLists?.onStarted(call);
    if (call.hasWaitLimit()) call.waitTimer = setTimeout(() => call.onWaitLimit(), call.startBy - performance.now());
    this.connection.submit(call);
  }

  /** Starts a `Broadcast` or a `StreamRequest`, and yields its outcomes. */
  async *gather(call) {
    let failure = null;
    const onEnd = () => call.wakeReader?.();
    this.start(call, onEnd, (error) => {
      failure = { error };
      onEnd();
    });
    try {
      while (call.outcomes.length || call.index >= 0) {
        if (call.outcomes.length) yield call.outcomes.shift();
        else await new Promise((resolve) => (call.wakeReader = resolve));
      }
      if (failure) throw failure.error;
    } finally {
      abort(call);
    }
  }

  addWaiting(call) {
    (this.#waitingLists ??= new WaitingLists(this.#all.items)).add(call);
  }

  failUnsent(error) {
    for (const call of [...this.#all.items]) if (!call.session) call.fail(error);
  }

  /** Waits only for publishes. Closing the sessions then cancels all sent calls at once. */
  async close(timeoutMs) {
    this.#isClosed = true;
    for (const call of [...this.#all.items]) if (!(call instanceof Publish)) call.fail(closedError());
    if (this.#all.items.length) await within(timeoutMs, new Promise((done) => this.#idleWaiters.push(done)));
    for (const call of [...this.#all.items]) call.fail(closedError());
  }

  remove(call) {
    if (!this.#all.delete(call)) return;
    call.signal?.removeEventListener("abort", call.onAbort);
    call.scope?.delete(call);
    if (call.waitTimer) clearTimeout(call.waitTimer);
    if (this.#waitingLists) {
      this.#waitingLists.onEnded(call);
      if (!this.#all.items.length) this.#waitingLists = null;
    }
    while (this.#idleWaiters.length && !this.#all.items.length) this.#idleWaiters.pop()();
  }
}

function abort(call, reason) {
  call.cancel();
  call.fail(reason);
}
