// Runs a handler for each call, within one limit for all of a service's sessions.

import { HandlerScope } from "./calls.js";
import { Consumer, SessionMember } from "./consumers.js";
import { ApplicationError, QueenError, closedError, handlerError } from "./errors.js";
import { CALL, CANCEL, CREDIT, EMPTY_BODY, END, ERROR, FAILURE, REPLY } from "./frames.js";
import { decodeHeaders, decodePayload, encodeBody } from "./payloads.js";
import { platform, randomId } from "./platform.js";
import { PartSender, isStream } from "./streams.js";
import { IndexedSet, clampMs, waitWhile, within } from "./timers.js";

const SLOTS_MAX = 65_536;

let lastHandlerNumber = 0;

export function nameHandler({ runQueenHandler }) {
  Object.defineProperty(runQueenHandler, "name", { value: `runQueenHandler_${++lastHandlerNumber}` });
}

/**
 * Whether this runs in a handler of one of `consumers`, or in a function that such a handler awaits.
 * V8 includes awaiting functions in stack traces. `currentScope` would also match work that the
 * handler does not await, and is not available in browsers.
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
export function describe(error) {
  try {
    return String(error?.message || error);
  } catch {
    return "the handler failed";
  }
}

const errorBody = (message, data) => encodeBody({ error: String(message), data });

/** A request that cannot be decoded is the caller's error, and no failure of the worker. */
function decodeRequest(decode, frame) {
  try {
    return decode(frame);
  } catch (error) {
    throw new ApplicationError("invalid_payload", `cannot decode the request: ${error.message}`);
  }
}

/** A call that a worker has received. */
class Job {
  constructor(worker, frame) {
    this.worker = worker;
    this.frame = frame;
    this.deadline = Date.now() + frame.value;
    this.scope = new HandlerScope(frame.value);
    /** Not negative while the job has a slot. */
    this.index = -1;
    this.isCancelled = false;
    this.replyHeaders = this.controller = this.abandonTimer = this.sender = null;
  }
}

class RequestContext {
  #job;

  constructor(job) {
    this.deadline = job.deadline;
    this.subject = job.frame.name() || undefined;
    this.headers = job.scope.headers = decodeRequest(decodeHeaders, job.frame);
    this.#job = job;
  }

  get replyHeaders() {
    return (this.#job.replyHeaders ??= {});
  }

  /** Created on demand, because that takes longer than the rest of a call. */
  get signal() {
    return (this.#job.controller ??= new AbortController()).signal;
  }
}

class Worker extends SessionMember {
  leaveOp = "unserve";
  /** Those that have no outcome yet, by id. */
  #jobs = new Map();
  /** The jobs of earlier workers. */
  #inherited = new Set(this.consumer.jobs());

  joinFrame() {
    const resumed = this.consumer.lastSession?.isOpen === false || undefined;
    return { busy: Math.min(this.#inherited.size, SLOTS_MAX), resumed };
  }

  onData(frame) {
    if (frame.type === CALL) {
      const job = new Job(this, frame);
      this.#jobs.set(frame.id, job);
      this.consumer.add(job);
    } else if (frame.type === CANCEL && this.#jobs.has(frame.id)) {
      const reason = new QueenError("cancelled", "the caller has cancelled, left or timed out");
      this.consumer.cancel(this.#jobs.get(frame.id), reason);
    } else if (frame.type === CREDIT) {
      this.#jobs.get(frame.id)?.sender?.addCredit(frame.value);
    }
  }

  onLost({ message }) {
    const reason = new QueenError("cancelled", message);
    for (const job of this.#jobs.values()) this.consumer.cancel(job, reason);
  }

  sendOutcome(id, type, name, body) {
    try {
      this.session.writeData(type, id, this.id, 0, name, body);
    } catch (error) {
      this.consumer.connection.report(error);
      const message = `reply rejected: ${error.code}: ${error.message}`;
      return this.sendOutcome(id, ERROR, "", errorBody(message));
    }
    this.#jobs.delete(id);
    if (this.hasLeft) this.release();
  }

  onJobEnded(job) {
    if (this.#inherited.delete(job)) this.giveCredit(1);
  }

  release() {
    if (!this.#jobs.size) super.release();
  }
}

export class Service extends Consumer {
  #running = new IndexedSet();
  /** While the service has two workers, jobs can outnumber the slots. */
  #waiting = new Set();
  #isClosed = false;
  #handler;
  #abandonAfterMs;

  constructor(connection, service, handler, { concurrency, broadcast, label, abandonAfterMs }) {
    const slots = Math.min(concurrency, SLOTS_MAX);
    const secret = broadcast ? randomId() : undefined;
    super(connection, { op: "serve", queue: service, slots, instance: randomId(), broadcast: secret }, label);
    this.#handler = handler;
    this.#abandonAfterMs = clampMs(abandonAfterMs ?? 60_000);
    nameHandler(this);
  }

  createMember(session) {
    return new Worker(this, session);
  }

  jobs() {
    return [...this.#waiting, ...this.#running.items];
  }

  add(job) {
    if (this.#isClosed) this.#finish(job);
    else if (this.#hasFreeSlot() && !this.#waiting.size) this.#run(job);
    else this.#waiting.add(job);
  }

  #run(job) {
    platform.isolate(() => this.runQueenHandler(job), job.scope);
  }

  /** `isInHandlerOf` looks for this name, which minifiers keep because it is public. */
  runQueenHandler = async (job) => {
    this.#running.add(job);
    const handler = this.#handler;
    try {
      let result = handler(decodeRequest(decodePayload, job.frame), new RequestContext(job));
      if (typeof result?.then === "function") result = await result;
      if (result instanceof ApplicationError) throw result;
      if (isStream(result)) {
        await (job.sender = new PartSender(job)).run(result);
        if (!job.isCancelled) return this.#finish(job, END);
      } else if (!job.isCancelled) {
        return this.#finish(job, REPLY, "", encodeBody(result, job.replyHeaders));
      }
    } catch (error) {
      // A handler that was cancelled usually throws its signal's reason.
      if (!job.isCancelled) return this.#onFailure(job, error);
    } finally {
      job.scope.hasEnded = true;
    }
    clearTimeout(job.abandonTimer);
    if (job.index >= 0) this.#finish(job);
  };

  cancel(job, reason) {
    if (this.#waiting.delete(job)) return this.#finish(job);
    if (job.isCancelled) return;
    job.isCancelled = true;
    job.abandonTimer = setTimeout(() => this.#abandon(job), this.#abandonAfterMs);
    job.abandonTimer.unref?.();
    job.sender?.addCredit(0);
    job.scope.cancel(reason);
    platform.isolate(() => (job.controller ??= new AbortController()).abort(reason));
  }

  async close(timeoutMs) {
    const idle = this.stop().then(() => waitWhile(() => this.jobs().length));
    await within(timeoutMs, idle);
    this.#isClosed = true;
    const unfinished = this.jobs().filter((job) => !job.isCancelled).length;
    if (unfinished) {
      const text = `close timed out; cancelled calls and streams: ${unfinished}; raise the timeoutMs of run or close`;
      this.connection.report(new QueenError("closed", `"${this.fields.queue}": ${text}`));
    }
    for (const job of this.jobs()) this.cancel(job, closedError());
    for (const job of this.jobs()) this.#finish(job);
    await this.connection.flush();
  }

  /** Resolves after the last call, once every remaining handler is cancelled. */
  waitForActiveHandlers() {
    return this.stop().then(() => waitWhile(() => this.jobs().some((job) => !job.isCancelled)));
  }

  #hasFreeSlot() {
    return this.#running.items.length < this.fields.slots;
  }

  #onFailure(job, cause) {
    try {
      if (cause instanceof ApplicationError) {
        return this.#finish(job, ERROR, String(cause.code), errorBody(cause.message, cause.data));
      }
    } catch (error) {
      cause = error;
    }
    const message = describe(cause);
    // A request with the inherited deadline can time out just before the handler is cancelled.
    const hasTimedOut = Date.now() >= job.deadline && cause instanceof QueenError;
    if (!hasTimedOut) this.connection.report(handlerError(this.fields.queue, message, cause));
    this.#finish(job, ERROR, "", errorBody(message));
  }

  #abandon(job) {
    const problem = `is still running ${this.#abandonAfterMs} ms after its cancellation`;
    const text = `abandoned a handler of "${this.fields.queue}" that ${problem}`;
    this.connection.report(new QueenError("handler_error", text));
    if (job.index >= 0) this.#finish(job);
  }

  /** Sends the outcome of the job, and frees its slot. */
  #finish(job, type = FAILURE, name = "", body = EMPTY_BODY) {
    this.#running.delete(job);
    job.worker.sendOutcome(job.frame.id, type, name, body);
    if (job.worker !== this.member) this.member?.onJobEnded(job);
    if (this.#waiting.size) platform.defer(() => this.#startWaiting());
  }

  #startWaiting() {
    for (const job of this.#waiting) {
      if (!this.#hasFreeSlot()) break;
      this.#waiting.delete(job);
      this.#run(job);
    }
  }
}
