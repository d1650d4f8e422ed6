// @ts-check
// The connection for calls and topics. It keeps services and subscriptions registered, and tells the application.

import { Connection } from "./connection.js";
import { isRefusal } from "./errors.js";
import { platform } from "./platform.js";

/**
 * @typedef {import("./session.js").Session} Session
 * @typedef {import("queen-rpc").QueenError} QueenError
 */

/**
 * Runs a user's callback later, so that it cannot interrupt the library, and logs its failure.
 * @param {((argument: any) => unknown) | undefined} callback
 * @param {unknown} argument
 */
export function notify(callback, argument) {
  if (callback) platform.isolate(() => Promise.resolve(argument).then(callback).catch(console.error));
}

export class CallConnection extends Connection {
  /** @type {Set<any>} */
  consumers = new Set();
  /** @type {(() => void) | null} Called when `session` has become null. */
  onSessionRetired = null;
  #callbacks;

  /**
   * `onRejected` receives the error of a broker that rejects the handshake or `connect`.
   * @param {import("./brokers.js").Brokers} brokers
   * @param {import("./credentials.js").Credentials} credentials
   * @param {import("queen-rpc").ClientOptions & Record<"report" | "onRejected", (error: Error) => void>} callbacks
   */
  constructor(brokers, credentials, { report, onRejected, onConnected, onDisconnected }) {
    super(brokers, credentials, { holdsProcess: true });
    this.report = report;
    this.onRejected = onRejected;
    this.#callbacks = { onConnected, onDisconnected };
  }

  get hasMembers() {
    return this.consumers.size > 0;
  }

  /** @param {import("./consumers.js").Consumer} consumer */
  add(consumer) {
    this.consumers.add(consumer);
    if (this.session) consumer.attach(this.session);
    else this.connectIfNeeded();
  }

  /** @param {Session} session */
  onOpened(session) {
    notify(this.#callbacks.onConnected, session.host);
    for (const consumer of this.consumers) consumer.attach(session);
  }

  /** @param {Session} _session @param {Error} [error] Set if the session has ended. */
  onRetired(_session, error) {
    if (error && this.hasMembers) this.report(error);
    if (!this.isClosed) notify(this.#callbacks.onDisconnected, error);
    for (const consumer of this.consumers) consumer.detach();
    this.onSessionRetired?.();
  }

  onTokenChanged() {
    if (!this.credentials.settings.token) return;
    for (const session of this.connectedSessions()) {
      this.renew(session).catch((error) => session === this.session && this.report(error));
    }
  }

  /** @param {any} error */
  onAttemptFailed(error) {
    const consumers = [...this.consumers];
    const failing = isRefusal(error) ? consumers.filter((consumer) => consumer.starting) : [];
    for (const consumer of failing) consumer.starting.reject(error);
    if (isRefusal(error)) this.onRejected(error);
    const isNew = error.code !== /** @type {QueenError | null} */ (this.lastError)?.code;
    if (isNew && consumers.length > failing.length) this.report(error);
  }
}
