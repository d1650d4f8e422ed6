// One WebSocket to one broker. docs/sessions.md specifies the protocol.

import { QueenError, brokerError } from "./errors.js";
import { parseJson } from "./payloads.js";
import { platform } from "./platform.js";
import { clampMs } from "./timers.js";

// The broker rounds expiry times down to 100 ms.
export const TTL_MARGIN_MS = 100;
// A short batch lets the broker work on it while the client prepares the next.
const BATCH_MAX_FRAMES = 33;
// In UTF-16 units. A longer frame is a message of its own.
const MESSAGE_MAX_LENGTH = 1024 * 1024;
const LARGE_MESSAGE_LENGTH = 64 * 1024;

// Holds at least a batch of quiet replies, and typically a few thousand.
const REPLY_LOG_BYTES = 1024 * 1024;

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

/** Returns the id of a frame, unique among all sessions. Calls have string ids instead. */
export const nextId = () => ++lastId;

/** Frames are concatenated strings, so that a payload is serialized only once. */
export function pushFrame(fields, queue, timeLeftMs, json) {
  const ttlMs = clampMs(timeLeftMs) + TTL_MARGIN_MS;
  const name = JSON.stringify(queue);
  return `{"op":"push",${fields},"queue":${name},"ttlMs":${ttlMs},"payload":${json}}`;
}

/** Exact, but measures only a text that may be too long: a UTF-16 unit takes up to 3 bytes. */
const fits = (text, maxBytes) =>
  3 * text.length <= maxBytes || new TextEncoder().encode(text).length <= maxBytes;

/**
 * The latest quiet replies, in case the broker rejects one. They are kept in two alternating
 * buffers, because objects or strings that live this long make the GC several times slower.
 */
class ReplyLog {
  #pages = [0, 1].map(() => ({ bytes: new Uint8Array(REPLY_LOG_BYTES), batches: [] }));
  #encoder = new TextEncoder();

  /** `lines` has a frame on each line, and `lastId` is not less than their ids. */
  add(lines, lastId, sentAt) {
    const [{ bytes, batches }] = this.#pages;
    const start = batches.at(-1)?.end ?? 0;
    const { read, written } = this.#encoder.encodeInto(lines, bytes.subarray(start));
    if (read === lines.length) return batches.push({ start, end: start + written, lastId, sentAt });
    this.#pages.reverse()[0].batches = [];
    this.add(lines, lastId, sentAt);
  }

  /** Returns the frame, with the `ttlMs` that it has left. */
  find(id) {
    for (const { bytes, batches } of [...this.#pages].reverse()) {
      const batch = batches.find(({ lastId }) => id <= lastId);
      if (!batch) continue;
      const lines = new TextDecoder().decode(bytes.subarray(batch.start, batch.end)).split("\n");
      const line = lines.find((line) => line.startsWith(`{"op":"push","id":${id},`));
      const frame = line && JSON.parse(line);
      return frame && { ...frame, ttlMs: frame.ttlMs - (performance.now() - batch.sentAt) };
    }
  }
}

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
  /** The frames whose result is awaited, by id. A retired session stays open for them too. */
  #operations = new Map();
  #outbox = [];
  #replyLog = null;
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

  /** `listener` has `onReply`, `onCallResult`, `onReplyRejected`, `onRetired` and `onClosed`. */
  constructor(url, { token, tenant, tls }, listener) {
    this.host = new URL(url).host;
    this.#listener = listener;
    this.#socket = platform.openSocket(url, tls);
    this.#socket.onopen = () => this.#flush();
    this.#socket.onmessage = ({ data }) => this.#receive(data);
    this.#socket.onerror = ({ message }) => this.abort(message || "connection failed");
    this.#socket.onclose = ({ code, reason }) => this.abort(reason || `closed with code ${code}`);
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
      const onResult = (result) =>
        result.status < 400 ? resolve(result) : reject(brokerError(result));
      this.expectResult({ id, onResult, reject });
      this.send({ id, encode: () => JSON.stringify({ ...frame, id }) });
    });
  }

  /** Resolves after the last message, which may even follow `reconnect`. */
  async unsubscribe(subscription) {
    // If this fails, the subscription has ended with the session.
    await this.execute({ op: "unsubscribe", subscription }).catch(() => {});
    this.consumers.delete(subscription);
  }

  send(frame) {
    if (this.#outbox.push(frame) >= BATCH_MAX_FRAMES) this.#flush();
    else this.#scheduleFlush();
  }

  /** Passes the result of `frame` to its `onResult`. */
  expectResult(frame) {
    this.#operations.set(frame.id, frame);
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
    else this.abort("cancelled");
  }

  #scheduleFlush() {
    if (this.#isFlushScheduled) return;
    this.#isFlushScheduled = true;
    platform.defer(this.#scheduledFlush);
  }

  #scheduledFlush = () => {
    this.#isFlushScheduled = false;
    this.#flush();
    const isUnused = !this.#users && !this.#operations.size;
    if (this.#isRetired && isUnused && this.isOpen) this.#socket.close(1000);
  };

  #flush() {
    if (!this.isOpen) return;
    const now = performance.now();
    const random = Math.random();
    const batch = { session: this, replyTo: this.#replyTo, now, random, quietReplies: "" };
    const maxLength = Math.min(MESSAGE_MAX_LENGTH, this.#maxMessageBytes / 3);
    let message = "";
    for (const frame of this.#outbox) {
      const text = frame.encode(batch);
      if (text === null) continue;
      if (!fits(text, this.#maxMessageBytes - "[]".length)) {
        this.#rejectOversized(frame);
      } else if (message && message.length + text.length + "[,]".length <= maxLength) {
        message += `,${text}`;
      } else {
        this.#write(message);
        message = text;
      }
    }
    this.#outbox = [];
    this.#write(message);
    if (!batch.quietReplies) return;
    this.#replyLog ??= new ReplyLog();
    this.#replyLog.add(batch.quietReplies, lastId, now);
  }

  #write(frames) {
    if (frames.length > LARGE_MESSAGE_LENGTH) this.#transitTicks = TRANSIT_TICKS;
    if (frames) this.#socket.send(`[${frames}]`);
  }

  /** The broker would close the session, which would fail the other calls too. */
  #rejectOversized({ id }) {
    const error = `the message exceeds the broker's limit of ${this.#maxMessageBytes} bytes`;
    queueMicrotask(() => this.#onResult({ id, status: 413, code: "body_too_large", error }));
  }

  #receive(text) {
    if (this.#isClosed) return;
    this.#silentTicks = 0;
    try {
      for (const frame of parseJson(text)) this.#dispatch(frame);
    } catch (error) {
      this.abort(`malformed message: ${error.message}`);
    }
  }

  #dispatch(frame) {
    const { op, subscription } = frame;
    switch (op) {
      case "reply":
        return this.#listener.onReply(frame.payload);
      case "messages":
        return this.consumers.get(subscription)?.onMessages(this, subscription, frame.messages);
      case "gap":
        return this.consumers.get(subscription)?.onGap(subscription);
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
    const { id, status } = result;
    if (typeof id === "string") return this.#listener.onCallResult(this, result);
    const frame = this.#operations.get(id);
    this.#operations.delete(id);
    if (frame) {
      frame.onResult(result, this);
    } else if (status >= 400) {
      this.#listener.onReplyRejected(this, result, this.#replyLog?.find(id));
    }
    if (this.#isRetired) this.#scheduleFlush();
  }

  #tick() {
    const { bytesRead, readyState, CONNECTING } = this.#socket;
    if (bytesRead !== this.#bytesRead) this.#silentTicks = 0;
    this.#bytesRead = bytesRead;
    this.#silentTicks++;
    this.#transitTicks--;
    let limit = this.#transitTicks >= 0 ? TRANSIT_TICKS : SILENCE_TICKS;
    if (readyState === CONNECTING) limit = HANDSHAKE_TICKS;
    if (this.#silentTicks >= limit) return this.abort("timed out");
    if (this.#silentTicks === PING_TICKS) this.execute({ op: "ping" }).catch(() => {});
    if (this.#users || this.consumers.size) this.#idleTicks = 0;
    else if (++this.#idleTicks === IDLE_TICKS) this.retire();
  }

  abort(reason) {
    if (this.#isClosed) return;
    this.#isClosed = this.hasFailed = true;
    clearInterval(this.#timer);
    if (this.#socket.terminate) this.#socket.terminate();
    else this.#socket.close();
    const error = this.#closeError(reason);
    const unsentPushes = this.#outbox.filter((frame) => "queue" in frame);
    this.#listener.onClosed(this, error, unsentPushes);
    for (const { reject } of this.#operations.values()) reject?.(error);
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
