// @ts-check
// Sends requests on a session of their own, so that a large one cannot delay calls.
// See "Requests" in docs/reference/sessions.md.

import { Connection } from "./connection.js";
import { QueenError, copyError } from "./errors.js";
import { CANCEL_REQUEST, EMPTY_BODY, NEEDS_RECEIPT, RECEIPT, REQUEST, RESPONSE } from "./frames.js";
import { PushOrder } from "./push_order.js";
import { Request, isOutage, isTransient } from "./request.js";
import { RequestLimit } from "./request_limit.js";
import { ResponseCache } from "./response_cache.js";
import { SlicedDecoding, needsSlices } from "./sliced_decoding.js";
import { clampMs } from "./timers.js";

// A burst would otherwise delay the requests of workers, and all of it would have an unknown outcome if the session ended.
const REQUESTS_MAX = 128;
// The broker keeps a response until its receipt, so that of a larger one does not wait for another frame.
const DEFERRED_RECEIPT_BYTES_MAX = 64 * 1024;
// Every broker may have the same outage, so a session on which other requests succeed is kept for this long.
const SESSION_TIME_MIN_MS = 5000;
// A stopping broker ends its waiting pops within this time. Others are then cancelled.
const POP_HANDOVER_MS = 500;
// The write of such a request may have been executed even in a drained session.
const WRITE_AND_POP_PATH = /^\/api\/v1\/(ephemeral\/)?(ack|push)\/next\b/;
const WEBSOCKET_REMEDY = "queues need WebSockets, so any proxy before the broker must forward them";

/** @typedef {import("./session.js").Session} Session */

let lastNumber = 0;
let last = { method: "", target: "", line: "" };

/**
 * Most requests have the line of the previous one, and a new string would have to be flattened.
 * @param {string} method
 * @param {string} target
 */
function requestLine(method, target) {
  if (target !== last.target || method !== last.method) last = { method, target, line: `${method} ${target}` };
  return last.line;
}

/** Returns the unanswered requests, in the order in which they were sent. @param {Session} session */
const requestsOf = (session) => session.operations().filter((operation) => operation instanceof SessionRequest);

/** Keeps the order of writes from one session to the next. */
export class RequestConnection extends Connection {
  limit = new RequestLimit(REQUESTS_MAX);
  pushOrder = new PushOrder(this);
  responses = new ResponseCache();
  /** @type {Set<unknown>} No request is sent until these writes of earlier sessions and renewals are answered. */
  #awaited = new Set();
  #openedAt = 0;
  #hasSucceeded = false;
  #inProgress;

  /**
   * @param {import("./brokers.js").Brokers} brokers
   * @param {import("./credentials.js").Credentials} credentials
   * @param {{ items: any[] }} inProgress All requests of the client.
   */
  constructor(brokers, credentials, inProgress) {
    super(brokers, credentials, { holdsProcess: false });
    this.#inProgress = inProgress;
  }

  get isReady() {
    return this.session !== null && !this.#awaited.size;
  }

  /**
   * Removes and returns the unsent requests that match.
   * @param {(request: SessionRequest) => boolean} matches
   */
  withdraw(matches) {
    /** @type {SessionRequest[]} */
    const unsent = [...(this.session?.takeUnsent() ?? []), ...this.backlog.splice(0)];
    for (const request of unsent) if (!matches(request)) this.submit(request);
    return unsent.filter(matches);
  }

  /** @param {unknown} operation */
  onAnswered(operation) {
    if (this.#awaited.size && this.#awaited.delete(operation)) this.submitBacklog();
  }

  /** @param {Session} session */
  onSuccess(session) {
    if (this.#hasSucceeded || session !== this.session) return;
    this.#hasSucceeded = true;
    this.backoff.reset();
  }

  /** Moves to the next broker, if there is one. @param {Session} session */
  onOutage(session) {
    if (session !== this.session || this.brokers.list.length === 1) return;
    if (this.#hasSucceeded && performance.now() - this.#openedAt < SESSION_TIME_MIN_MS) return;
    session.hasFailed = true;
    session.retire();
  }

  /** @param {Session} session */
  checkBroker({ host, takesRequests }) {
    if (takesRequests) return;
    const message = `${host} is too old for this library's queues, keys and timers; upgrade the broker`;
    throw new QueenError("unsupported_version", message, { status: 400 });
  }

  onOpened() {
    this.#openedAt = performance.now();
    this.#hasSucceeded = false;
  }

  /** @param {Session} session */
  onRetired(session) {
    this.backlog = session.takeUnsent().concat(this.backlog);
    // The next session starts with the current token, so it waits for no renewal.
    for (const operation of this.#awaited) if (operation instanceof Promise) this.#awaited.delete(operation);
    const requests = requestsOf(session);
    for (const request of requests) if (request.method !== "GET") this.#awaited.add(request);
    // After a change of the token, the next session may be refused.
    const pops = session.hasFailed ? requests.filter((request) => request.waitMs) : [];
    if (pops.length) setTimeout(() => pops.map((pop) => pop.leave(session)), POP_HANDOVER_MS).unref?.();
  }

  /** The delays between sessions are the backoff of the requests that this resends. @param {Session} session */
  onDrained(session) {
    session.hasFailed = true;
    session.retire();
    const requests = requestsOf(session).filter(({ decoding, path }) => !decoding && !WRITE_AND_POP_PATH.test(path));
    for (const request of requests) request.takeBack();
    const blocked = new Set(requests.filter((request) => request.holdBack()));
    this.backlog = requests.filter((request) => !blocked.has(request)).concat(this.backlog);
    for (const push of blocked) push.limit?.leave(push);
    for (const push of blocked) this.pushOrder.unblock(push);
    for (const request of requests) this.#awaited.delete(request);
    this.submitBacklog();
    this.connectIfNeeded();
  }

  /**
   * The broker may only be frozen, so its requests keep their time, and a pop is cancelled before the session ends.
   * It may also be gone, so only pushes to the same queues wait for them.
   * @param {Session} session
   */
  onSilent(session) {
    const requests = requestsOf(session);
    if (!requests.some((request) => request.deadline < Infinity)) return session.abort("timed out");
    session.hasFailed = true;
    session.retire();
    for (const request of requests) if (request.options.orderKey !== undefined) this.pushOrder.block(request);
    for (const request of requests) {
      if (request.waitMs) request.leave(session);
      this.onAnswered(request);
    }
  }

  /** As over HTTP, no request that starts after a change of the token may run with the previous one. */
  onTokenChanged() {
    const { session } = this;
    if (!this.credentials.settings.token) return session?.retire();
    for (const other of this.connectedSessions()) {
      // The next session reports a rejection, or accepts a token for another tenant.
      const renewal = this.renew(other).catch(() => other.retire());
      if (other !== session) continue;
      this.#awaited.add(renewal);
      renewal.then(() => this.onAnswered(renewal));
    }
  }

  /** @param {Error & { isUpgradeRefused?: boolean }} error */
  onAttemptFailed(error) {
    const message = error.isUpgradeRefused ? `${error.message}; ${WEBSOCKET_REMEDY}` : error.message;
    // A refusal also concerns those that wait for a slot, for their turn or for a repeat.
    const isUnsent = (/** @type {SessionRequest} */ request) => request.connection === this && !request.session;
    const requests = isTransient(error) ? [...this.backlog] : this.#inProgress.items.filter(isUnsent);
    for (const request of requests) {
      if (request.index >= 0) request.continuesAfter(copyError(error, message), 0);
    }
  }
}

export class SessionRequest extends Request {
  number = ++lastNumber;
  /** @type {Session | null} Set while a broker has the request. */
  session = null;
  id = 0;
  /** @type {SlicedDecoding | null} Set once a large response has arrived. It can still be given back. */
  decoding = null;
  /** Whether this is a push that must share a message with the others of its round. */
  isInRound = false;
  #hasReplacedToken = false;
  #sentAt = 0;
  /** Whether this is a pop that has left a session, and waits for the next. */
  #isMoving = false;

  /**
   * @param {import("./requests.js").Requests} requests
   * @param {string} method
   * @param {string} path
   * @param {import("./request.js").Options} options
   * @param {RequestConnection} connection
   */
  constructor(requests, method, path, options, connection) {
    super(requests, method, path, options, connection.limit);
    this.connection = connection;
  }

  /** Replaces the connection before the first attempt. @param {RequestConnection} connection */
  useConnection(connection) {
    if (this.limit === this.connection.limit) this.limit = connection.limit;
    this.connection = connection;
  }

  send() {
    // The broker may be back, and the delay that earlier attempts have built up could exceed this timeout.
    if (this.connection.lastError && !this.lastError && this.endsAt < Infinity) this.connection.backoff.shorten();
    this.connection.submit(this);
  }

  holdBack() {
    return this.connection.pushOrder.hold(this);
  }

  /** @param {number} delayMs */
  repeatAfter(delayMs) {
    if (this.options.orderKey !== undefined) this.connection.pushOrder.blockForRepeat(this);
    super.repeatAfter(delayMs);
  }

  repeat() {
    if (this.holdBack()) this.connection.pushOrder.unblock(this);
    else super.repeat();
  }

  onEnded() {
    this.connection.pushOrder.unblock(this);
    this.requests.uploads.onEnded(this);
    super.onEnded();
  }

  /** @param {number} now */
  isWanted(now) {
    // Requests that end together pass their slots to each other, before the last has learned of its end.
    const isEnding = this.requests.isClosed || this.options.signal?.aborted;
    return this.index >= 0 && now < this.deadline && !isEnding;
  }

  /**
   * @param {Session} session
   * @param {number} now
   */
  write(session, now) {
    if (this.#isMoving) {
      this.#isMoving = false;
      this.waitMs = clampMs(this.deadline - now);
      this.requests.setDeadline(this, this.endsAt);
    }
    const body = { flags: 0, headers: "", payload: this.payload };
    session.writeData(REQUEST, this.id, 0, 0, requestLine(this.method, this.target()), body);
    this.#sentAt = now;
    this.startAttemptTimer(now);
  }

  /** @param {any} frame */
  onData(frame) {
    const { session } = this;
    if (frame.type !== RESPONSE || !session) return;
    if (needsSlices(frame)) return this.#decodeLater(session, frame);
    let body;
    try {
      body = this.connection.responses.decode(frame);
    } catch (error) {
      if (error instanceof QueenError) return this.#onError(session, error);
      throw error;
    }
    this.#onBody(session, frame, body);
  }

  /** The session has ended, or the request is too large for it. @param {Error} error */
  fail(error) {
    if (!this.decoding) this.#onError(this.session, copyError(error));
  }

  cancel() {
    this.#abandon();
    this.connection.onAnswered(this);
  }

  onTimeout() {
    const { session, connection } = this;
    if (this.#isMoving) return this.complete({ messages: [] });
    if (!session) return this.onFailure(this.limitError() || this.#unsentError());
    connection.onOutage(session);
    this.#abandon();
    this.onFailure(this.attemptTimedOut(session.host));
    connection.onAnswered(this);
  }

  /** Prepares a request that has had no effect for the next session. A pop waits there for the rest of its time. */
  takeBack() {
    this.#detach();
    this.#isMoving = this.waitMs > 0;
    this.requests.setDeadline(this, this.#isMoving ? this.#waitEndsAt : this.endsAt);
  }

  /** Moves a pop that still waits on a retired session. @param {Session} session */
  leave(session) {
    if (session !== this.session || this.decoding) return;
    this.#sendCancel();
    this.#move();
  }

  /**
   * @param {Session} session
   * @param {any} frame
   */
  #decodeLater(session, frame) {
    const onError = (/** @type {Error} */ { message }) => {
      this.#sendCancel();
      this.#onError(session, new QueenError("invalid_reply", `cannot decode the response: ${message}`));
    };
    this.decoding = new SlicedDecoding(frame, (body) => this.#onBody(session, frame, body), onError);
  }

  /**
   * @param {Session} session
   * @param {any} frame
   * @param {any} body
   */
  #onBody(session, frame, body) {
    if (frame.flags & NEEDS_RECEIPT) this.#confirm(session, body, frame.end - frame.payloadStart);
    else if (this.waitMs && !session.acceptsWork && performance.now() < this.#waitEndsAt) return this.#move();
    this.connection.onSuccess(session);
    this.#detach();
    this.complete(body);
    this.connection.onAnswered(this);
  }

  /**
   * @param {Session} session
   * @param {{ messages: unknown[] }} body
   * @param {number} bytes
   */
  #confirm(session, body, bytes) {
    if (this.options.takesMessages?.() === false) {
      body.messages = [];
      this.#sendCancel();
    } else if (bytes > DEFERRED_RECEIPT_BYTES_MAX) {
      session.writeData(RECEIPT, this.id, 0, 0, "", EMPTY_BODY);
    } else {
      session.deferData(RECEIPT, this.id);
    }
  }

  #move() {
    this.takeBack();
    this.connection.submit(this);
  }

  get #waitEndsAt() {
    return Math.min(this.#sentAt + this.waitMs, this.endsAt);
  }

  /**
   * @param {Session | null} session
   * @param {import("./request.js").Failure} error
   */
  #onError(session, error) {
    const { connection } = this;
    // The next session gets a new token, or fails with the same error.
    const replacesToken = error.status === 401 && connection.credentials.tokens !== null && !this.#hasReplacedToken;
    this.#hasReplacedToken = replacesToken;
    if (session && isOutage(error)) connection.onOutage(session);
    if (replacesToken) session?.retire();
    this.#detach();
    if (replacesToken) this.repeatAfter(0);
    else this.onFailure(error);
    // This comes last, so that a repeat precedes the requests that have waited for this one.
    connection.onAnswered(this);
  }

  #unsentError() {
    const { credentials, lastError } = this.connection;
    const reason = lastError?.message ?? "timed out";
    return credentials.pendingTokenError() || this.lastError || new QueenError("unavailable", `not sent: ${reason}`);
  }

  /** A push would run even if it were cancelled, and only its response tells when it has. */
  #abandon() {
    const { session } = this;
    const isOnItsWay = session && this.options.orderKey !== undefined && !this.decoding && !this.requests.isClosed;
    if (!isOnItsWay) this.#sendCancel();
    this.#detach();
    if (isOnItsWay) this.requests.uploads.onAbandoned(this, session);
  }

  #sendCancel() {
    this.session?.writeData(CANCEL_REQUEST, this.id, 0, 0, "", EMPTY_BODY);
  }

  #detach() {
    this.session?.forget(this.id);
    this.session = null;
    this.decoding?.cancel();
    this.decoding = null;
  }
}
