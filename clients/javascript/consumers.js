// Subscriptions, and the part of a service that stays registered as sessions come and go.
// A `Consumer` belongs to the application, and has a `SessionMember` on each session.

import { GapError, closedError, isRefusal } from "./errors.js";
import { CREDIT, EMPTY_BODY, GAP, MESSAGE, TTL } from "./frames.js";
import { fromJson, toJson } from "./payloads.js";
import { platform } from "./platform.js";
import { Backoff, within } from "./timers.js";

const SUBSCRIBER_BUFFER_MESSAGES = 512;
// Credit for each message would cost a write for each message.
const CREDIT_STEP = SUBSCRIBER_BUFFER_MESSAGES / 2;

/** Whether an item of a feed is a gap, or a message that has expired. */
const isMissing = (item) => item === GAP || (item?.expiresAt !== undefined && item.expiresAt < platform.now());

/** A worker or subscriber. Subclasses define `joinFrame()`, `onData(frame)` and `leaveOp`. */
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

  giveCredit(credit) {
    this.session.writeData(CREDIT, 0, this.id, credit, "", EMPTY_BODY);
  }

  onEnded(error) {
    this.consumer.onEnded(this, error);
  }

  onLost() {}
}

/** Subclasses define `createMember(session)` and `close(timeoutMs)`. */
export class Consumer {
  /** Settles `start`. Null once the first member is registered. */
  starting = null;
  /** The member on the connection's current session. */
  member = null;
  /** The session of the last member that has joined. */
  lastSession = null;
  onStopped = null;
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

  /** Precedes `close` if the application's signal is the cause. */
  abort(reason) {
    this.starting?.reject(reason);
  }

  /** Resolves after the last call or message. */
  stop() {
    this.onStopped?.();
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
    this.lastSession = member.session;
    if (member !== this.member) return;
    for (const other of this.#members) if (other !== member) this.dismiss(other);
  }

  onEnded(member, error) {
    this.dismiss(member);
    if (member !== this.member) return;
    this.member = null;
    if (this.starting && isRefusal(error)) return this.starting.reject(error);
    this.reportOnce(error);
    this.#retryTimer = setTimeout(() => this.attach(member.session), this.#backoff.nextMs());
  }

  reportOnce(error) {
    if (error.code !== this.#lastError?.code) this.connection.report(error);
    this.#lastError = error;
  }
}

class Subscriber extends SessionMember {
  leaveOp = "unsubscribe";
  /** Given to the broker and not yet used. */
  credit = this.consumer.freeSlots();

  joinFrame() {
    return { credit: this.credit };
  }

  replenish() {
    const credit = this.consumer.freeSlots() - this.credit;
    if (credit < CREDIT_STEP) return;
    this.credit += credit;
    this.giveCredit(credit);
  }

  onData(frame) {
    if (frame.type === MESSAGE) {
      this.credit--;
      const { flags, id, value } = frame;
      const expiresAt = flags & TTL ? id * 2 ** 32 + value + this.session.clock.offsetMs : undefined;
      this.consumer.receive(this, { text: frame.payloadText(), subject: frame.name(), expiresAt });
    } else if (frame.type === GAP) {
      this.consumer.receive(this, GAP);
    }
  }
}

/** Buffers the messages of successive subscribers. Subclasses define `read()`, for `next`. */
export class Feed extends Consumer {
  /** Messages, and `GAP` for each gap. */
  #received = [];
  /** The latest subscriber, and the latest that is known to have started. */
  #latest = null;
  #source = null;
  #lastRead = Promise.resolve();
  #wakeReader = null;
  hasEnded = false;

  createMember(session) {
    return (this.#latest = new Subscriber(this, session));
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
    this.#confirm(subscriber);
  }

  receive(subscriber, item) {
    // `onJoined` runs only after the other frames that have arrived with the result.
    if (this.#confirm(subscriber)) this.#add(item);
  }

  /**
   * Adds a gap between two subscribers. Returns false for one that has been replaced: the latest
   * can receive the same messages, and its gap covers the others.
   */
  #confirm(subscriber) {
    this.#source ??= subscriber;
    if (subscriber !== this.#latest) return false;
    if (this.#source !== subscriber) this.#add(GAP);
    this.#source = subscriber;
    return true;
  }

  #add(item) {
    if (this.hasEnded || (item === GAP && this.#received.at(-1) === GAP)) return;
    this.#received.push(item);
    this.#wake();
  }

  #wake() {
    this.#wakeReader?.();
    this.#wakeReader = null;
  }

  /** Reads take turns, so that none overtakes the handler of a gap. */
  next() {
    return (this.#lastRead = this.#lastRead.then(this.#read, this.#read));
  }

  #read = () => this.read();

  /** Returns the next message or gap, if one has been received. Expired messages become a gap. */
  take() {
    let item = this.#received.shift();
    if (isMissing(item)) {
      while (isMissing(this.#received[0])) this.#received.shift();
      item = GAP;
    }
    this.member?.replenish();
    return item;
  }

  /** Resolves when something has been received, or the feed has ended. */
  changed() {
    return new Promise((resolve) => (this.#wakeReader = resolve));
  }

  /** Ends the iteration at once, without the messages that have been received. */
  abort(reason) {
    super.abort(reason);
    this.#received.length = 0;
    this.hasEnded = true;
    this.#wake();
  }

  async close(timeoutMs) {
    await within(timeoutMs, this.stop());
    this.hasEnded = true;
    this.#wake();
  }
}

export class Subscription extends Feed {
  #gapHandler;
  #withSubject;

  constructor(connection, topic, { label, onGap, withSubject }) {
    super(connection, { op: "subscribe", queue: topic }, label);
    this.#gapHandler = onGap ?? (() => Promise.reject(new GapError(topic)));
    this.#withSubject = withSubject;
  }

  async read() {
    for (let item; (item = this.take()) || !this.hasEnded;) {
      const value = item && item !== GAP ? this.#decode(item) : undefined;
      if (value !== undefined) return { value, done: false };
      await (item ? this.#gapHandler.call(undefined) : this.changed());
    }
    return { done: true };
  }

  /** A message that cannot be decoded intact counts as a gap. */
  #decode({ text, subject }) {
    try {
      const payload = fromJson(text);
      return this.#withSubject ? { payload, subject: subject || undefined } : payload;
    } catch (error) {
      this.connection.report(error);
    }
  }
}
