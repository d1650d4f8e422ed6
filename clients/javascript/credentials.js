// @ts-check
// The token and the other settings that the sessions and HTTP requests of one client share.

import { QueenError } from "./errors.js";
import { TokenSource } from "./tokens.js";

/** @typedef {{ token?: string, tenant?: string, name?: string, tls?: object }} Settings */

export class Credentials {
  /** @type {Settings} Replaced as a whole, so that an attempt can tell whether its copy is current. */
  settings;
  /** @type {TokenSource | null} Set if the application has a callback for tokens. */
  tokens = null;
  /** @type {(() => void)[]} Called after each change of the token. */
  listeners = [];
  isClosed = false;
  #report;

  /**
   * @param {import("queen-rpc").ClientOptions} options
   * @param {(error: Error) => void} report
   */
  constructor({ token, tenant, name, tls }, report) {
    this.settings = { tenant: tenant || undefined, name, tls };
    this.#report = report;
    if (typeof token !== "function") this.setToken(token);
    else this.tokens = new TokenSource(token, (/** @type {string} */ next) => this.setToken(next));
  }

  /** @param {string | undefined} token */
  setToken(token) {
    if (/\p{Cc}/u.test(`${token}${this.settings.tenant}`)) {
      throw new TypeError("the token and tenant must not contain control characters");
    }
    this.settings = { ...this.settings, token: token || undefined };
    for (const listener of this.listeners) listener();
  }

  renewIfDue() {
    const { tokens } = this;
    if (!tokens?.isDue || this.isClosed) return;
    tokens.refresh().then(() => tokens.error && !this.isClosed && this.#report(tokens.error));
  }

  /** The error of a request that has timed out while the callback was running, if it is running. */
  pendingTokenError() {
    return (
      this.tokens?.isRefreshing && new QueenError("unavailable", "cannot get a token: the callback has not returned")
    );
  }

  /**
   * Calls `send` with the settings, and again if it fails with a token that can be replaced.
   * @template T
   * @param {(settings: Settings) => Promise<T>} send
   * @returns {Promise<T>}
   */
  async withToken(send) {
    if (this.settings.token) this.renewIfDue();
    else await this.tokens?.refresh();
    const { token } = this.settings;
    if (!token && this.tokens) throw this.tokens.error;
    try {
      const response = await send(this.settings);
      this.tokens?.onAccepted();
      return response;
    } catch (error) {
      if (/** @type {{ status?: number }} */ (error).status !== 401) throw error;
      if (token === this.settings.token) this.tokens?.onRejected();
      await this.tokens?.refresh();
      if (token === this.settings.token) throw this.tokens?.error ?? error;
      return this.withToken(send);
    }
  }
}
