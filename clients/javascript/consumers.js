// A consumer keeps one subscription on the connection's current session.

import { closedError, isRefusal } from "./errors.js";
import { checkReceived } from "./payloads.js";
import { randomId } from "./platform.js";
import { nextId } from "./session.js";
import { Backoff, within } from "./timers.js";

const SUBSCRIBER_BUFFER_MESSAGES = 512;

/** Subclasses define `freeSlots()`, `onMessage(message, session)` and `close(timeoutMs)`. */
export class Consumer {
  /** Settles `start`. Null once the first subscription exists. */
  starting = null;
  #session = null;
  #id = null;
  /** Given to the broker and not yet used. */
  #credit = 0;
  #isCreditQueued = false;
  #backoff = new Backoff();
  #retryTimer;
  #lastError = null;
  /** Resolves after the last message of the previous subscriptions. */
  #drained = Promise.resolve();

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

  /** Resolves after the last message. */
  stop() {
    this.starting?.reject(closedError());
    this.connection.consumers.delete(this);
    this.detach();
    return this.#drained;
  }

  attach(session) {
    const id = nextId();
    this.#id = id;
    this.#session = session;
    this.#credit = this.freeSlots();
    this.#isCreditQueued = false;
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
    if (this.starting && isRefusal(error)) return this.starting.reject(error);
    if (error.code !== this.#lastError?.code) this.connection.report(error);
    this.#lastError = error;
    this.#retryTimer = setTimeout(() => this.attach(session), this.#backoff.nextMs());
  }

  onMessages(session, id, messages) {
    for (const message of messages) {
      if (id === this.#id) this.#credit--;
      this.onMessage(message, session);
    }
  }

  /** Gives credit for the free slots, if at least `minimum` of them have none. */
  replenish(minimum = 1) {
    if (this.#isCreditQueued || !this.#session || this.freeSlots() - this.#credit < minimum) return;
    const id = this.#id;
    this.#isCreditQueued = true;
    this.#session.send({ encode: () => (id === this.#id ? this.#creditFrame() : null) });
  }

  /** Covers all slots that have become free by the time the batch is written. */
  #creditFrame() {
    const credit = this.freeSlots() - this.#credit;
    this.#isCreditQueued = false;
    if (credit <= 0) return null;
    this.#credit += credit;
    return `{"op":"credit","subscription":${this.#id},"credit":${credit}}`;
  }
}

export class Subscriber extends Consumer {
  #received = [];
  #readers = [];
  #closed = null;

  constructor(connection, queue) {
    super(connection, { queue, group: `subscriber.${randomId()}` });
  }

  freeSlots() {
    return Math.max(SUBSCRIBER_BUFFER_MESSAGES - this.#received.length, 0);
  }

  onMessage({ payload }) {
    try {
      this.#received.push(checkReceived(payload));
    } catch (error) {
      this.connection.report(error);
      return this.replenish();
    }
    if (this.#readers.length) this.#readers.shift()(this.#take());
  }

  async next() {
    if (this.#closed) return { done: true };
    if (this.#received.length) return this.#take();
    return new Promise((resolve) => this.#readers.push(resolve));
  }

  #take() {
    const value = this.#received.shift();
    // Credit for each message would cost a write for each message.
    this.replenish(SUBSCRIBER_BUFFER_MESSAGES / 2);
    return { value, done: false };
  }

  close(timeoutMs) {
    for (const resolve of this.#readers.splice(0)) resolve({ done: true });
    this.#closed ??= this.stop()
      .then(() => this.connection.deleteGroup(this.source.queue, this.source.group))
      .catch((error) => void (this.starting || this.connection.report(error)));
    return within(timeoutMs, this.#closed);
  }
}
