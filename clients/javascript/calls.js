// The requests or other calls in progress: their slots, deadlines and cancellation.

import { QueenError, brokerError, closedError, isTransient } from "./errors.js";
import { checkReceived, decodeHeaders, decodePayload, encodeBody, toJson } from "./payloads.js";
import { randomId } from "./platform.js";
import { pushFrame } from "./session.js";
import { Deadlines, clampMs } from "./timers.js";

const MEMBERS_PAGE_LIMIT = 1000;

/** Subclasses define `frame(batch)`. */
class Call {
  id = randomId();
  index = -1;
  /** Set while a broker may have the call. Otherwise it has certainly not run. */
  session = null;
  /** The last rejection, after which the call was submitted again. */
  rejection = null;
  backoff = null;
  resolve = null;
  reject = null;
  onAbort = null;

  constructor(queue, { timeoutMs, signal }) {
    this.queue = queue;
    this.timeoutMs = clampMs(timeoutMs ?? 5000);
    this.deadline = performance.now() + this.timeoutMs;
    this.signal = signal;
  }

  isWanted(now) {
    return this.index >= 0 && now < this.deadline;
  }

  encode(batch) {
    if (!this.isWanted(batch.now)) return null;
    this.session = batch.session;
    this.session.retain();
    return this.frame(batch);
  }

  /** Receives the broker's successful result, and returns whether the call is complete. */
  onAccepted() {
    return true;
  }
}

export class Publish extends Call {
  constructor(queue, payload, options) {
    super(queue, options);
    this.json = toJson(payload);
    this.expiresAt = performance.now() + clampMs(options.ttlMs ?? 60_000);
  }

  frame({ now }) {
    const fields = `"id":"${this.id}","publish":true`;
    return pushFrame(fields, this.queue, this.expiresAt - now, this.json);
  }
}

export class MembersPage extends Call {
  constructor(queue, after, options) {
    super(queue, options);
    this.after = after;
  }

  frame() {
    const { id, queue, after } = this;
    return JSON.stringify({ op: "members", id, queue, after, limit: MEMBERS_PAGE_LIMIT });
  }
}

export class Request extends Call {
  constructor(queue, payload, options, partitions, returnsHeaders) {
    super(queue, options);
    this.body = encodeBody(payload, options.headers);
    this.waitsForResponder = options.waitForResponder;
    this.partitions = partitions;
    this.returnsHeaders = returnsHeaders;
  }

  frame({ now, replyTo, random }) {
    const { id, timeoutMs, body, partitions } = this;
    let fields = `"id":"${id}","quiet":true,"request":true`;
    if (this.waitsForResponder) fields += ',"waitForResponder":true';
    if (partitions > 1) fields += `,"partition":"${Math.floor(random * partitions)}"`;
    const envelope = `{"id":"${id}","replyTo":${replyTo},"timeoutMs":${timeoutMs},${body}}`;
    return pushFrame(fields, this.queue, this.deadline - now, envelope);
  }

  onAccepted() {
    return false;
  }
}

/** A request to all broadcast workers. Its replies can precede the result that counts them. */
export class Broadcast extends Call {
  /** Payloads and errors that have not been yielded. */
  replies = [];
  received = 0;
  responders = Infinity;
  wakeReader = null;

  constructor(queue, payload, options) {
    super(queue, options);
    this.body = `"broadcast":true,${encodeBody(payload, options.headers)}`;
  }

  frame({ now, replyTo }) {
    const { id, timeoutMs, body } = this;
    const fields = `"id":"${id}","publish":true,"request":true`;
    const envelope = `{"id":"${id}","replyTo":${replyTo},"timeoutMs":${timeoutMs},${body}}`;
    return pushFrame(fields, this.queue, this.deadline - now, envelope);
  }

  onAccepted({ responders }) {
    this.responders = responders;
    return this.received >= responders;
  }

  /** Returns whether the call is complete. */
  addReply(outcome) {
    this.replies.push(outcome);
    this.received++;
    this.wakeReader?.();
    return this.received >= this.responders;
  }
}

export class Calls {
  #all = new Deadlines((call) => this.#fail(call, this.#timeoutError(call)));
  /** The calls that have a slot, by id. */
  #active = new Map();
  #waiting = new Set();
  #isClosed = false;
  #connection;
  #maxPending;

  constructor(connection, maxPending) {
    this.#connection = connection;
    this.#maxPending = maxPending;
  }

  start(call, resolve, reject) {
    if (this.#isClosed) throw closedError();
    const { signal } = call;
    signal?.throwIfAborted();
    signal?.addEventListener("abort", (call.onAbort = () => this.#fail(call, signal.reason)));
    call.resolve = resolve;
    call.reject = reject;
    this.#all.add(call);
    if (this.#active.size < this.#maxPending) this.#admit(call);
    else this.#waiting.add(call);
  }

  /** Starts a `Broadcast`, and yields its replies. */
  async *gather(call) {
    let failure = null;
    const onEnd = () => call.wakeReader?.();
    this.start(call, onEnd, (error) => {
      failure = { error };
      onEnd();
    });
    try {
      while (call.replies.length || call.index >= 0) {
        if (call.replies.length) yield call.replies.shift();
        else await new Promise((resolve) => (call.wakeReader = resolve));
      }
      if (failure) throw failure.error;
    } finally {
      this.#remove(call);
    }
  }

  onReply(reply) {
    const call = this.#active.get(reply?.id);
    if (!call) return; // Late or malformed.
    const outcome = decodeReply(reply, call.returnsHeaders);
    if (call instanceof Broadcast) {
      if (call.addReply(outcome)) this.#complete(call);
    } else if (outcome instanceof QueenError) {
      this.#fail(call, outcome);
    } else {
      this.#complete(call, outcome);
    }
  }

  onResult(session, result) {
    const call = this.#active.get(result.id);
    if (call?.session !== session) return;
    if (isTransient(result)) {
      call.session = null;
      call.rejection = result.error;
      session.release();
      this.#connection.resubmit(call);
    } else if (result.status >= 400) {
      this.#fail(call, brokerError(result));
    } else if (call.onAccepted(result)) {
      this.#complete(call, call instanceof MembersPage ? result : undefined);
    }
  }

  /** Fails the calls that were written to `session`, or the unsent ones if it is null. */
  failAll(session, error) {
    for (const call of [...this.#all.items]) if (call.session === session) this.#fail(call, error);
  }

  close() {
    this.#isClosed = true;
    this.#waiting.clear();
    for (const call of [...this.#all.items]) this.#fail(call, closedError());
  }

  #admit(call) {
    this.#active.set(call.id, call);
    this.#connection.send(call);
  }

  #complete(call, value) {
    this.#remove(call);
    call.resolve(value);
  }

  #fail(call, error) {
    this.#remove(call);
    call.reject(error);
  }

  #remove(call) {
    if (!this.#all.delete(call)) return;
    call.signal?.removeEventListener("abort", call.onAbort);
    call.session?.release();
    if (!this.#active.delete(call.id)) return void this.#waiting.delete(call);
    // V8 links the discarded tables of a long-lived Map, so their entries survive minor GCs.
    if (!this.#active.size) this.#active = new Map();
    if (!this.#waiting.size) return;
    const [next] = this.#waiting;
    this.#waiting.delete(next);
    this.#admit(next);
  }

  #timeoutError(call) {
    if (call instanceof Broadcast && call.responders < Infinity) {
      const missing = call.responders - call.received;
      const message = `no reply from ${missing} of ${call.responders} workers of "${call.queue}"`;
      return new QueenError("timeout", message, { missing });
    }
    if (call.session) return new QueenError("timeout", `no response from "${call.queue}"`);
    const delay = call.rejection ?? this.#connection.lastError?.message ?? "timed out";
    const reason = this.#waiting.has(call) ? "too many pending calls" : delay;
    return new QueenError("unavailable", `not executed: ${reason}`);
  }
}

/** Returns the value of a reply, or a `QueenError`. */
function decodeReply(reply, withHeaders) {
  try {
    if ((reply.error ?? null) !== null) return handlerError(reply);
    const payload = decodePayload(reply);
    return withHeaders ? { payload, headers: decodeHeaders(reply) } : payload;
  } catch (error) {
    return new QueenError("invalid_reply", error.message);
  }
}

function handlerError({ error, code, data }) {
  const message = typeof error === "string" ? error : JSON.stringify(error);
  const details = typeof code === "string" ? { handlerCode: code, data: checkReceived(data) } : {};
  return new QueenError("handler_error", message, details);
}
