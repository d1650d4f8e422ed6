// Keeps a session open while the client has work for it, on whichever broker is available.

import { QueenError, isRefusal } from "./errors.js";
import { Isolation } from "./isolation.js";
import { platform } from "./platform.js";
import { Session } from "./session.js";
import { Backoff, within } from "./timers.js";
import { TokenSource } from "./tokens.js";

const CLOSE_STEP_TIMEOUT_MS = 3000;
// The limit for opening a session starts short, so that the next broker is tried soon.
const CONNECT_TIMEOUT_MIN_MS = 2000;
const CONNECT_TIMEOUT_MAX_MS = 32_000;

/** Returns the limit for the next attempt, after one that took `ms`. */
export const connectTimeoutMs = (ms) => Math.min(Math.max(2 * ms, CONNECT_TIMEOUT_MIN_MS), CONNECT_TIMEOUT_MAX_MS);

function shuffle(items) {
  for (let index = items.length - 1; index > 0; index--) {
    const other = Math.floor(Math.random() * (index + 1));
    [items[index], items[other]] = [items[other], items[index]];
  }
}

/** Returns the URLs of a broker and its sessions, the proxy for it, and its position in the list. */
function toBroker(text, position) {
  const base = new URL(text);
  if (/^https?:$/.test(base.protocol)) {
    const httpUrl = base.origin + base.pathname.replace(/\/$/, "");
    const url = `${httpUrl.replace("http", "ws")}/api/v1/ephemeral/session`;
    return { httpUrl, url, proxy: platform.selectProxy(base), position };
  }
  throw new TypeError(`expected a URL such as http://127.0.0.1:6632, got "${text}"`);
}

/** Runs a user's callback later, so that it cannot interrupt the library, and logs its failure. */
function notify(callback, argument) {
  if (callback) platform.isolate(() => Promise.resolve(argument).then(callback).catch(console.error));
}

export class Connection {
  /** The session for new work, if there is one. */
  session = null;
  consumers = new Set();
  /** Why there is no session. */
  lastError = null;
  /** Called when `session` has become null. */
  onSessionRetired = null;
  /** Includes those that are connecting or retired. */
  #sessions = new Set();
  /** Calls that wait for a session. */
  #backlog = [];
  #backoff = new Backoff();
  /** Resolves when the current attempt to connect has ended. */
  #attempt = null;
  #isClosed = false;
  #index = 0;
  /** Of the last attempt that succeeded or timed out. */
  #connectDurationMs = 0;
  #settings;
  /** Set if the application has a callback for tokens. */
  #tokens = null;
  #callbacks;
  #listener = {
    onPing: () => this.#renewIfDue(),
    onRetired: (session) => this.#onRetired(session),
    onClosed: (session, error, unsentCalls) => this.#onClosed(session, error, unsentCalls),
  };

  /** `onRejected` receives the error of a broker that rejects the handshake or `connect`. */
  constructor(urls, { token, tenant, name, tls, shuffleUrls, ...callbacks }, onRejected) {
    this.brokers = [urls].flat().map(toBroker);
    if (!this.brokers.length) throw new TypeError("expected at least one URL");
    if (shuffleUrls ?? true) shuffle(this.brokers);
    this.httpBrokers = [...this.brokers]; // The first is in use.
    this.#settings = { tenant: tenant || undefined, name, tls };
    this.#callbacks = callbacks;
    this.onRejected = onRejected;
    this.isolation = new Isolation();
    if (typeof token !== "function") this.setToken(token);
    else this.#tokens = new TokenSource(token, (next) => this.setToken(next));
  }

  get canRenewToken() {
    return this.#tokens !== null;
  }

  report(error) {
    notify(this.#callbacks.onError ?? console.error, error);
  }

  setToken(token) {
    if (/\p{Cc}/u.test(`${token}${this.#settings.tenant}`)) {
      throw new TypeError("the token and tenant must not contain control characters");
    }
    this.#settings = { ...this.#settings, token: token || undefined };
    if (!token) return;
    // A retired session needs a valid token until its calls have ended.
    for (const session of [...this.#sessions].filter((session) => session.isConnected)) {
      session.execute({ op: "renew", token }).then(
        () => this.#tokens?.onAccepted(),
        (error) => {
          if (error.status) this.#tokens?.onRejected();
          if (session === this.session) this.report(error);
        },
      );
    }
  }

  /** Calls `send` with the settings, and again if it fails with a token that can be replaced. */
  async withToken(send) {
    if (this.#settings.token) this.#renewIfDue();
    else await this.#tokens?.refresh();
    const { token } = this.#settings;
    if (!token && this.#tokens) throw this.#tokens.error;
    try {
      const response = await send(this.#settings);
      this.#tokens?.onAccepted();
      return response;
    } catch (error) {
      if (error.status !== 401) throw error;
      if (token === this.#settings.token) this.#tokens?.onRejected();
      await this.#tokens?.refresh();
      if (token === this.#settings.token) throw this.#tokens?.error ?? error;
      return this.withToken(send);
    }
  }

  submit(call) {
    if (this.session) return this.session.submit(call);
    this.#backlog.push(call);
    this.#connectIfNeeded();
  }

  add(consumer) {
    this.consumers.add(consumer);
    if (this.session) consumer.attach(this.session);
    else this.#connectIfNeeded();
  }

  /** Waits until the brokers have received the frames so far, or have failed. */
  async flush() {
    const sessions = [...this.#sessions].filter((session) => session.isOpen);
    const pings = sessions.map((session) => session.execute({ op: "ping" }));
    await within(CLOSE_STEP_TIMEOUT_MS, Promise.allSettled(pings));
  }

  async close() {
    this.#isClosed = true;
    const sessions = [...this.#sessions];
    for (const session of sessions) session.retire();
    await within(CLOSE_STEP_TIMEOUT_MS, Promise.all(sessions.map((session) => session.closed)));
    for (const session of sessions) session.abort("the client is closed");
  }

  async #renewIfDue() {
    if (!this.#tokens?.isDue || this.#isClosed) return;
    await this.#tokens.refresh();
    if (this.#tokens.error && !this.#isClosed) this.report(this.#tokens.error);
  }

  #connectIfNeeded() {
    if (this.session || this.#attempt || this.#isClosed) return;
    this.#backlog = this.#backlog.filter((call) => call.isWanted(performance.now()));
    if (!this.#backlog.length && !this.consumers.size) return;
    // The socket and timers of a session would otherwise keep the context of the first caller.
    const attempt = platform.isolate(() => this.#connect());
    this.#attempt = attempt.then(() => {
      this.#attempt = null;
      this.#connectIfNeeded();
    });
  }

  /**
   * Uses a detached broker only if no other is available. It is then the first in the list, so that
   * clients with the same list meet there.
   */
  async #connect() {
    await this.#backoff.wait();
    // The previous token may still be valid, so a slow or failed callback must not prevent its use.
    if (this.#settings.token) this.#renewIfDue();
    else if (this.#tokens && !this.#isClosed) await this.#tokens.refresh();
    if (!this.#settings.token && this.#tokens?.error) return this.#onAttemptFailed(this.#tokens.error);
    const detached = [];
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
    let mismatch = null;
    const timeoutMs = connectTimeoutMs(this.#connectDurationMs);
    for (let remaining = this.brokers.length; remaining > 0 && !this.#isClosed; remaining--) {
      const settings = this.#settings;
      const startedAt = performance.now();
      let session;
      try {
        session = new Session(this.brokers[this.#index], settings, timeoutMs, this.#listener);
        this.#sessions.add(session);
        await session.connected;
        this.#connectDurationMs = performance.now() - startedAt;
        if (!session.acceptsWork) throw new QueenError("unavailable", `${session.host} is stopping`);
        if (!session.isDetached) return this.#use(session, settings);
        detached[this.brokers[this.#index].position] = { session, settings, index: this.#index };
        this.#skipBroker();
      } catch (error) {
        session?.retire();
        if (session?.hasTimedOut) this.#connectDurationMs = timeoutMs;
        const isUnauthorized = error.status === 401 && !error.isOfHandshake && settings === this.#settings;
        if (isUnauthorized) this.#tokens?.onRejected();
        if (isUnauthorized && !this.#isClosed) await this.#tokens?.refresh();
        // The next attempt has the new token.
        if (settings !== this.#settings || this.#isClosed) {
          for (const opened of detached) opened.session.retire();
          return;
        }
        this.#skipBroker();
        // Another URL may work.
        if (error.code === "unsupported_version" || (error.isOfHandshake && isRefusal(error))) mismatch = error;
        else if (isRefusal(error)) return isUnauthorized ? (this.#tokens?.error ?? error) : error;
        if (remaining === 1) return mismatch ?? error;
      }
    }
  }

  #use(session, { token }) {
    this.session = session;
    // Only a session learns that its broker is stopping or excluded, so HTTP requests follow it.
    this.httpBrokers = [...this.brokers.slice(this.#index), ...this.brokers.slice(0, this.#index)];
    this.lastError = null;
    notify(this.#callbacks.onConnected, session.host);
    if (token === this.#settings.token) this.#tokens?.onAccepted();
    else this.setToken(this.#settings.token);
    for (const consumer of this.consumers) consumer.attach(session);
    for (const call of this.#backlog.splice(0)) session.submit(call);
  }

  #onAttemptFailed(error) {
    const consumers = [...this.consumers];
    const failing = isRefusal(error) ? consumers.filter((consumer) => consumer.starting) : [];
    for (const consumer of failing) consumer.starting.reject(error);
    if (isRefusal(error)) this.onRejected(error);
    const isNew = error.code !== this.lastError?.code;
    if (isNew && consumers.length > failing.length) this.report(error);
    this.lastError = error;
  }

  #skipBroker() {
    this.#index = (this.#index + 1) % this.brokers.length;
  }

  #onRetired(session, error) {
    if (session !== this.session) return;
    this.session = null;
    if (!this.#isClosed) notify(this.#callbacks.onDisconnected, error);
    if (session.hasFailed) this.#skipBroker();
    for (const consumer of this.consumers) consumer.detach();
    this.onSessionRetired?.();
    this.#connectIfNeeded();
  }

  #onClosed(session, error, unsentCalls) {
    this.#sessions.delete(session);
    if (session === this.session) {
      this.lastError = error;
      if (this.consumers.size) this.report(error);
      this.#onRetired(session, error);
    }
    for (const call of unsentCalls) this.submit(call);
  }
}
