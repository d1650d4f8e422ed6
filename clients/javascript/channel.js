// Batches outgoing messages and polls one queue. See "Batching" in docs/request-reply.md.

import { performance } from "node:perf_hooks";
import { setTimeout as sleep } from "node:timers/promises";
import { QueenError } from "./connection.js";

export const BATCH_MESSAGES = 512;
const BATCH_CHARACTERS = 1024 * 1024;
// Closing waits for the current poll, because aborting it could lose messages.
const POLL_MS = 1000;
// The broker reports a rejected push only when the pop of the same exchange returns.
const POLL_WITH_PUSHES_MS = 50;
// The broker rounds expiry times down to 100 ms.
const TTL_MARGIN_MS = 100;
const BACKOFF_MIN_MS = 20;
const BACKOFF_MAX_MS = 1000;

// After a batch is rejected, its messages are sent separately so that each gets its own result.
const OWN_PUSH = 1;
const OWN_EXCHANGE = 2;

export const closedError = () => new QueenError("closed", "the client is closed");
const errorOf = ({ code, error, status }) =>
  new QueenError(code === "ephemeral_forward_failed" ? "outcome_unknown" : code, error, status);

/**
 * The primary connection pushes and polls. The secondary pushes while the primary polls.
 *
 * A message is `{ queue, payload, expiresAt }`, with the payload encoded. Subclasses define
 * `demand()`, the number of messages to pop, and the `on...` methods that they need.
 */
export class Channel {
  outbox = new Set();
  handlers = 0;
  polling = false;
  closing = false;
  starting = null;
  lastError = null;
  primary = { wake: null };
  secondary = { wake: null };

  constructor(brokers, source = {}, partitions = 1) {
    Object.assign(this, { brokers, partitions, source: JSON.stringify(source).slice(1, -1) });
    this.workers = Promise.all([this.run(this.primary), this.run(this.secondary)]);
  }

  send(message) {
    this.outbox.add(message);
    this.wake();
  }

  wake() {
    if (this.closing || !this.polling) this.resume(this.primary);
    if (this.closing || this.polling) this.resume(this.secondary);
  }

  resume(worker) {
    worker.wake?.();
    worker.wake = null;
  }

  /** Stops polling, and waits until the handlers have finished and the outbox is empty. */
  async close() {
    this.closing = true;
    this.starting?.reject(closedError());
    this.wake();
    await this.workers;
  }

  hasWork(primary) {
    if (this.outbox.size) return primary || this.polling || this.closing;
    return primary && !this.closing && this.demand() > 0;
  }

  async run(worker) {
    const primary = worker === this.primary;
    let connection;
    let backoffMs = BACKOFF_MIN_MS;
    for (;;) {
      // Lets the callers and handlers that just woke up add to the next batch.
      await new Promise((resolve) => process.nextTick(resolve));
      if (!this.hasWork(primary)) {
        if (this.closing && !this.handlers) return connection?.close();
        await new Promise((resolve) => (worker.wake = resolve));
        continue;
      }
      try {
        if (!connection?.isUsable()) {
          connection = await this.brokers.connect();
          continue;
        }
        await this.exchange(connection, primary);
        this.lastError = null;
        backoffMs = BACKOFF_MIN_MS;
      } catch (error) {
        this.onError(error);
        await sleep((backoffMs * (1 + Math.random())) / 2);
        backoffMs = Math.min(2 * backoffMs, BACKOFF_MAX_MS);
      }
      if (primary) this.polling = false;
    }
  }

  onError(error) {
    if (this.starting) this.starting.reject(error);
    else if (!this.lastError) this.brokers.onError(error);
    this.lastError = error;
    if (error.code === "outcome_unknown") this.onPollLost?.(error);
    if (error.code === "unavailable" && this.closing) this.outbox.clear();
  }

  /** Returns the pushes, each an array of messages, and whether they must go without a pop. */
  takeBatch() {
    const pushes = new Map();
    let [size, count, alone] = [0, 0, false];
    for (const message of this.outbox) {
      size += message.payload.length;
      if (count && (message.isolation === OWN_EXCHANGE || size > BATCH_CHARACTERS)) break;
      alone = message.isolation === OWN_EXCHANGE;
      this.outbox.delete(message);
      const key = message.isolation ? message : message.queue;
      if (pushes.has(key)) pushes.get(key).push(message);
      else pushes.set(key, [message]);
      if (alone || ++count === BATCH_MESSAGES) break;
    }
    // V8 links the discarded tables of a long-lived Set or Map, so their entries survive minor GCs.
    if (!this.outbox.size) this.outbox = new Set();
    return { pushes: [...pushes.values()], alone };
  }

  encodePush(messages) {
    const now = performance.now();
    const partition =
      this.partitions > 1 ? `"partition":"${Math.floor(Math.random() * this.partitions)}",` : "";
    let items = "";
    for (const { expiresAt, payload } of messages) {
      const ttlMs = Math.max(0, Math.ceil(expiresAt - now)) + TTL_MARGIN_MS;
      items += `${items && ","}{"ttlMs":${ttlMs},"payload":${payload}}`;
    }
    return `{"queue":${JSON.stringify(messages[0].queue)},${partition}"messages":[${items}]}`;
  }

  /** Sends one batch. Throws if its pop fails. */
  async exchange(connection, primary) {
    const { pushes, alone } = this.takeBatch();
    let pop = "";
    if (primary && !alone && !this.closing && this.demand() > 0) {
      const timeoutMs = pushes.length ? POLL_WITH_PUSHES_MS : POLL_MS;
      const wait = this.starting ? "" : `,"wait":true,"timeout":${timeoutMs}`;
      pop = `,"pop":{${this.source},"autoAck":true,"batch":${this.demand()}${wait}}`;
      this.polling = true;
    }
    if (this.outbox.size) this.wake();
    const body = `{"pushes":[${pushes.map(this.encodePush, this).join()}]${pop}}`;
    const isValid = (json) =>
      pushes.every((_, index) => json.pushes?.[index]?.status) && (!pop || json.pop?.status);
    let response;
    try {
      response = await connection.request("POST", "exchange", body, isValid);
    } catch (error) {
      const messages = pushes.flat();
      if ([400, 413].includes(error.status) && messages.length > (pop ? 0 : 1)) {
        return this.requeue(messages, OWN_EXCHANGE);
      }
      for (const message of messages) this.onFailed(message, error);
      if (pop) throw error;
      return;
    }
    pushes.forEach((messages, index) => {
      const part = response.pushes[index];
      if (part.status === 201) this.onPushed?.(messages);
      else if (part.code === "queue_full" && messages.length > 1) this.requeue(messages, OWN_PUSH);
      else for (const message of messages) this.onFailed(message, errorOf(part));
    });
    if (!pop) return;
    if (response.pop.status !== 200) throw errorOf(response.pop);
    this.starting?.resolve();
    this.starting = null;
    this.polling = false;
    for (const { payload } of response.pop.messages) this.onPopped(payload);
  }

  requeue(messages, isolation) {
    for (const message of messages) message.isolation = isolation;
    this.outbox = new Set([...messages.filter((message) => !message.settled), ...this.outbox]);
    this.wake();
  }
}
