// Services and subscribers. Each keeps one subscription on the connection's current session.

import { Backoff } from "./connection.js";
import { closedError } from "./errors.js";
import { Reply, randomId, toJson } from "./messages.js";
import { nextId } from "./session.js";

const CREDIT_MAX = 1_000_000;
const SUBSCRIBER_BUFFER_MESSAGES = 512;

/** Subclasses define `freeSlots()`, `onMessage(payload, session)` and `finish()`. */
class Consumer {
  /** Settles `start`. Null once the first subscription exists. */
  starting = null;
  isClosing = false;
  #session = null;
  #id = null;
  /** Given to the broker and not yet used. */
  #credit = 0;
  #backoff = new Backoff();
  #retryTimer;
  #lastError = null;
  /** Resolves after the last message of the previous subscriptions. */
  #drained = Promise.resolve();
  #closed;

  constructor(connection, source) {
    this.connection = connection;
    this.source = source;
  }

  start() {
    return new Promise((resolve, reject) => {
      this.starting = { resolve, reject };
      this.connection.add(this);
    });
  }

  attach(session) {
    const id = nextId();
    this.#id = id;
    this.#session = session;
    this.#credit = this.freeSlots();
    session.consumers.set(id, this);
    const frame = { op: "subscribe", ...this.source, autoAck: true, credit: this.#credit };
    session.execute(frame, id).then(
      () => this.#onSubscribed(),
      (error) => this.onEnded(session, id, error),
    );
  }

  detach() {
    clearTimeout(this.#retryTimer);
    const previous = this.#drained;
    if (this.#session) this.#drained = this.#session.unsubscribe(this.#id).then(() => previous);
    this.#session = this.#id = null;
  }

  #onSubscribed() {
    this.starting?.resolve();
    this.starting = this.#lastError = null;
  }

  onEnded(session, id, error) {
    session.consumers.delete(id);
    if (id !== this.#id) return;
    this.#session = this.#id = null;
    if (this.starting) return this.starting.reject(error);
    if (error.code !== this.#lastError?.code) this.connection.report(error);
    this.#lastError = error;
    this.#retryTimer = setTimeout(() => this.attach(session), this.#backoff.nextMs());
  }

  onMessages(session, id, messages) {
    for (const { payload } of messages) {
      if (id === this.#id) this.#credit--;
      this.onMessage(payload, session);
    }
  }

  /** Gives credit for the free slots, if at least `minimum` of them have none. */
  replenish(minimum = 1) {
    const credit = this.freeSlots() - this.#credit;
    if (credit < minimum || !this.#session) return;
    this.#credit += credit;
    this.#session.grant(this.#id, credit);
  }

  close() {
    this.isClosing = true;
    this.starting?.reject(closedError());
    this.connection.consumers.delete(this);
    this.detach();
    return (this.#closed ??= this.#drained.then(() => this.finish()));
  }
}

/** A handler can throw any value, including one that `String` rejects. */
function describe(error) {
  try {
    return String(error?.message || error);
  } catch {
    return "the handler failed";
  }
}

function isRequest(message) {
  const { id, replyTo, timeoutMs = 0 } = message ?? {};
  return id !== undefined && typeof replyTo === "string" && typeof timeoutMs === "number";
}

export class Service extends Consumer {
  #handler;
  #concurrency;
  #running = 0;
  #onIdle = null;

  constructor(connection, queue, handler, concurrency) {
    super(connection, { queue });
    this.#handler = handler;
    this.#concurrency = Math.min(concurrency, CREDIT_MAX);
  }

  freeSlots() {
    return Math.max(this.#concurrency - this.#running, 0);
  }

  onMessage(message, session) {
    if (isRequest(message)) return this.#handle(message, session);
    this.connection.report(new TypeError("skipped a message that is not a request"));
    this.replenish();
  }

  async #handle(request, session) {
    const reply = new Reply(request);
    const handler = this.#handler;
    this.#running++;
    session.retain();
    try {
      const result = handler(request.data ?? null);
      reply.json = toJson(typeof result?.then === "function" ? await result : result);
    } catch (error) {
      reply.error = describe(error);
    }
    this.#running--;
    // Sending the reply may flush the batch, which must include the credit.
    this.replenish();
    this.connection.send(reply, session);
    session.release();
    if (!this.#running) this.#onIdle?.();
  }

  async finish() {
    if (this.#running) await new Promise((resolve) => (this.#onIdle = resolve));
    if (!this.starting) await this.connection.flush();
  }
}

export class Subscriber extends Consumer {
  #received = [];
  #readers = [];

  constructor(connection, queue) {
    super(connection, { queue, group: `subscriber.${randomId()}` });
  }

  freeSlots() {
    return Math.max(SUBSCRIBER_BUFFER_MESSAGES - this.#received.length, 0);
  }

  onMessage(value) {
    if (this.#readers.length) this.#readers.shift()(this.#yield(value));
    else this.#received.push(value);
  }

  async next() {
    if (this.isClosing) return { done: true };
    if (this.#received.length) return this.#yield(this.#received.shift());
    return new Promise((resolve) => this.#readers.push(resolve));
  }

  #yield(value) {
    // Credit for each message would cost a write for each message.
    this.replenish(SUBSCRIBER_BUFFER_MESSAGES / 2);
    return { value, done: false };
  }

  close() {
    for (const resolve of this.#readers.splice(0)) resolve({ done: true });
    return super.close();
  }

  async finish() {
    try {
      await this.connection.deleteGroup(this.source.queue, this.source.group);
    } catch (error) {
      if (!this.starting) this.connection.report(error);
    }
  }
}
