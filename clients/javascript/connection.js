// Keeps a session open while the client has work for it, on whichever broker is available.

import { QueenError, isRefusal } from "./errors.js";
import { platform } from "./platform.js";
import { Session } from "./session.js";
import { Backoff, within } from "./timers.js";

const CLOSE_STEP_TIMEOUT_MS = 3000;
// The limit for opening a session starts short, so that the next broker is tried soon.
const CONNECT_TIMEOUT_MIN_MS = 2000;
const CONNECT_TIMEOUT_MAX_MS = 32_000;

/** Returns the limit for the next attempt, after one that took `ms`. */
export const connectTimeoutMs = (ms) => Math.min(Math.max(2 * ms, CONNECT_TIMEOUT_MIN_MS), CONNECT_TIMEOUT_MAX_MS);

/**
 * A subclass reacts to changes in `onOpened(session)`, `onRetired(session, error)`, `onAttemptFailed(error)`
 * and `onTokenChanged()`.
 */
export class Connection {
  /** @type {Session | null} The session for new work, if there is one. */
  session = null;
  /** @type {Error | null} Why there is no session. */
  lastError = null;
  /** @type {any[]} Operations that wait for a session. */
  backlog = [];
  backoff = new Backoff();
  isClosed = false;
  /** @type {Set<Session>} Includes those that are connecting or retired. */
  sessions = new Set();
  /** Resolves when the current attempt to connect has ended. */
  #attempt = null;
  /** Of the broker in use, or to try next. Null before the first attempt, and after a session that has not failed. */
  #index = null;
  /** Of the last attempt that succeeded or timed out. */
  #connectDurationMs = 0;
  #owner;

  /** Without `holdsProcess`, an open session does not keep Node.js running. */
  constructor(brokers, credentials, { holdsProcess }) {
    this.brokers = brokers;
    this.credentials = credentials;
    credentials.listeners.push(() => this.onTokenChanged());
    this.#owner = {
      holdsProcess,
      onPing: () => credentials.renewIfDue(),
      onDrained: (session) => this.onDrained(session),
      onSilent: (session) => this.onSilent(session),
      onRetired: (session) => this.#onRetired(session),
      onClosed: (session, error) => this.#onClosed(session, error),
    };
  }

  /** Whether operations go to `session` at once. */
  get isReady() {
    return this.session !== null;
  }

  /** Whether a session is needed even without a backlog. */
  get hasMembers() {
    return false;
  }

  /** Throws if the broker of a new session cannot do this connection's work. */
  checkBroker(_session) {}

  /** The broker is closing the session, and has not executed the requests that are unanswered. */
  onDrained(_session) {}

  /** Called every second once nothing has arrived for too long. */
  onSilent(session) {
    session.abort("timed out");
  }

  submit(operation) {
    if (this.isReady) return this.session.submit(operation);
    this.backlog.push(operation);
    this.connectIfNeeded();
  }

  submitBacklog() {
    if (this.isReady) for (const operation of this.backlog.splice(0)) this.submit(operation);
  }

  /** Includes those that are retired, which need a valid token until their operations have ended. */
  connectedSessions() {
    return [...this.sessions].filter((session) => session.isConnected);
  }

  /** Sends the current token. */
  async renew(session) {
    const { tokens, settings } = this.credentials;
    try {
      await session.execute({ op: "renew", token: settings.token });
      tokens?.onAccepted();
    } catch (error) {
      if (error.status) tokens?.onRejected();
      throw error;
    }
  }

  /** Waits until the brokers have received the frames so far, or have failed. */
  async flush() {
    const sessions = [...this.sessions].filter((session) => session.isOpen);
    const pings = sessions.map((session) => session.execute({ op: "ping" }));
    await within(CLOSE_STEP_TIMEOUT_MS, Promise.allSettled(pings));
  }

  async close() {
    this.isClosed = true;
    const sessions = [...this.sessions];
    for (const session of sessions) session.retire();
    await within(CLOSE_STEP_TIMEOUT_MS, Promise.all(sessions.map((session) => session.closed)));
    for (const session of sessions) session.abort("the client is closed");
  }

  connectIfNeeded() {
    if (this.session || this.#attempt || this.isClosed) return;
    this.backlog = this.backlog.filter((operation) => operation.isWanted(performance.now()));
    if (!this.backlog.length && !this.hasMembers) return;
    // The socket and timers of a session would otherwise keep the context of the first caller.
    const attempt = platform.isolate(() => this.#connect());
    this.#attempt = attempt.then(() => {
      this.#attempt = null;
      this.connectIfNeeded();
    });
  }

  /**
   * Uses a detached broker only if no other is available. It is then the first in the list, so that
   * clients with the same list meet there.
   */
  async #connect() {
    const { credentials } = this;
    const { tokens } = credentials;
    await this.backoff.wait();
    // The previous token may still be valid, so a slow or failed callback must not prevent its use.
    if (credentials.settings.token) credentials.renewIfDue();
    else if (tokens && !this.isClosed) await tokens.refresh();
    if (!credentials.settings.token && tokens?.error) return this.#onAttemptFailed(tokens.error);
    const detached = [];
    this.#index ??= this.brokers.index;
    const error = await this.#tryEachBroker(detached);
    const first = detached.find((opened) => opened?.session.acceptsWork);
    if (!this.session && first) {
      this.#index = first.index;
      this.#use(first.session, first.settings);
    }
    for (const opened of detached) if (opened?.session !== this.session) opened?.session.retire();
    if (error && !this.session) this.#onAttemptFailed(error);
  }

  /** Stores the sessions of detached brokers at their positions, and returns any error to report. */
  async #tryEachBroker(detached) {
    const { credentials } = this;
    const { tokens } = credentials;
    let mismatch = null;
    const timeoutMs = connectTimeoutMs(this.#connectDurationMs);
    for (let remaining = this.brokers.list.length; remaining > 0 && !this.isClosed; remaining--) {
      const settings = credentials.settings;
      const startedAt = performance.now();
      let session;
      try {
        session = new Session(this.brokers.list[this.#index], settings, timeoutMs, this.#owner);
        this.sessions.add(session);
        await session.connected;
        this.#connectDurationMs = performance.now() - startedAt;
        if (!session.acceptsWork) throw new QueenError("unavailable", `${session.host} is stopping`);
        this.checkBroker(session);
        if (!session.isDetached) return this.#use(session, settings);
        detached[this.brokers.list[this.#index].position] = { session, settings, index: this.#index };
        this.#skipBroker();
      } catch (error) {
        session?.retire();
        if (session?.hasTimedOut) this.#connectDurationMs = timeoutMs;
        const isUnauthorized = error.status === 401 && !error.isOfHandshake && settings === credentials.settings;
        if (isUnauthorized) tokens?.onRejected();
        if (isUnauthorized && !this.isClosed) await tokens?.refresh();
        // The next attempt has the new token.
        if (settings !== credentials.settings || this.isClosed) {
          for (const opened of detached) opened?.session.retire();
          return;
        }
        this.#skipBroker();
        // Another URL may work.
        if (error.code === "unsupported_version" || (error.isOfHandshake && isRefusal(error))) mismatch = error;
        else if (isRefusal(error)) return isUnauthorized ? (tokens?.error ?? error) : error;
        if (remaining === 1) return mismatch ?? error;
      }
    }
  }

  #use(session, { token }) {
    this.session = session;
    this.brokers.onSessionOpened(this.#index);
    this.lastError = null;
    if (token === this.credentials.settings.token) this.credentials.tokens?.onAccepted();
    else this.onTokenChanged();
    this.onOpened(session);
    this.submitBacklog();
  }

  #onAttemptFailed(error) {
    this.onAttemptFailed(error);
    this.lastError = error;
  }

  #skipBroker() {
    this.#index = (this.#index + 1) % this.brokers.list.length;
  }

  #onRetired(session, error) {
    if (session !== this.session) return;
    this.session = null;
    if (session.hasFailed) this.#skipBroker();
    else this.#index = null;
    this.onRetired(session, error);
    this.connectIfNeeded();
  }

  #onClosed(session, error) {
    // Its operations fail after this, and can look for each other until then.
    session.closed.then(() => this.sessions.delete(session));
    if (session === this.session) this.lastError = error;
    this.#onRetired(session, error);
    for (const operation of session.takeUnsent()) this.submit(operation);
  }
}
