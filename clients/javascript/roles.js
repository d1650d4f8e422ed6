// The four kinds of channel: publisher, requester, responder and subscriber.

import { randomUUID } from "node:crypto";
import { performance } from "node:perf_hooks";
import { BATCH_MESSAGES, Channel, closedError } from "./channel.js";
import { QueenError } from "./connection.js";

const DURATION_MAX_MS = 86_400_000;
const DEFAULT_REPLY_TTL_MS = 30_000;

const toJson = (value) => JSON.stringify(value) ?? "null";
const clamp = (durationMs) => Math.ceil(Math.min(Math.max(durationMs, 0), DURATION_MAX_MS));

/** A handler can throw any value, including one that `String` rejects. */
function describe(error) {
  try {
    return String(error?.message || error);
  } catch {
    return "the handler failed";
  }
}

class Caller extends Channel {
  calls = new Map();
  /** Calls beyond `maxPending`. */
  waiting = new Set();
  lastId = 0;

  constructor(brokers, maxPending, source, partitions) {
    super(brokers, source, partitions);
    this.maxPending = maxPending;
  }

  call(queue, data, { timeoutMs = 5000, signal }, ttlMs = timeoutMs) {
    return new Promise((resolve, reject) => {
      if (this.closing) throw closedError();
      signal?.throwIfAborted();
      ttlMs = clamp(ttlMs);
      const expiresAt = performance.now() + ttlMs;
      const id = ++this.lastId;
      const payload = this.encode(data, id, ttlMs);
      const call = { id, queue, payload, expiresAt, signal, resolve, reject };
      call.timer = setTimeout(() => this.expire(call), clamp(timeoutMs));
      signal?.addEventListener("abort", (call.abort = () => this.onFailed(call, signal.reason)));
      if (this.calls.size < this.maxPending) this.admit(call);
      else this.waiting.add(call);
    });
  }

  admit(call) {
    this.calls.set(call.id, call);
    this.send(call);
  }

  /** Frees the call's slot and returns the call. */
  settle(call) {
    call.settled = true;
    clearTimeout(call.timer);
    call.signal?.removeEventListener("abort", call.abort);
    this.outbox.delete(call);
    this.waiting.delete(call);
    if (!this.calls.delete(call.id)) return call;
    if (!this.calls.size) this.calls = new Map(); // See `takeBatch`.
    for (const next of this.waiting) {
      if (this.calls.size >= this.maxPending) break;
      this.waiting.delete(next);
      this.admit(next);
    }
    return call;
  }

  onFailed(call, error) {
    this.settle(call).reject(error);
  }

  expire(call) {
    const reason = this.waiting.has(call) ? "too many pending calls" : this.lastError?.message;
    const error =
      this.waiting.has(call) || this.outbox.has(call)
        ? new QueenError("unavailable", `not sent: ${reason ?? "timed out"}`)
        : new QueenError("timeout", `no response from "${call.queue}"`);
    this.onFailed(call, error);
  }

  close() {
    const calls = [...this.waiting, ...this.calls.values()];
    for (const call of calls) this.onFailed(call, closedError());
    return super.close();
  }
}

export class Publisher extends Caller {
  encode = toJson;
  demand = () => 0;

  onPushed(calls) {
    for (const call of calls) this.settle(call).resolve();
  }
}

export class Requester extends Caller {
  constructor(brokers, maxPending, partitions) {
    const inbox = `_inbox.${randomUUID()}`;
    super(brokers, maxPending, { queue: inbox }, partitions);
    this.inbox = inbox;
  }

  encode(data, id, ttlMs) {
    return `{"id":${id},"replyTo":"${this.inbox}","timeoutMs":${ttlMs},"data":${toJson(data)}}`;
  }

  demand = () => (this.calls.size ? BATCH_MESSAGES : 0);

  onPopped(reply) {
    const call = this.calls.get(reply?.id);
    if (!call) return; // Late or malformed.
    const { data = null, error = null } = reply;
    if (error === null) return this.settle(call).resolve(data);
    const text = typeof error === "string" ? error : toJson(error);
    this.onFailed(call, new QueenError("handler_error", text));
  }

  onPollLost(error) {
    for (const call of this.calls.values()) if (!this.outbox.has(call)) this.onFailed(call, error);
  }
}

export class Responder extends Channel {
  constructor(brokers, queue, handler, concurrency) {
    super(brokers, { queue });
    Object.assign(this, { handler, concurrency });
  }

  demand = () => this.concurrency - this.handlers - this.outbox.size;

  onFailed(message, error) {
    this.brokers.onError(error);
    // A short error may be accepted where the reply was not, and spares the caller its timeout.
    const reply = JSON.parse(message.payload);
    if (error.code === "outcome_unknown" || "error" in reply) return;
    const text = `reply rejected: ${error.code}: ${error.message}`;
    this.send({ ...message, payload: toJson({ id: reply.id, error: text }) });
  }

  async onPopped(request) {
    const { id, replyTo, timeoutMs = DEFAULT_REPLY_TTL_MS, data = null } = request ?? {};
    if (id === undefined || typeof replyTo !== "string" || typeof timeoutMs !== "number") {
      return this.brokers.onError(new TypeError("skipped a message that is not a request"));
    }
    const expiresAt = performance.now() + clamp(timeoutMs);
    const { handler } = this;
    let result;
    this.handlers++;
    try {
      result = `"data":${toJson(await handler(data))}`;
    } catch (error) {
      result = `"error":${toJson(describe(error))}`;
    }
    this.handlers--;
    this.send({ queue: replyTo, payload: `{"id":${toJson(id)},${result}}`, expiresAt });
  }
}

export class Subscriber extends Channel {
  received = [];
  readers = [];

  constructor(brokers, queue) {
    const group = `subscriber.${randomUUID()}`;
    super(brokers, { queue, group });
    this.groupPath = `queues/${encodeURIComponent(queue)}/groups/${group}`;
  }

  demand = () => (this.received.length ? 0 : BATCH_MESSAGES);

  onPopped(value) {
    if (this.readers.length) this.readers.shift()({ value, done: false });
    else this.received.push(value);
  }

  async next() {
    if (this.closing) return { done: true };
    if (!this.received.length) return new Promise((resolve) => this.readers.push(resolve));
    this.wake();
    return { value: this.received.shift(), done: false };
  }

  async close() {
    for (const resolve of this.readers.splice(0)) resolve({ done: true });
    await super.close();
    try {
      const connection = await this.brokers.connect();
      await connection.request("DELETE", this.groupPath).finally(() => connection.close());
    } catch (error) {
      if (error.status !== 404 && !this.starting) this.brokers.onError(error);
    }
  }
}
