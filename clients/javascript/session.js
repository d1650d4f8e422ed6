// One WebSocket to one broker. docs/reference/sessions.md specifies the protocol.

import { BrokerClock } from "./broker_clock.js";
import { QueenError, brokerError, tooLargeError } from "./errors.js";
import { CANCEL, CANCEL_REQUEST, EMPTY_BODY, FrameJoiner, FrameWriter, readFrames } from "./frames.js";
import { ID_MAX, IdMap } from "./id_map.js";
import { parseJson } from "./payloads.js";
import { platform } from "./platform.js";
import { fetchRefusal, handshakeError } from "./refusal.js";

const VERSION = 2;
const LIBRARY = { library: "queen-javascript", libraryVersion: "0.8.0" };
// A short batch lets the broker work on it while the client prepares the next.
const BATCH_FRAMES = 32;
// Calls stay in the outbox while the socket buffers more than this. There they can still be withdrawn.
const BUFFERED_BYTES_MAX = 1024 * 1024;
// A browser has no event for the progress of writing.
const BUFFER_POLL_MS = 1;

// Timeouts count ticks, because a blocked event loop then uses up only one, however long it takes.
const TICK_MS = 1000;
// Pings are also sent while input arrives, because those of the broker are behind that input.
const PING_INTERVAL_MS = 1500;
const SILENCE_TICKS = 7;
// A longer time without a tick means that the program has paused.
const PAUSE_MIN_MS = 3000;
// An unused session would keep Node.js from exiting.
const IDLE_TICKS = 15;

/** Exact, but measures only a text that may be too long: a UTF-16 unit takes up to 3 bytes. */
const fits = (text, maxBytes) => 3 * text.length <= maxBytes || new TextEncoder().encode(text).length <= maxBytes;

function connectError(host, error) {
  if (error.code !== "unsupported_version") return error;
  const problem = `${host} does not support version ${VERSION} of the session protocol`;
  const remedy = "use the same release of the broker and this library";
  return new QueenError("unsupported_version", `${problem}; ${remedy}`, { status: error.status });
}

/** A session is open once `connected` resolves, then perhaps retired, and finally closed. */
export class Session {
  /** Workers and subscribers, by id. A retired session stays open for them. */
  #members = new Map();
  /** @type {IdMap<any>} The calls and other operations whose outcome is awaited, by id. Likewise. */
  #pending = new IdMap();
  /** Whether the next session should be on another broker. */
  hasFailed = false;
  /** Whether the broker is not a member of its cluster. */
  isDetached = false;
  /** Whether the broker knows request frames. 0.8.0 does not, and is recognized by its lack of `clockMs`. */
  takesRequests = false;
  /** Whether it has failed to connect in time. */
  hasTimedOut = false;
  clock = new BrokerClock();
  /** Calls that have not been written. */
  #outbox = [];
  #dataFrames = new FrameWriter(() => this.#sendData());
  /** Whether the call that is being written must share a message with the next. */
  #isInRound = false;
  #lastId = 0;
  #owner;
  #proxy;
  #socket;
  #timer;
  #bufferTimer = null;
  #isConnected = false;
  #isFlushScheduled = false;
  #isRetired = false;
  #isClosed = false;
  #closed = Promise.withResolvers();
  #bytesRead;
  #silentTicks = 0;
  #connectTicks;
  #joiner = platform.isBrowser ? new FrameJoiner() : null;
  #pingedAt = performance.now();
  /** By the wall clock, because the monotonic one stops while the machine is suspended. */
  #runningAt = Date.now();
  /** The id of the ping that followed the last pause, until its result. */
  #probe = null;
  #idleTicks = 0;

  /** `owner` has `holdsProcess`, `onPing`, `onDrained`, `onSilent`, `onRetired` and `onClosed`. */
  constructor({ httpUrl, host, socketPath, proxy }, { token, tenant, name, tls }, timeoutMs, owner) {
    const url = `${httpUrl.replace("http", "ws")}/api/v1/ephemeral/session`;
    this.host = host;
    this.#owner = owner;
    this.#connectTicks = Math.ceil(timeoutMs / TICK_MS);
    this.#proxy = proxy;
    this.#socket = platform.openSocket(url, { tenant, tls, socketPath, proxy, timeoutMs });
    this.#socket.onMessage((data) => this.#receive(data));
    this.#socket.onerror = ({ message, error }) => {
      this.hasTimedOut ||= error?.code === "ETIMEDOUT";
      this.abort(message || error?.code || "connection failed");
    };
    this.#socket.onclose = ({ code, reason }) => this.abort(reason || `closed with code ${code}`);
    this.#timer = setInterval(() => this.#tick(), TICK_MS);
    this.closed = this.#closed.promise;
    const connect = { op: "connect", id: this.#nextId(), version: VERSION, token, tenant };
    Object.assign(connect, LIBRARY, { name });
    if (platform.isBrowser) connect.browser = true;
    // Only a failed handshake needs an explanation.
    let isRefusalHidden = platform.isBrowser;
    this.#socket.onopen = () => {
      isRefusalHidden = false;
      this.writeControl(connect);
    };
    this.connected = this.#resultOf(connect.id).then(
      ({ maxMessageBytes, clockMs, detached = false }) => {
        if (!maxMessageBytes) throw new QueenError("unavailable", `${this.host} is not a broker`);
        this.#isConnected = true;
        this.isDetached = detached;
        this.takesRequests = clockMs !== undefined;
        this.#dataFrames.maxMessageBytes = maxMessageBytes;
        if (!owner.holdsProcess) for (const handle of [this.#socket, this.#timer]) handle.unref?.();
      },
      async (error) => {
        const needsCause = isRefusalHidden && !this.hasTimedOut && !this.#isRetired;
        throw needsCause ? await fetchRefusal(url, timeoutMs, error) : connectError(this.host, error);
      },
    );
  }

  get isOpen() {
    return !this.#isClosed && this.#socket.readyState === this.#socket.OPEN;
  }

  get isConnected() {
    return this.isOpen && this.#isConnected;
  }

  get acceptsWork() {
    return this.isOpen && !this.#isRetired;
  }

  /** Sends a control frame after all earlier frames, and resolves to its result. */
  async execute(frame, id = this.#nextId()) {
    if (this.#isClosed) throw new QueenError("unavailable", `not connected to ${this.host}`);
    this.#flush();
    this.writeControl({ ...frame, id });
    return this.#resultOf(id);
  }

  #resultOf(id) {
    return new Promise((resolve, fail) => {
      const onResult = (result) => {
        this.forget(id);
        if (result.status < 400) resolve(result);
        else fail(brokerError(result));
      };
      this.#pending.set(id, { onResult, fail });
    });
  }

  /** Writes `call` with the next batch, unless it has ended by then. */
  submit(call) {
    this.#idleTicks = 0;
    if (this.#outbox.push(call) === BATCH_FRAMES && !call.isInRound) this.#flush();
    else this.#scheduleFlush();
  }

  /** Removes and returns the calls that have not been written. */
  takeUnsent() {
    return this.#outbox.splice(0);
  }

  /** Returns those whose outcome is awaited. */
  operations() {
    return [...this.#pending.values(this.#lastId)];
  }

  /** Returns the id of the new member. */
  addMember(member) {
    const id = this.#nextId();
    this.#members.set(id, member);
    return id;
  }

  removeMember(id) {
    this.#members.delete(id);
    if (this.#isRetired) this.#scheduleFlush();
  }

  /** Passes the further frames for `id`, or the end of the session, to `operation`. */
  expect(id, operation) {
    this.#pending.set(id, operation);
  }

  /** Ignores any further frames for a call or other operation. */
  forget(id) {
    this.#pending.delete(id);
    if (this.#isRetired) this.#scheduleFlush();
  }

  /** Throws a `QueenError` if the frame is too large, for which the broker would disconnect. */
  writeControl(frame) {
    const [text, { maxMessageBytes }] = [JSON.stringify(frame), this.#dataFrames];
    if (!fits(text, maxMessageBytes)) throw tooLargeError("message", maxMessageBytes);
    if (frame.op === "connect" || (frame.op === "ping" && frame.id)) this.clock.onRequest(frame.id);
    this.#send(text);
  }

  /** Like `writeControl`, but data frames that are ready together share a message. */
  writeData(type, id, member, value, name, body, options) {
    this.#dataFrames.write(type, id, member, value, name, body, options);
    // Cancels stay together, or calls that wait on the broker would take the slots of the first.
    const staysOpen = this.#isInRound || type === CANCEL || type === CANCEL_REQUEST;
    if (this.#dataFrames.count >= BATCH_FRAMES && !staysOpen) this.#sendData();
    else this.#scheduleFlush();
  }

  /** Adds an empty frame to the next message, or sends it with the next ping. */
  deferData(type, id) {
    this.#dataFrames.write(type, id, 0, 0, "", EMPTY_BODY);
  }

  /** Closes the session once its calls and handlers have ended. */
  retire() {
    if (this.#isRetired) return;
    this.#isRetired = true;
    this.#owner.onRetired(this);
    if (this.#isConnected) this.#scheduleFlush();
    else this.abort("cancelled");
  }

  #nextId() {
    do this.#lastId = (this.#lastId % ID_MAX) + 1;
    while (this.#pending.get(this.#lastId) || this.#members.has(this.#lastId));
    return this.#lastId;
  }

  #scheduleFlush() {
    if (this.#isFlushScheduled) return;
    this.#isFlushScheduled = true;
    platform.defer(this.#scheduledFlush);
  }

  #scheduledFlush = () => {
    this.#flush();
    this.#isFlushScheduled = false;
    if (this.#outbox.length && this.isOpen && !this.#probe && !this.#bufferTimer) this.#scheduleFlush();
    if (this.#isRetired && !this.#isInUse() && this.isOpen) this.#socket.close(1000);
  };

  #isInUse() {
    return this.#pending.size > 0 || this.#members.size > 0;
  }

  #flush() {
    if (!this.isOpen) return;
    if (this.#outbox.length) this.#probeAfterPause();
    if (this.#outbox.length && !this.#probe && !this.#bufferTimer) this.#writeCalls();
    this.#sendData();
  }

  #writeCalls() {
    const now = performance.now();
    const rejected = [];
    let count = 0;
    for (; count < this.#outbox.length && this.#socket.bufferedAmount <= BUFFERED_BYTES_MAX; count++) {
      if (this.#outbox[count].isWanted(now)) this.#writeCall(this.#outbox[count], now, rejected);
    }
    this.#isInRound = false;
    this.#outbox.splice(0, count);
    // A failure can submit other calls, so it must not happen in that loop.
    for (const { call, error } of rejected) call.fail(error);
    if (!this.#outbox.length || this.#bufferTimer || this.#socket.bufferedAmount <= BUFFERED_BYTES_MAX) return;
    this.#bufferTimer = setTimeout(() => {
      this.#bufferTimer = null;
      this.#scheduleFlush();
    }, BUFFER_POLL_MS);
  }

  #writeCall(call, now, rejected) {
    call.id = this.#nextId();
    this.#isInRound = call.isInRound === true;
    try {
      call.write(this, now);
    } catch (error) {
      return rejected.push({ call, error });
    }
    call.session = this;
    this.#pending.set(call.id, call);
  }

  #sendData() {
    if (this.#dataFrames.count) this.#dataFrames.send(this.#send);
  }

  #send = (message) => {
    if (this.isOpen) this.#socket.send(message);
    return !this.#socket.bufferedAmount;
  };

  #receive(data) {
    if (this.#isClosed) return;
    this.#silentTicks = 0;
    try {
      if (typeof data === "string") for (const frame of parseJson(data)) this.#onControl(frame);
      else this.#receiveData(data);
    } catch (error) {
      this.abort(`malformed message: ${error.message}`);
    }
  }

  #receiveData(message) {
    if (!this.#joiner) return readFrames(message, this.#onData);
    const frames = this.#joiner.add(message);
    if (frames) readFrames(frames, this.#onData);
    // The timers of a hidden page may run only once a minute.
    this.#pingIfDue();
  }

  #onData = (frame) => {
    const { member, id } = frame;
    (member ? this.#members.get(member) : this.#pending.get(id))?.onData(frame);
  };

  #onControl(frame) {
    switch (frame.op) {
      case "result":
        if (frame.clockMs !== undefined) this.clock.onResult(frame.id, frame.clockMs);
        return this.#pending.get(frame.id)?.onResult(frame);
      case "ended":
        return this.#members.get(frame.member)?.onEnded(brokerError(frame));
      case "ping":
        this.#owner.onPing();
        return this.writeControl({ op: "ping" });
      case "drained":
        return this.#owner.onDrained(this);
      case "reconnect":
        this.hasFailed = true;
        return this.retire();
    }
  }

  #tick() {
    if (!this.#isConnected) {
      this.#runningAt = Date.now();
      this.hasTimedOut = --this.#connectTicks <= 0;
      if (this.hasTimedOut) this.abort("timed out");
      return;
    }
    const { bytesRead } = this.#socket;
    if (bytesRead !== this.#bytesRead) this.#silentTicks = 0;
    this.#bytesRead = bytesRead;
    if (++this.#silentTicks >= SILENCE_TICKS) this.#owner.onSilent(this);
    if (this.#isClosed) return;
    if (this.#isInUse()) this.#idleTicks = 0;
    else if (++this.#idleTicks === IDLE_TICKS) this.retire();
    this.#outbox = this.#outbox.filter((call) => call.isWanted(performance.now()));
    this.#probeAfterPause();
    this.#runningAt = Date.now();
    this.#pingIfDue();
  }

  #pingIfDue() {
    const now = performance.now();
    if (now - this.#pingedAt < PING_INTERVAL_MS) return;
    this.#pingedAt = now;
    this.#owner.onPing();
    this.#sendData();
    this.writeControl({ op: "ping", id: this.#nextId() });
  }

  /**
   * Holds back calls until the session is known to have outlasted a pause. If the broker has closed
   * it, they would have an unknown outcome, instead of going to the next session.
   */
  #probeAfterPause() {
    if (Date.now() - this.#runningAt < PAUSE_MIN_MS) return;
    this.#runningAt = Date.now();
    const id = (this.#probe = this.#nextId());
    const onResult = () => {
      this.forget(id);
      if (id === this.#probe) this.#probe = null;
      this.#scheduleFlush();
    };
    this.#pending.set(id, { onResult, fail() {} });
    this.writeControl({ op: "ping", id });
  }

  abort(reason) {
    if (this.#isClosed) return;
    this.#isClosed = this.hasFailed = true;
    clearInterval(this.#timer);
    if (this.#socket.terminate) this.#socket.terminate();
    else this.#socket.close();
    const error = this.#closeError(reason);
    this.#owner.onClosed(this, error);
    for (const operation of this.#pending.values(this.#lastId)) operation.fail(error);
    for (const member of this.#members.values()) member.onLost(error);
    this.#closed.resolve();
  }

  #closeError(reason) {
    const { host } = this;
    const { rejection } = this.#socket;
    if (this.#isConnected) return new QueenError("outcome_unknown", `lost ${host}: ${reason}`);
    if (rejection?.code) return handshakeError(rejection);
    const route = this.#proxy ? `, through the proxy ${this.#proxy.host}` : "";
    const message = `cannot connect to ${host}: ${rejection?.error ?? reason}${route}`;
    return new QueenError("unavailable", message, rejection && { isUpgradeRefused: true });
  }
}
