// One WebSocket to one broker. docs/sessions.md specifies the protocol.

import { QueenError, brokerError } from "./errors.js";
import { fits } from "./messages.js";
import { platform } from "./platform.js";

// A short batch lets the broker work on it while the client prepares the next.
const FLUSH_FRAMES = 32;
const MESSAGE_MAX_FRAMES = 1000;
// In UTF-16 units. A longer frame is a message of its own.
const MESSAGE_MAX_LENGTH = 1024 * 1024;
const LARGE_MESSAGE_LENGTH = 64 * 1024;

// Timeouts count ticks, because a blocked event loop then uses up only one, however long it takes.
const TICK_MS = 1000;
const HANDSHAKE_TICKS = 2;
const PING_TICKS = 2;
const SILENCE_TICKS = 7;
// A ping may be behind a large message that is still in transit.
const TRANSIT_TICKS = 15;
// An unused session would keep Node.js from exiting.
const IDLE_TICKS = 15;

let lastId = 0;

/** Returns an id for an operation or a subscription, unique among all sessions. */
export const nextId = () => ++lastId;

/**
 * A session is open once `connected` resolves, then perhaps retired, and finally closed.
 *
 * It sends objects with an `encode(batch)` method, which returns a frame, or null to send nothing.
 * The method is called just before the frame is written. Pushes also have an `id` and a `queue`.
 */
export class Session {
  /** By subscription id. */
  consumers = new Map();
  /** Whether the next session should be on another broker. */
  hasFailed = false;
  /** Calls and handlers in progress, for which a retired session stays open. */
  #users = 0;
  #operations = new Map();
  #outbox = [];
  #credits = new Map();
  #listener;
  #socket;
  #timer;
  #replyTo;
  #maxMessageBytes = Infinity;
  #isFlushScheduled = false;
  #isRetired = false;
  #isClosed = false;
  #onClosed;
  #bytesRead;
  #silentTicks = 0;
  #transitTicks = 0;
  #idleTicks = 0;

  /** `listener` has `onReply`, `onPushResult`, `onRetired` and `onClosed`. */
  constructor(url, { token, tenant, tls }, listener) {
    this.host = new URL(url).host;
    this.#listener = listener;
    this.#socket = platform.openSocket(url, tls);
    this.#socket.onopen = () => this.#flush();
    this.#socket.onmessage = ({ data }) => this.#receive(data);
    this.#socket.onerror = ({ message }) => this.#abort(message || "connection failed");
    this.#socket.onclose = ({ code, reason }) => this.#abort(reason || `closed with code ${code}`);
    this.#timer = setInterval(() => this.#tick(), TICK_MS);
    this.closed = new Promise((resolve) => (this.#onClosed = resolve));
    this.connected = this.execute({ op: "connect", token, tenant }).then((result) => {
      if (!result.replyTo) throw new QueenError("unavailable", `${this.host} is not a broker`);
      this.#replyTo = JSON.stringify(result.replyTo);
      this.#maxMessageBytes = result.maxMessageBytes ?? Infinity;
    });
  }

  get isOpen() {
    return !this.#isClosed && this.#socket.readyState === this.#socket.OPEN;
  }

  get acceptsWork() {
    return this.isOpen && !this.#isRetired;
  }

  /** Sends a frame other than a push, and resolves to its result. */
  execute(frame, id = nextId()) {
    return new Promise((resolve, reject) => {
      if (this.#isClosed) throw new QueenError("unavailable", `not connected to ${this.host}`);
      this.#operations.set(id, { resolve, reject });
      this.send({ id, encode: () => JSON.stringify({ ...frame, id }) });
    });
  }

  /** Resolves after the last message, which may even follow `reconnect`. */
  async unsubscribe(subscription) {
    this.retain();
    // If this fails, the subscription has ended with the session.
    await this.execute({ op: "unsubscribe", subscription }).catch(() => {});
    this.consumers.delete(subscription);
    this.release();
  }

  send(frame) {
    if (this.#outbox.push(frame) >= FLUSH_FRAMES) this.#flush();
    else this.#scheduleFlush();
  }

  /** Adds credit, after the other frames of the next batch. */
  grant(subscription, credit) {
    this.#credits.set(subscription, credit + (this.#credits.get(subscription) ?? 0));
    this.#scheduleFlush();
  }

  retain() {
    this.#users++;
    this.#idleTicks = 0;
  }

  release() {
    this.#users--;
    if (this.#isRetired) this.#scheduleFlush();
  }

  /** Closes the session once its calls and handlers have ended. */
  retire() {
    if (this.#isRetired) return;
    this.#isRetired = true;
    this.#listener.onRetired(this);
    if (this.#replyTo) this.#scheduleFlush();
    else this.#abort("cancelled");
  }

  #scheduleFlush() {
    if (this.#isFlushScheduled) return;
    this.#isFlushScheduled = true;
    platform.defer(this.#scheduledFlush);
  }

  #scheduledFlush = () => {
    this.#isFlushScheduled = false;
    this.#flush();
    if (this.#isRetired && !this.#users && this.isOpen) this.#socket.close(1000);
  };

  #flush() {
    if (!this.isOpen) return;
    const now = performance.now();
    const batch = { session: this, replyTo: this.#replyTo, now, random: Math.random() };
    const frames = [];
    for (const frame of this.#outbox) {
      const text = frame.encode(batch);
      if (text === null) continue;
      if (fits(text, this.#maxMessageBytes - "[]".length)) frames.push(text);
      else this.#rejectOversized(frame);
    }
    this.#outbox = [];
    if (this.#credits.size) {
      for (const [subscription, credit] of this.#credits) {
        frames.push(`{"op":"credit","subscription":${subscription},"credit":${credit}}`);
      }
      this.#credits = new Map();
    }
    this.#write(frames);
  }

  #write(frames) {
    const maxLength = Math.min(MESSAGE_MAX_LENGTH, this.#maxMessageBytes / 3);
    for (let index = 0; index < frames.length; ) {
      const end = Math.min(frames.length, index + MESSAGE_MAX_FRAMES);
      let text = `[${frames[index++]}`;
      while (index < end && text.length + frames[index].length + 2 <= maxLength) {
        text += `,${frames[index++]}`;
      }
      if (text.length > LARGE_MESSAGE_LENGTH) this.#transitTicks = TRANSIT_TICKS;
      this.#socket.send(`${text}]`);
    }
  }

  /** The broker would close the session, which would fail the other calls too. */
  #rejectOversized({ id, queue: name }) {
    const error = `the message exceeds the broker's limit of ${this.#maxMessageBytes} bytes`;
    const queue = typeof name === "string" ? name : undefined;
    const result = { id, queue, status: 413, code: "body_too_large", error };
    queueMicrotask(() => this.#onResult(result));
  }

  #receive(text) {
    if (this.#isClosed) return;
    this.#silentTicks = 0;
    try {
      for (const frame of JSON.parse(text)) this.#dispatch(frame);
    } catch (error) {
      this.#abort(`malformed message: ${error.message}`);
    }
  }

  #dispatch(frame) {
    const { op, subscription } = frame;
    switch (op) {
      case "reply":
        return this.#listener.onReply(frame.payload);
      case "messages":
        return this.consumers.get(subscription)?.onMessages(this, subscription, frame.messages);
      case "result":
        return this.#onResult(frame);
      case "ended":
        return this.consumers.get(subscription)?.onEnded(this, subscription, brokerError(frame));
      case "reconnect":
        this.hasFailed = true;
        return this.retire();
    }
  }

  #onResult(result) {
    // The id of a reply is chosen by its caller, and may equal that of an operation.
    const operation = result.queue === undefined && this.#operations.get(result.id);
    if (!operation) return this.#listener.onPushResult(this, result);
    this.#operations.delete(result.id);
    if (result.status < 400) operation.resolve(result);
    else operation.reject(brokerError(result));
  }

  #tick() {
    const { bytesRead, readyState, CONNECTING } = this.#socket;
    if (bytesRead !== this.#bytesRead) this.#silentTicks = 0;
    this.#bytesRead = bytesRead;
    this.#silentTicks++;
    this.#transitTicks--;
    let limit = this.#transitTicks >= 0 ? TRANSIT_TICKS : SILENCE_TICKS;
    if (readyState === CONNECTING) limit = HANDSHAKE_TICKS;
    if (this.#silentTicks >= limit) return this.#abort("timed out");
    if (this.#silentTicks === PING_TICKS) this.execute({ op: "ping" }).catch(() => {});
    if (this.#users || this.consumers.size) this.#idleTicks = 0;
    else if (++this.#idleTicks === IDLE_TICKS) this.retire();
  }

  #abort(reason) {
    if (this.#isClosed) return;
    this.#isClosed = this.hasFailed = true;
    clearInterval(this.#timer);
    if (this.#socket.terminate) this.#socket.terminate();
    else this.#socket.close();
    const error = this.#closeError(reason);
    const unsentPushes = this.#outbox.filter((frame) => "queue" in frame);
    this.#listener.onClosed(this, error, unsentPushes);
    for (const { reject } of this.#operations.values()) reject(error);
    this.#onClosed();
  }

  #closeError(reason) {
    const { host } = this;
    const { rejection } = this.#socket;
    if (this.#replyTo) return new QueenError("outcome_unknown", `lost ${host}: ${reason}`);
    if (rejection?.code) return brokerError(rejection);
    const message = `cannot connect to ${host}: ${rejection?.error ?? reason}`;
    return new QueenError("unavailable", message);
  }
}
