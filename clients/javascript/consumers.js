// Subscriptions, and the part of a service that stays registered as sessions come and go.
// A `Consumer` belongs to the application, and has a `SessionMember` on each session.

import { GapError, brokerError, closedError, isRefusal } from "./errors.js";
import { checkReceived, toJson } from "./payloads.js";
import { randomId } from "./platform.js";
import { Backoff, within } from "./timers.js";

const SUBSCRIBER_BUFFER_MESSAGES = 512;
// Credit for each message would cost a write for each message.
const CREDIT_STEP = SUBSCRIBER_BUFFER_MESSAGES / 2;
const GAP = Symbol("gap");

let lastSubscriberNumber = 0;

/** A worker or subscriber. Subclasses define `joinFrame()` and `leaveOp`. */
export class SessionMember {
  hasLeft = false;

  constructor(consumer, session) {
    this.consumer = consumer;
    this.session = session;
    this.id = session.addMember(this);
  }

  join() {
    return this.session.execute({ ...this.joinFrame(), ...this.consumer.fields }, this.id);
  }

  /** Resolves after the last call or message. */
  async leave() {
    // If this fails, the member has ended with the session.
    await this.session.execute({ op: this.leaveOp, member: this.id }).catch(() => {});
    this.hasLeft = true;
    this.release();
  }

  release() {
    this.session.removeMember(this.id);
  }

  onControl(frame) {
    if (frame.op === "ended") this.consumer.onEnded(this, brokerError(frame));
  }

  onLost() {}
}

/** Subclasses define `createMember(session)` and `close(timeoutMs)`. */
export class Consumer {
  /** Settles `start`. Null once the first member is registered. */
  starting = null;
  /** The member on the connection's current session. */
  member = null;
  /** Includes those that stay on a stopping broker until another has joined. */
  #members = new Set();
  #backoff = new Backoff();
  #retryTimer;
  #lastError = null;
  /** Resolves after the last call or message for the members that have been told to leave. */
  #drained = Promise.resolve();

  constructor(connection, fields, label = null) {
    this.connection = connection;
    this.fields = fields;
    // A copy, because it is sent again for each member.
    if (label !== null) fields.label = JSON.parse(toJson(label));
  }

  start() {
    return new Promise((resolve, reject) => {
      this.starting = { resolve, reject };
      this.connection.add(this);
    });
  }

  /** Resolves after the last call or message. */
  stop() {
    this.starting?.reject(closedError());
    this.connection.consumers.delete(this);
    this.detach();
    for (const member of this.#members) this.dismiss(member);
    return this.#drained;
  }

  attach(session) {
    const member = (this.member = this.createMember(session));
    this.#members.add(member);
    member.join().then(
      () => this.onJoined(member),
      (error) => this.onEnded(member, error),
    );
  }

  detach() {
    clearTimeout(this.#retryTimer);
    this.member = null;
  }

  dismiss(member) {
    const previous = this.#drained;
    if (this.#members.delete(member)) this.#drained = member.leave().then(() => previous);
  }

  onJoined(member) {
    this.starting?.resolve();
    this.starting = this.#lastError = null;
    if (member !== this.member) return;
    for (const other of this.#members) if (other !== member) this.dismiss(other);
  }

  onEnded(member, error) {
    this.dismiss(member);
    if (member !== this.member) return;
    this.member = null;
    if (this.starting && isRefusal(error)) return this.starting.reject(error);
    if (error.code !== this.#lastError?.code) this.connection.report(error);
    this.#lastError = error;
    this.#retryTimer = setTimeout(() => this.attach(member.session), this.#backoff.nextMs());
  }
}

class Subscriber extends SessionMember {
  leaveOp = "unsubscribe";
  /** Given to the broker and not yet used. */
  credit = this.consumer.freeSlots();
  /** Later subscribers have greater numbers. */
  number = ++lastSubscriberNumber;

  joinFrame() {
    return { op: "subscribe", credit: this.credit };
  }

  replenish() {
    const credit = this.consumer.freeSlots() - this.credit;
    if (credit < CREDIT_STEP) return;
    this.credit += credit;
    this.session.writeControl(JSON.stringify({ op: "credit", member: this.id, credit }));
  }

  onControl(frame) {
    if (frame.op === "messages") {
      this.credit -= frame.messages.length;
      this.consumer.onMessages(this, frame.messages);
    } else if (frame.op === "gap") {
      this.consumer.onGap(this);
    } else {
      super.onControl(frame);
    }
  }
}

export class Subscription extends Consumer {
  /** Payloads and gaps. */
  #received = [];
  /** The latest subscriber that is known to have started. */
  #sourceNumber = 0;
  #lastRead = Promise.resolve();
  #wakeReader = null;
  #hasEnded = false;
  #gapHandler;

  constructor(connection, queue, { label, onGap }) {
    // The name is kept across sessions, so that a new subscriber replaces the previous one.
    super(connection, { queue, subscriber: randomId() }, label);
    this.#gapHandler = onGap ?? (() => Promise.reject(new GapError(queue)));
  }

  createMember(session) {
    return new Subscriber(this, session);
  }

  freeSlots() {
    return Math.max(SUBSCRIBER_BUFFER_MESSAGES - this.#received.length, 0);
  }

  detach() {
    this.dismiss(this.member);
    super.detach();
  }

  onJoined(subscriber) {
    super.onJoined(subscriber);
    this.#switchTo(subscriber);
  }

  onGap(subscriber) {
    if (this.#switchTo(subscriber)) this.#add(GAP);
  }

  onMessages(subscriber, messages) {
    if (!this.#switchTo(subscriber)) return;
    for (const { payload } of messages) {
      try {
        this.#add(checkReceived(payload));
      } catch (error) {
        this.connection.report(error);
        this.#add(GAP);
        subscriber.replenish();
      }
    }
  }

  /**
   * Adds a gap between two subscribers, and returns false if `subscriber` has been replaced.
   * Deliveries call this too, because `onJoined` runs after the other frames of its message.
   */
  #switchTo(subscriber) {
    if (subscriber.number < this.#sourceNumber) return false;
    if (this.#sourceNumber && subscriber.number > this.#sourceNumber) this.#add(GAP);
    this.#sourceNumber = subscriber.number;
    return true;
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
      this.member?.replenish();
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
