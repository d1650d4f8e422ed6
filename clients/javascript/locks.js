// @ts-check
// A lock that is held for one callback.
// `#keep` acquires, renews and releases it in the background, so an abort never interrupts a request.
// Each lock has a random owner, by which the broker recognizes a repeated request.

import { QueenError } from "./errors.js";
import { runLockBlock } from "./lock_blocks.js";
import { randomId } from "./platform.js";
import { isTransient } from "./request.js";
import { backoffMs, sleep, within } from "./timers.js";
import { commit, writesOf } from "./transactions.js";

const TTL_MS = 30_000;
const TIMEOUT_MS = 10_000;
const RENEWALS_PER_TTL = 3;

/** @typedef {{ token: number, slot: number, guard: object, already?: boolean }} Grant */

export class LockHolder {
  #requests;
  #name;
  #ttlSeconds;
  #waitMs;
  #limit;
  #timeoutMs;
  #owner = randomId();
  /** @type {Grant | null} The latest. Each renewal changes its token. */
  #grant = null;
  /** Whether an acquire has an unknown outcome. */
  #mayBeHeld = false;
  /** Counted from before the request, so it is never after the broker's time. */
  #expiresAt = Infinity;
  #lost = new AbortController();
  #ended = new AbortController();

  /**
   * @param {import("./requests.js").Requests} requests
   * @param {string} name
   * @param {import("queen-rpc").LockOptions} options
   */
  constructor(requests, name, { ttlMs, waitMs, limit, timeoutMs }) {
    this.#requests = requests;
    this.#name = name;
    this.#ttlSeconds = Math.ceil((ttlMs ?? TTL_MS) / 1000);
    this.#waitMs = waitMs ?? 0;
    this.#limit = limit ?? 1;
    this.#timeoutMs = timeoutMs ?? TIMEOUT_MS;
    if (this.#ttlSeconds > 0 && this.#ttlSeconds < Infinity) return;
    throw new TypeError("ttlMs must be positive and finite, so that the lock of a crashed process expires");
  }

  /**
   * @param {(lock: import("queen-rpc").Lock) => unknown} callback
   * @param {AbortSignal} [signal]
   */
  async run(callback, signal) {
    signal?.throwIfAborted();
    const acquired = this.#acquire();
    const released = this.#keep(acquired);
    let hasStarted = false;
    let result;
    try {
      let grant;
      // `within` waits for a day at most.
      while (!grant) grant = await within(Infinity, acquired, [signal]);
      this.#throwIfLost();
      hasStarted = true;
      const lock = this.#publicLock(grant);
      result = await runLockBlock(this.#name, () => callback(lock));
    } catch (error) {
      // Node.js wraps the reason of a signal.
      const { aborted, reason } = this.#lost.signal;
      throw aborted && error instanceof Error && error.name === "AbortError" && error.cause === reason ? reason : error;
    } finally {
      this.#isLost();
      this.#ended.abort();
      this.#requests.finishBeforeClose(released);
      if (hasStarted) await within(this.#timeoutMs, released);
    }
    this.#throwIfLost();
    return result;
  }

  /** @param {Grant} grant @returns {import("queen-rpc").Lock} */
  #publicLock(grant) {
    const isLost = () => this.#isLost();
    return {
      token: grant.token,
      slot: grant.slot,
      signal: this.#lost.signal,
      get lost() {
        return isLost();
      },
      commit: async (transaction, options = {}) =>
        this.#commit(writesOf(transaction, options), (this.#grant ?? grant).guard, options),
    };
  }

  /**
   * @param {object[]} writes
   * @param {object} guard
   * @param {import("queen-rpc").CallOptions} options
   * @returns {Promise<boolean>}
   */
  #commit(writes, guard, { timeoutMs, signal }) {
    const deadline = performance.now() + (timeoutMs ?? this.#timeoutMs);
    /** @param {{ value?: { owner?: string }, version: number }} failure */
    const onGuardFailed = ({ value, version }) => {
      if (value?.owner !== this.#owner) throw this.#lose();
      // A renewal has overtaken the commit.
      return this.#commit(writes, { ...guard, expect: version }, { timeoutMs: deadline - performance.now(), signal });
    };
    const options = { timeoutMs: deadline - performance.now(), signal, onGuardFailed };
    return commit(this.#requests, [{ op: "kv", operation: guard }, ...writes], [], options);
  }

  #isLost() {
    if (!this.#ended.signal.aborted && performance.now() >= this.#expiresAt) this.#lose();
    return this.#lost.signal.aborted;
  }

  #throwIfLost() {
    if (this.#isLost()) throw this.#lost.signal.reason;
  }

  #lose() {
    const problem = `the lock "${this.#name}" may have expired before the end of its callback`;
    this.#lost.abort(
      new QueenError("lock_lost", `${problem}; its ttlMs must outlast outages and a blocked event loop`),
    );
    return this.#lost.signal.reason;
  }

  /** @param {Promise<Grant>} acquired */
  async #keep(acquired) {
    // `run` reports a failure to acquire.
    await acquired.then(() => this.#hold()).catch(() => {});
    await this.#release().catch(({ code, message }) => {
      const problem = `cannot release the lock "${this.#name}", which expires within ${this.#ttlSeconds} s`;
      this.#requests.report(new QueenError(code, `${problem}: ${message}`));
    });
  }

  async #acquire() {
    const deadline = performance.now() + this.#waitMs;
    for (let attempt = 1; ; attempt++) {
      let outage;
      try {
        const grant = await this.#acquireFullTtl();
        if (grant) return grant;
      } catch (error) {
        if (!(error instanceof QueenError && isTransient(error))) throw error;
        outage = error;
      }
      const leftMs = deadline - performance.now();
      if (leftMs <= 0 || !(await this.#sleep(Math.min(backoffMs(attempt), leftMs)))) {
        throw outage ?? new QueenError("lock_held", `the lock "${this.#name}" is held; pass a longer waitMs`);
      }
    }
  }

  async #acquireFullTtl() {
    const ttlMs = this.#ttlSeconds * 1000;
    const sentAt = performance.now();
    await this.#tryAcquire();
    if (!this.#grant) return null;
    // The grant of an earlier or a slow request may have little time left.
    const isFresh = !this.#grant.already && performance.now() - sentAt < ttlMs / RENEWALS_PER_TTL;
    if (isFresh) this.#expiresAt = sentAt + ttlMs;
    else if (!(await this.#renew(this.#timeoutMs))) this.#grant = null;
    return this.#grant;
  }

  async #tryAcquire() {
    const fields = { ttlSeconds: this.#ttlSeconds, limit: this.#limit };
    const result = await this.#send("acquire", this.#timeoutMs, fields).catch((error) => {
      this.#mayBeHeld ||= error.code === "outcome_unknown";
      throw error;
    });
    this.#grant = result.acquired ? result : null;
    this.#mayBeHeld = false;
  }

  /** Renews the lock until the callback has ended. */
  async #hold() {
    const leftMs = () => this.#expiresAt - performance.now();
    const renewalLeftMs = this.#ttlSeconds * 1000 * (1 - 1 / RENEWALS_PER_TTL);
    for (let failures = 0; !this.#isLost();) {
      const delayMs = failures ? backoffMs(failures) : leftMs() - renewalLeftMs;
      if (!(await this.#sleep(Math.min(delayMs, leftMs())))) return;
      try {
        const isRenewed = !this.#isLost() && (await this.#renew(Math.min(this.#timeoutMs, leftMs())));
        if (!isRenewed && !this.#ended.signal.aborted) this.#lose();
        failures = 0;
      } catch {
        failures++;
      }
    }
    while (await this.#sleep(Infinity));
  }

  /** @param {number} timeoutMs */
  async #renew(timeoutMs) {
    const sentAt = performance.now();
    const result = await this.#send("renew", timeoutMs, { ...this.#permit(), ttlSeconds: this.#ttlSeconds });
    if (result.renewed) [this.#grant, this.#expiresAt] = [result, sentAt + this.#ttlSeconds * 1000];
    return result.renewed;
  }

  /** A lost response hides the current token, which a repeated acquire returns. */
  async #release() {
    if (this.#mayBeHeld) await this.#tryAcquire();
    while (this.#grant) {
      const history = { unknown: null };
      /** @type {{ released: boolean, holders: { owner: string }[] }} */
      const { released, holders } = await this.#send("release", this.#timeoutMs, this.#permit(), history);
      if (released) return;
      if (holders.every(({ owner }) => owner !== this.#owner)) {
        // The key was deleted, or this clock has paused, unless the release itself was repeated or late.
        if (!history.unknown && performance.now() < this.#expiresAt) this.#lose();
        return;
      }
      await this.#tryAcquire();
    }
  }

  #permit() {
    return { token: this.#grant?.token, slot: this.#grant?.slot };
  }

  /** Returns false, without further delay, once the callback has ended. @param {number} ms */
  async #sleep(ms) {
    await sleep(ms, [this.#ended.signal]).catch(() => {});
    return !this.#ended.signal.aborted;
  }

  /** @param {string} op @param {number} timeoutMs @param {object} fields */
  async #send(op, timeoutMs, fields, history = {}) {
    const body = [{ op, name: this.#name, owner: this.#owner, ...fields }];
    const request = { body, canResend: true, history, isRenewal: op === "renew" };
    return (await this.#requests.call("POST", "/api/v1/locks", request, { timeoutMs })).results[0];
  }
}
