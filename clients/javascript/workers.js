// Runs a handler for each job of a queue. docs/reference/jobs.md has the rules.

import { ApplicationError, QueenError, closedError } from "./errors.js";
import { isOutage, isTransient, segment } from "./http.js";
import { checkReceived } from "./payloads.js";
import { platform } from "./platform.js";
import { describe, nameHandler } from "./service.js";
import { isStream } from "./streams.js";
import { sleep, within } from "./timers.js";
import { EphemeralJob, Job, commit } from "./transactions.js";

const POLL_MS = 5000;
// The jobs in the response to an aborted pop would stay leased, so it gets this long to arrive.
const STOP_GRACE_MS = 250;
const RELEASE_TIMEOUT_MS = 1000;
// A partition gives up its slot after this time, so that it cannot starve others.
const BATCH_TIME_MAX_MS = 1000;
const ERROR_LENGTH_MAX = 1000;

function isTemporary(error) {
  if (error.status === 429) return !error.message.includes("can never fit");
  return isTransient(error) || [401, 503].includes(error.status) || /_(quota_exceeded|disabled)$/.test(error.code);
}

/** During an outage, a long poll gets 429. With 503, the broker has no database. */
const delaysStart = (error) =>
  isTemporary(error) && error.status !== 401 && !(error.status === 503 && error.code === "durable_unavailable");

/** Subclasses define `pop(count, query, options)`, `dispatch(messages)` and `release(message)`. */
class Worker {
  /** Maps each slot in use to the promise of its end. A slot has a `message`, and the `controller` of its job. */
  slots = new Map();
  isStopping = false;
  /** Resolves after the last pop. */
  popping = null;
  #isClosed = false;
  #pops = new AbortController();
  #onSlotFreed = null;
  /** The last problem of each request that is being repeated. */
  #problems = new Map();

  constructor(http, queue, handler, options) {
    Object.assign(this, { http, queue, handler, options: { ...options }, fields: { queue } });
    nameHandler(this);
  }

  async start() {
    const firstPop = this.#poll(1, delaysStart);
    // Later pops fail only when the worker stops.
    this.popping = platform.isolate(() => this.#keepPopping(firstPop)).catch(() => {});
    await firstPop;
  }

  abort(reason) {
    this.isStopping = true;
    within(STOP_GRACE_MS, this.popping).then(() => this.#pops.abort(reason));
  }

  async close(timeoutMs) {
    this.onStopped();
    this.abort(closedError());
    this.#onSlotFreed?.();
    await this.popping;
    await within(timeoutMs, Promise.all(this.slots.values()));
    this.#isClosed = true;
    const slots = [...this.slots.keys()];
    for (const { controller } of slots) controller.abort(closedError());
    await within(RELEASE_TIMEOUT_MS, Promise.allSettled(slots.map(({ message }) => this.release(message))));
    for (const slot of slots) slot.free();
  }

  async #keepPopping(firstPop) {
    const messages = await firstPop;
    // A handler may refer to the result of `work`, so that must resolve first.
    await sleep(0);
    this.dispatch(messages);
    while (!this.isStopping) {
      if (this.slots.size < this.options.concurrency) this.dispatch(await this.#poll(POLL_MS, () => !this.isStopping));
      else await new Promise((resolve) => (this.#onSlotFreed = resolve));
    }
  }

  async #poll(waitMs, isRepeated) {
    const count = this.options.concurrency - this.slots.size;
    const options = { waitMs, isRepeated, signal: this.#pops.signal };
    return (await this.pop(count, { wait: true, timeout: waitMs }, options))?.messages ?? [];
  }

  /** Like `Http.send`, without a time limit. A problem is reported once for all requests that it delays. */
  send(method, path, body, { isRepeated = isTemporary, ...options } = {}) {
    const shouldRetry = (error) => {
      const isRejected = error.status === 401 && !this.http.connection.canRenewToken;
      if (isRejected) this.http.connection.onRejected(error);
      if (this.#isClosed || (isRejected && this.isStopping) || !isRepeated(error)) return false;
      const problem = isOutage(error) ? "outage" : error.code;
      const isNew = ![...this.#problems.values()].includes(problem);
      if (isNew) this.report(error.code, `${error.code}: ${error.message}; retrying`);
      this.#problems.set(options, problem);
      return true;
    };
    const response = this.http.send(method, path, body, { ...options, canResend: true, shouldRetry });
    return response.finally(() => this.#problems.delete(options));
  }

  /** Calls `run` with a new slot, and resolves when that is free again. */
  async occupy(message, run) {
    const slot = { message, controller: new AbortController() };
    this.slots.set(slot, new Promise((resolve) => (slot.free = resolve)));
    const onError = (error) => this.report(error.code, `cannot ack a job, which will run again: ${error.message}`);
    run(slot).catch(onError).then(slot.free);
    await this.slots.get(slot);
    this.slots.delete(slot);
    this.#onSlotFreed?.();
  }

  /** Returns the text of the handler's error, if any. `isInHandlerOf` looks for this name. */
  runQueenHandler = async (job) => {
    let prefix = "invalid payload: ";
    try {
      checkReceived(job.payload);
      prefix = "";
      const result = await platform.isolate(() => this.handler.call(undefined, job));
      if (result instanceof ApplicationError) throw result;
      if (isStream(result)) throw new TypeError("the handler of a job must not be a generator");
    } catch (error) {
      if (!job.signal.aborted) return this.reportFailure(error, prefix);
    }
  };

  /** Returns the error's text, in a form that the broker can store. */
  reportFailure(cause, prefix = "") {
    const text = prefix + (describe(cause) || "the handler failed");
    const message = `the handler of "${this.queue}" failed: ${text}`;
    this.http.connection.report(new QueenError("handler_error", message, { cause }));
    return text.slice(0, ERROR_LENGTH_MAX).replace(/\0|\p{Surrogate}/gu, "?");
  }

  report(code, text) {
    if (!this.#isClosed) this.http.connection.report(new QueenError(code, `"${this.queue}": ${text}`));
  }
}

/** Each message takes a slot. */
export class EphemeralWorker extends Worker {
  pop(batch, wait, options) {
    const query = { queue: this.queue, group: this.options.group, batch, ...wait };
    return this.send("GET", "/api/v1/ephemeral/pop", null, { ...options, query });
  }

  dispatch(messages) {
    for (const message of messages) this.occupy(message, (slot) => this.#runJob(slot));
  }

  release(message) {
    return this.#ack(message, "failed");
  }

  async #runJob({ message, controller: { signal } }) {
    const { payload, partition, id: key, attempts: attempt } = message;
    const failure = await this.runQueenHandler(new EphemeralJob(payload, { partition, key, attempt, signal }));
    if (!signal.aborted) await this.#ack(message, failure ? "failed" : "completed");
  }

  async #ack({ id, attempts }, status) {
    const body = { queue: this.queue, group: this.options.group, acks: [{ id, attempts, status }] };
    const history = {};
    const { results } = await this.send("POST", "/api/v1/ephemeral/ack", body, { history });
    const isLost = results[0].outcome === "unknown" && !history.unknown;
    if (isLost) this.report("cancelled", `lost the lease of job ${id}; raise the queue's leaseSeconds`);
  }
}

function toAck({ transactionId, partitionId, leaseId, consumerGroup }, fields) {
  return { transactionId, partitionId, leaseId, consumerGroup, ...fields };
}

/** The messages that a pop has taken from one partition are a batch, which runs in order in one slot. */
export class DurableWorker extends Worker {
  #leaseSeconds = Math.ceil((this.options.leaseMs ?? 30_000) / 1000);

  pop(partitions, wait, options) {
    const group = { consumerGroup: this.options.group, subscriptionMode: "all" };
    const query = { ...group, ...wait, partitions, autopilot: true, leaseSeconds: this.#leaseSeconds };
    return this.send("GET", `/api/v1/pop/queue/${segment(this.queue)}`, null, { ...options, query });
  }

  dispatch(messages) {
    if (!messages.length) return;
    const batches = new Map(messages.map(({ partitionId }) => [partitionId, []]));
    for (const message of messages) batches.get(message.partitionId).push(message);
    const ends = [...batches.values()].map((batch) => this.occupy(batch[0], (slot) => this.#runBatch(slot, batch)));
    const finished = new AbortController();
    Promise.all(ends).then(() => finished.abort());
    this.#keepLease(messages[0].leaseId, finished.signal).catch(() => {});
  }

  /** Returns a message and the rest of its batch to the queue, without spending a retry. */
  async release(message) {
    // This worker's last pop would receive them again.
    if (this.isStopping) await this.popping;
    const ack = toAck(message, { status: "retry" });
    // The broker counts a message that is returned on its own towards `maxDeliveries`.
    await this.#ack([ack, ack]);
  }

  /** Only the broker knows when a lease is lost, because leases can outlast an outage. */
  async #keepLease(id, signal) {
    const [body, options] = [{ seconds: this.#leaseSeconds }, { signal, isRepeated: () => true }];
    do await sleep((1000 * this.#leaseSeconds) / 3, signal);
    while ((await this.send("POST", `/api/v1/lease/${id}/extend`, body, options)).success);
    const reason = new QueenError("cancelled", "the lease of the job is lost");
    for (const { message, controller } of this.slots.keys()) if (message.leaseId === id) controller.abort(reason);
  }

  async #runBatch(slot, messages) {
    const deadline = performance.now() + BATCH_TIME_MAX_MS;
    let continues = true;
    for (const message of messages) {
      Object.assign(slot, { message, controller: new AbortController() });
      if (this.isStopping || !continues) return this.release(message);
      const { data, partition, transactionId: key, producerSub: subject } = message;
      // The broker counts the deliveries of only the first.
      const attempt = message === messages[0] ? message.deliveryAttempt : 1;
      const job = new Job(data, { partition, key, attempt, subject, signal: slot.controller.signal });
      let error = await this.runQueenHandler(job);
      Object.freeze(job.writes);
      if (job.signal.aborted) return this.#reportLost(key);
      try {
        if (!error) continues = (await this.#commit(job, message)) && performance.now() < deadline;
      } catch (cause) {
        if (job.signal.aborted) return;
        error = this.reportFailure(cause);
      }
      // This also releases the rest of the batch.
      if (error) return this.#ack([toAck(message, { status: "failed", error })]);
    }
  }

  /** Returns whether the lease is known to be intact. Throws if the writes are rejected. */
  async #commit({ writes, key, signal }, message) {
    const [acks, history] = [[toAck(message, { type: "ack" })], {}];
    try {
      const isApplied = await commit(this, writes, acks, { history });
      if (!isApplied) await commit(this, [], acks, { history });
      return !signal.aborted;
    } catch (error) {
      if (error.code !== "rejected_ack") throw error;
      if (!history.unknown) this.#reportLost(key);
      else this.report("outcome_unknown", `outcome_unknown: job ${key} was either committed or will run again`);
      return false;
    }
  }

  #reportLost(key) {
    this.report("cancelled", `lost the lease of job ${key}; nothing was committed`);
  }

  #ack(acknowledgments) {
    return this.send("POST", "/api/v1/ack/batch", { acknowledgments, consumerGroup: this.options.group });
  }
}
