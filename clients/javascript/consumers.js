// A consumer keeps one subscription on the connection's current session.

import { GapError, closedError, isRefusal } from "./errors.js";
import { checkReceived, toJson } from "./payloads.js";
import { randomId } from "./platform.js";
import { nextId } from "./session.js";
import { Backoff, within } from "./timers.js";

const SUBSCRIBER_BUFFER_MESSAGES = 512;
const GAP = Symbol("gap");

/** The name is kept across sessions, so that a new subscription replaces the previous group. */
export const subscriberOf = (queue) => ({ queue, subscriber: `subscriber.${randomId()}` });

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

  constructor(connection, source, label = null) {
    this.connection = connection;
    this.source = source;
    // A copy, because it is sent again with each subscription.
    if (label !== null) source.label = JSON.parse(toJson(label));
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
      () => this.onSubscribed(id),
      (error) => this.onEnded(session, id, error),
    );
  }

  detach() {
    clearTimeout(this.#retryTimer);
    const previous = this.#drained;
    if (this.#session) this.#drained = this.#session.unsubscribe(this.#id).then(() => previous);
    this.#session = this.#id = null;
  }

  onSubscribed() {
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

  onGap() {}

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
  /** Payloads and gaps. */
  #received = [];
  /** The latest subscription that is known to have started. Later ones have greater ids. */
  #currentId = 0;
  #lastRead = Promise.resolve();
  #wakeReader = null;
  #hasEnded = false;
  #gapHandler;

  constructor(connection, queue, { label, onGap }) {
    super(connection, subscriberOf(queue), label);
    this.#gapHandler = onGap ?? (() => Promise.reject(new GapError(queue)));
  }

  freeSlots() {
    return Math.max(SUBSCRIBER_BUFFER_MESSAGES - this.#received.length, 0);
  }

  onSubscribed(id) {
    super.onSubscribed();
    this.#switchTo(id);
  }

  onGap(id) {
    if (this.#switchTo(id)) this.#add(GAP);
  }

  onMessages(session, id, messages) {
    if (this.#switchTo(id)) super.onMessages(session, id, messages);
  }

  /**
   * Adds a gap between two subscriptions, and returns false if `id` has been replaced. Deliveries
   * call this too, because `onSubscribed` runs after the other frames of its WebSocket message.
   */
  #switchTo(id) {
    if (id < this.#currentId) return false;
    if (this.#currentId && id > this.#currentId) this.#add(GAP);
    this.#currentId = id;
    return true;
  }

  onMessage({ payload }) {
    try {
      this.#add(checkReceived(payload));
    } catch (error) {
      this.connection.report(error);
      this.#add(GAP);
      this.replenish();
    }
  }

  #add(item) {
    if (this.#hasEnded || (item === GAP && this.#received.at(-1) === GAP)) return;
    this.#received.push(item);
    this.#wake();
  }

  #wake() {
    this.#wakeReader?.();
    this.#wakeReader = null;
  }

  /** Reads take turns, so that none overtakes the handler of a gap. */
  next() {
    this.#lastRead = this.#lastRead.then(this.#read, this.#read);
    return this.#lastRead;
  }

  #read = async () => {
    while (this.#received.length || !this.#hasEnded) {
      if (!this.#received.length) {
        await new Promise((resolve) => (this.#wakeReader = resolve));
        continue;
      }
      const value = this.#received.shift();
      // Credit for each message would cost a write for each message.
      this.replenish(SUBSCRIBER_BUFFER_MESSAGES / 2);
      if (value !== GAP) return { value, done: false };
      await this.#gapHandler.call(undefined);
    }
    return { done: true };
  };

  async close(timeoutMs) {
    await within(timeoutMs, this.stop());
    this.#hasEnded = true;
    this.#wake();
  }
}
