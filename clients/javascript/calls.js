// The requests or other calls in progress: their slots, deadlines and cancellation.

import { QueenError, brokerError, closedError, isTransient, isTransientFailure } from "./errors.js";
import { BROADCAST, CALL, CANCEL, EMPTY_BODY, END, ERROR, FAILURE } from "./frames.js";
import { PART, RECIPIENTS, REPLY, WAIT } from "./frames.js";
import { decodeOutcome, encodeBody, snapshot, toJson } from "./payloads.js";
import { Deadlines, clampMs } from "./timers.js";

const MEMBERS_PAGE_LIMIT = 1000;
// The broker rounds expiry times down to 100 ms.
const TTL_MARGIN_MS = 100;

const isOutcome = ({ type }) => type === REPLY || type === ERROR || type === FAILURE;

/** Subclasses define `write(session, now)`, and `onData(frame)` or `onResult(result)`. */
class Call {
  constructor(queue, { timeoutMs, signal }) {
    this.queue = queue;
    this.deadline = performance.now() + clampMs(timeoutMs ?? 5000);
    this.signal = signal;
    this.index = -1;
    /** Set while a broker has the call. Otherwise it is certainly not running. */
    this.session = null;
    this.id = 0;
    /** The last rejection, after which the call was submitted again. */
    this.rejection = this.backoff = null;
    this.calls = this.slots = this.resolve = this.reject = this.onAbort = null;
  }

  isWanted(now) {
    return this.index >= 0 && now < this.deadline;
  }

  detach() {
    this.session?.forget(this.id);
    this.session = null;
  }

  /** Ends the call while the broker may still have it. */
  cancel() {
    this.detach();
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

  retry(rejection) {
    this.detach();
    this.rejection = rejection;
    this.calls.connection.resubmit(this);
  }

  timeoutError() {
    return new QueenError("timeout", `no response from "${this.queue}"`);
  }
}

/** Subclasses define `onSuccess(result)`. */
class ControlCall extends Call {
  onResult(result) {
    if (isTransient(result)) this.retry(result.error);
    else if (result.status >= 400) this.fail(brokerError(result));
    else this.onSuccess(result);
  }
}

export class Publish extends ControlCall {
  constructor(queue, payload, options) {
    super(queue, options);
    this.json = toJson(payload);
    this.expiresAt = performance.now() + clampMs(options.ttlMs ?? 60_000);
  }

  write(session, now) {
    const ttlMs = clampMs(this.expiresAt - now) + TTL_MARGIN_MS;
    const fields = `"id":${this.id},"queue":${JSON.stringify(this.queue)},"ttlMs":${ttlMs}`;
    session.writeControl(`{"op":"publish",${fields},"payload":${this.json}}`);
  }

  onSuccess() {
    this.complete();
  }
}

export class MembersPage extends ControlCall {
  constructor(queue, after, options) {
    super(queue, options);
    this.after = after;
  }

  write(session) {
    const { id, queue, after } = this;
    const frame = { op: "members", id, queue, after, limit: MEMBERS_PAGE_LIMIT };
    session.writeControl(JSON.stringify(frame));
  }

  onSuccess(page) {
    this.complete(page);
  }
}

export class Request extends Call {
  constructor(queue, payload, options, returnsHeaders) {
    super(queue, options);
    this.body = encodeBody(payload, options.headers, options.waitForResponder ? WAIT : 0);
    this.body.payload = snapshot(this.body.payload);
    this.returnsHeaders = returnsHeaders;
  }

  write(session, now) {
    session.writeData(CALL, this.id, 0, clampMs(this.deadline - now), this.queue, this.body);
  }

  cancel() {
    this.session?.writeData(CANCEL, this.id, 0, 0, "", EMPTY_BODY);
    this.detach();
  }

  onData(frame) {
    if (!isOutcome(frame)) return;
    const outcome = decodeOutcome(frame, this.returnsHeaders);
    if (!(outcome instanceof QueenError)) this.complete(outcome);
    else if (isTransientFailure(outcome) && this.canRetry()) this.retry(outcome.message);
    else this.fail(outcome.code === "timeout" ? this.timeoutError() : outcome);
  }

  canRetry() {
    return true;
  }
}

/** A request to all broadcast workers. Its outcomes can precede the frame that counts them. */
export class Broadcast extends Request {
  /** Payloads and errors that have not been yielded. */
  outcomes = [];
  received = 0;
  recipients = null;
  wakeReader = null;

  constructor(queue, payload, options) {
    super(queue, payload, options, false);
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
    const message = `no reply from ${missing} of ${this.recipients} workers of "${this.queue}"`;
    return new QueenError("timeout", message, { missing });
  }
}

/** Runs up to `maxPending` calls at once for each queue. */
export class Calls {
  #all = new Deadlines((call) => call.fail(this.#timeoutError(call)));
  /** For each queue that has calls, the number of slots `taken` and the set of `waiting` calls. */
  #slots = new Map();
  #isClosed = false;
  #maxPending;

  constructor(connection, maxPending) {
    this.connection = connection;
    this.#maxPending = maxPending;
  }

  start(call, resolve, reject) {
    if (this.#isClosed) throw closedError();
    const { signal, queue } = call;
    signal?.throwIfAborted();
    signal?.addEventListener("abort", (call.onAbort = () => abort(call, signal.reason)));
    let slots = this.#slots.get(queue);
    if (!slots) this.#slots.set(queue, (slots = { taken: 0, waiting: null }));
    call.calls = this;
    call.slots = slots;
    call.resolve = resolve;
    call.reject = reject;
    this.#all.add(call);
    if (slots.taken < this.#maxPending) {
      slots.taken++;
      this.connection.submit(call);
    } else {
      (slots.waiting ??= new Set()).add(call);
    }
  }

  /** Starts a `Broadcast`, and yields its outcomes. */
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

  failUnsent(error) {
    for (const call of [...this.#all.items]) if (!call.session) call.fail(error);
  }

  /** Closing the sessions then cancels all sent calls at once. */
  close() {
    this.#isClosed = true;
    for (const call of [...this.#all.items].reverse()) call.fail(closedError());
  }

  remove(call) {
    if (!this.#all.delete(call)) return;
    const { signal, slots } = call;
    signal?.removeEventListener("abort", call.onAbort);
    if (!slots.waiting?.size) {
      if (!--slots.taken) this.#slots.delete(call.queue);
    } else if (!slots.waiting.delete(call)) {
      const [next] = slots.waiting;
      slots.waiting.delete(next);
      this.connection.submit(next);
    }
  }

  /** A broker that has the call ends it at the same time, so it needs no `cancel`. */
  #timeoutError(call) {
    if (call.session) return call.timeoutError();
    const delay = call.rejection ?? this.connection.lastError?.message ?? "timed out";
    const reason = call.slots.waiting?.has(call) ? "too many pending calls" : delay;
    return new QueenError("unavailable", `not executed: ${reason}`);
  }
}

function abort(call, reason) {
  call.cancel();
  call.fail(reason);
}
