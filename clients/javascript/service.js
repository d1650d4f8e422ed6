// Runs a handler for each request, within the caller's deadline, and sends its reply.

import { Consumer, subscriberOf } from "./consumers.js";
import { ApplicationError, QueenError, brokerError, closedError, isTransient } from "./errors.js";
import { decodeHeaders, decodePayload, encodeBody, toJson } from "./payloads.js";
import { TTL_MARGIN_MS, nextId, pushFrame } from "./session.js";
import { Deadlines, clampMs, within } from "./timers.js";

const CREDIT_MAX = 1_000_000;
const QUIET_REPLY_MAX_LENGTH = 4096;
const DEFAULT_TIMEOUT_MS = 30_000;

/**
 * Whether this runs in a handler of one of `consumers`, or in a function that such a handler awaits.
 * V8 includes awaiting functions in stack traces at no cost per request, whereas
 * `AsyncLocalStorage` slows down every promise.
 */
export function isInHandlerOf(consumers) {
  const limit = Error.stackTraceLimit;
  Reflect.set(Error, "stackTraceLimit", Infinity);
  const { stack } = new Error();
  Reflect.set(Error, "stackTraceLimit", limit);
  const [name, id] = /runQueenHandler(_\d+)?/.exec(stack) ?? [];
  // Other engines ignore the assigned name, so the handler may be that of any service.
  if (!id) return Boolean(name);
  return [...consumers].some((consumer) => consumer.runQueenHandler?.name === name);
}

/** A handler can throw any value, including one that `String` rejects. */
function describe(error) {
  try {
    return String(error?.message || error);
  } catch {
    return "the handler failed";
  }
}

function isRequest(payload) {
  const { id, replyTo, timeoutMs = 0 } = payload ?? {};
  const hasId = typeof id === "string" || Number.isSafeInteger(id);
  return hasId && typeof replyTo === "string" && typeof timeoutMs === "number";
}

const errorBody = (message) => `"error":${toJson(String(message))}`;

/** The reply to one request. It is created when the request arrives. */
class Reply {
  /** The id of the last frame that carried it. */
  id = 0;
  index = -1;
  body = "";
  headers = null;
  controller = null;
  backoff = null;
  #isReplaced = false;

  constructor(connection, session, { payload, ttlMs }) {
    const { id, replyTo, timeoutMs = ttlMs ?? DEFAULT_TIMEOUT_MS } = payload;
    const timeLeftMs = Math.min(timeoutMs, (ttlMs ?? Infinity) + TTL_MARGIN_MS);
    this.connection = connection;
    this.session = session;
    this.callId = id;
    this.queue = replyTo;
    this.deadline = performance.now() + clampMs(timeLeftMs);
  }

  isWanted(now) {
    return now < this.deadline;
  }

  encode(batch) {
    const { session, now } = batch;
    this.id = nextId();
    const envelope = `{"id":${JSON.stringify(this.callId)},${this.body}}`;
    const isShort = envelope.length + this.queue.length <= QUIET_REPLY_MAX_LENGTH;
    // A retired session must stay open for a rejection, and a second attempt needs this object.
    const isQuiet = isShort && session.acceptsWork && !this.backoff && !this.#isReplaced;
    const fields = `"id":${this.id},"quiet":${isQuiet}`;
    const frame = pushFrame(fields, this.queue, this.deadline - now, envelope);
    if (isQuiet) batch.quietReplies += `${frame}\n`;
    else session.expectResult(this);
    return frame;
  }

  onResult(result, session) {
    if (result.status < 400) return;
    const isWanted = this.isWanted(performance.now());
    if (isTransient(result) && isWanted) return this.connection.resubmit(this);
    const error = brokerError(result);
    this.connection.report(error);
    if (!isWanted || this.#isReplaced || error.code === "outcome_unknown") return;
    // A short error may be accepted where the reply was not, and spares the caller its timeout.
    this.#isReplaced = true;
    this.body = errorBody(`reply rejected: ${error.code}: ${error.message}`);
    this.connection.send(this, session);
  }
}

/** Restores a quiet reply from its `frame`, if the session still has that. */
export function onReplyRejected(connection, session, result, frame) {
  if (!frame) return connection.report(brokerError(result));
  const { id, ...fields } = frame.payload;
  const payload = { id, replyTo: frame.queue, timeoutMs: frame.ttlMs - TTL_MARGIN_MS };
  const reply = new Reply(connection, session, { payload });
  reply.body = JSON.stringify(fields).slice(1, -1);
  reply.onResult(result, session);
}

class RequestContext {
  #reply;

  constructor(request, reply) {
    this.headers = decodeHeaders(request);
    this.#reply = reply;
  }

  get replyHeaders() {
    return (this.#reply.headers ??= {});
  }

  get deadline() {
    return Date.now() + Math.round(this.#reply.deadline - performance.now());
  }

  /** Created on demand, because that takes longer than the rest of a call. */
  get signal() {
    return (this.#reply.controller ??= new AbortController()).signal;
  }
}

export class Service extends Consumer {
  /** The replies of the handlers that have a slot. */
  #running = new Deadlines((reply) => this.#expire(reply));
  #idleWaiters = [];
  #handler;
  #concurrency;
  #isBroadcast;

  constructor(connection, queue, handler, { concurrency, broadcast, label }) {
    super(connection, broadcast ? { ...subscriberOf(queue), responder: true } : { queue }, label);
    this.#isBroadcast = broadcast;
    this.#handler = handler;
    this.#concurrency = Math.min(concurrency ?? 64, CREDIT_MAX);
    Object.defineProperty(this.runQueenHandler, "name", { value: `runQueenHandler_${nextId()}` });
  }

  freeSlots() {
    return Math.max(this.#concurrency - this.#running.items.length, 0);
  }

  onMessage(message, session) {
    if (!isRequest(message.payload)) {
      this.connection.report(new TypeError("skipped a message that is not a request"));
      return this.replenish();
    }
    // The caller counts only the replies of broadcast workers.
    if (message.payload.broadcast === true && !this.#isBroadcast) return this.replenish();
    const reply = new Reply(this.connection, session, message);
    this.#running.add(reply);
    session.retain();
    this.runQueenHandler(message.payload, reply);
  }

  /** `isInHandlerOf` looks for this name, which minifiers keep because it is public. */
  runQueenHandler = async (request, reply) => {
    const context = new RequestContext(request, reply);
    const handler = this.#handler;
    try {
      let result = handler(decodePayload(request), context);
      if (typeof result?.then === "function") result = await result;
      if (result instanceof ApplicationError) throw result;
      this.#finish(reply, encodeBody(result, reply.headers));
    } catch (error) {
      // A handler that was cancelled has been reported, and usually throws its signal's reason.
      if (reply.index >= 0) this.#finish(reply, this.#onFailure(error));
    }
  };

  async close(timeoutMs) {
    const idle = this.stop().then(() => {
      if (this.#running.items.length) return new Promise((done) => this.#idleWaiters.push(done));
    });
    await within(timeoutMs, idle);
    for (const reply of [...this.#running.items]) {
      this.#cancel(reply, closedError(), errorBody("the service closed before the handler ended"));
    }
    await this.connection.flush();
  }

  /** Returns the body of the reply. */
  #onFailure(cause) {
    try {
      if (cause instanceof ApplicationError) {
        const { message, code, data } = cause;
        return `${errorBody(message)},"code":${toJson(code)},"data":${toJson(data)}`;
      }
    } catch (error) {
      cause = error;
    }
    const message = describe(cause);
    const text = `the handler of "${this.source.queue}" failed: ${message}`;
    this.connection.report(new QueenError("handler_error", text, { cause }));
    return errorBody(message);
  }

  /** The caller has timed out too, so it needs no reply. */
  #expire(reply) {
    const text = `the handler of "${this.source.queue}" did not end before the caller's deadline`;
    this.#cancel(reply, new QueenError("timeout", text), null);
  }

  #cancel(reply, reason, body) {
    this.#finish(reply, body);
    this.connection.report(reason);
    (reply.controller ??= new AbortController()).abort(reason);
  }

  #finish(reply, body) {
    if (!this.#running.delete(reply)) return;
    reply.body = body;
    if (body !== null) this.connection.send(reply, reply.session);
    this.replenish();
    reply.session.release();
    if (!this.#running.items.length) while (this.#idleWaiters.length) this.#idleWaiters.pop()();
  }
}
