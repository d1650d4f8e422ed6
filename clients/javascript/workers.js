// Runs a handler for each job of a queue. docs/reference/libraries.md#workers has the rules.
// A *failure* is the fields of a negative ack.

import { SharedAcks, ephemeralAck } from "./acks.js";
import { ApplicationError, PermanentError, QueenError, closedError } from "./errors.js";
import { RequestLimit, isOutage, segment } from "./http.js";
import { Lease } from "./lease.js";
import { checkReceived } from "./payloads.js";
import { platform } from "./platform.js";
import { describe, nameHandler } from "./service.js";
import { SharedCommits } from "./shared_commits.js";
import { discardStream, isStream } from "./streams.js";
import { backoffMs, sleep, waitWhile, within } from "./timers.js";
import { Job, commit } from "./transactions.js";

const POLL_MS = 5000;
// The jobs in the response to an aborted pop would stay leased, so it gets this long to arrive.
const STOP_GRACE_MS = 250;
// Each request in progress needs a connection. Fewer would slow the commits to a distant broker.
const REQUESTS_MAX = 64;
const RELEASE_TIMEOUT_MS = 1000;
// A partition gives up its slot after this time, so that it cannot starve others.
const BATCH_TIME_MAX_MS = 1000;
// After more failed jobs in a row, pops are delayed, so that a broken worker leaves the jobs to others.
const FAILURES_WITHOUT_DELAY = 3;
// A job whose retries last this long survives a broken worker, so its failure delays no pop.
const LONG_RETRY_WINDOW_MS = 500_000;
// About nine minutes of retries, for a queue that sets no limit.
const RETRY_LIMIT = 20;
// A job with this many expired leases may be crashing its workers, and runs alone.
const SUSPECT_EXPIRED_LEASES = 2;
// A cancelled handler that still runs after this time is reported.
const CANCEL_TIMEOUT_MS = 1000;
// A longer `setTimeout` would fire at once.
const TIMER_MAX_MS = 2 ** 31 - 1;
// An ephemeral worker remembers this many completed jobs, for redeliveries that wait behind other partitions.
const COMPLETED_IDS_MIN = 1000;
const ERROR_LENGTH_MAX = 1000;
const RETRY = { status: "retry" };

function isTemporary(error) {
  if ([401, 429, 503].includes(error.status)) return !error.permanent;
  return isOutage(error) || /^(kv|timers)_(quota_exceeded|disabled)$/.test(error.code);
}

/** During an outage, a long poll gets 429. With 503, the broker has no database. */
const delaysStart = (error) =>
  isTemporary(error) && error.status !== 401 && !(error.status === 503 && error.code === "durable_unavailable");

const describeJob = ({ key, partition, attempt }) => `job "${key}" (partition "${partition}", attempt ${attempt})`;

/** Subclasses define `popTarget(slots)`, `dispatch(messages)` and `release(message)`. */
class Worker {
  /** Those in use. Each has a `message`, the `controller` of its job, and `freed`, which `free` resolves. */
  slots = new Set();
  /** Since the last job that succeeded. */
  failures = 0;
  isStopping = false;
  /** Resolves after the last pop. */
  popping = null;
  #isClosed = false;
  #pops = new AbortController();
  #onSlotFreed = null;
  #requestLimit = new RequestLimit(REQUESTS_MAX);
  /** The last problem of each request that is being repeated. */
  #problems = new Map();

  constructor(connection, queue, handler, options, http) {
    Object.assign(this, { connection, http, queue, handler, options: { ...options }, fields: { queue } });
    this.isolation = connection.isolation;
    nameHandler(this);
  }

  async start() {
    const firstPop = this.#pop(1, delaysStart);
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
    await within(timeoutMs, Promise.all([...this.slots].map(({ freed }) => freed)));
    if (this.slots.size) this.report("closed", `close timed out; unfinished jobs: ${this.slots.size}`);
    this.#isClosed = true;
    for (const { controller } of this.slots) controller.abort(closedError());
    // A handler that ignores its timeout keeps its lease, which gives the process time to exit.
    const cancelled = [...this.slots].filter(({ controller }) => controller.signal.reason.code !== "timeout");
    // A slot whose job has finished and is being acked must release only the batch that the response may bring.
    const releases = cancelled.map(({ isAcking, freed, message }) => (isAcking ? freed : this.release(message)));
    await within(RELEASE_TIMEOUT_MS, Promise.allSettled(releases));
    for (const slot of this.slots) slot.free();
  }

  /** Resolves after the last pop, once every remaining handler is cancelled. */
  waitForActiveHandlers() {
    return this.popping.then(() => waitWhile(() => [...this.slots].some((slot) => !slot.controller.signal.aborted)));
  }

  async #keepPopping(firstPop) {
    const messages = await firstPop;
    // A handler may refer to the result of `work`, so that must resolve first.
    await sleep(0);
    this.dispatch(messages);
    while (!this.isStopping) {
      if (this.slots.size >= this.options.concurrency) await new Promise((resolve) => (this.#onSlotFreed = resolve));
      const excessFailures = this.failures - FAILURES_WITHOUT_DELAY;
      if (excessFailures > 0) await sleep(backoffMs(excessFailures), [this.#pops.signal]);
      await waitWhile(() => this.isolation.suspects.size, this.#pops.signal);
      if (!this.isStopping) this.dispatch(await this.#pop(POLL_MS, () => !this.isStopping));
    }
  }

  async #pop(waitMs, isRepeated) {
    const { path, query } = this.popTarget(this.options.concurrency - this.slots.size);
    return (await this.send("GET", path, { query, waitMs, isRepeated, signal: this.#pops.signal }))?.messages ?? [];
  }

  /** Like `Http.send`, without a time limit. A problem is reported once for all requests that it delays. */
  send(method, path, { isRepeated = isTemporary, limit = this.#requestLimit, ...options }) {
    const shouldRetry = (error) => {
      const isRejected = error.status === 401 && !this.connection.canRenewToken;
      if (isRejected) this.connection.onRejected(error);
      if (this.#isClosed || (isRejected && this.isStopping) || !isRepeated(error)) return false;
      const problem = isOutage(error) ? "outage" : error.code;
      const isNew = ![...this.#problems.values()].includes(problem);
      if (isNew) this.report(error.code, `${error.code}: ${error.message}; retrying`);
      this.#problems.set(options, problem);
      return true;
    };
    const response = this.http.send(method, path, { ...options, limit, canResend: true, shouldRetry });
    return response.finally(() => this.#problems.delete(options));
  }

  /** Calls `run` with a new slot, which is free again when that has ended. */
  occupy(message, run) {
    const { promise, resolve: free } = Promise.withResolvers();
    const slot = { message, controller: new AbortController(), isAcking: false, free };
    slot.freed = promise.then(() => {
      this.slots.delete(slot);
      this.#onSlotFreed?.();
    });
    this.slots.add(slot);
    const onError = (error) => this.report(error.code, `cannot ack a job, which will run again: ${error.message}`);
    run(slot).catch(onError).then(slot.free);
  }

  /**
   * Returns the job's failure, if any. It waits even for a cancelled handler, which thus cannot overlap
   * the job's next attempt. `isInHandlerOf` looks for this name.
   */
  runQueenHandler = async (job, controller) => {
    const stopTimers = this.#startTimers(job, controller);
    try {
      job.signal.throwIfAborted();
      checkReceived(job.payload);
      const result = await platform.isolate(() => this.handler.call(undefined, job));
      if (isStream(result)) await discardStream(result);
      job.signal.throwIfAborted();
      if (result instanceof ApplicationError || result instanceof PermanentError) throw result;
      if (isStream(result)) throw new TypeError("the handler of a job must not be a generator");
      stopTimers();
    } catch (error) {
      stopTimers();
      const { aborted, reason } = job.signal;
      if (aborted) return reason.code === "timeout" ? this.reportFailure(job, reason) : RETRY;
      if (!(error instanceof QueenError && error.read && isTemporary(error))) return this.reportFailure(job, error);
      // A failed KV read is no fault of the job, which is released once keys can be read again.
      const isRepeated = (next) => isTemporary(next) && !this.isStopping;
      await this.send("POST", "/api/v1/kv", { body: [error.read], isRepeated }).catch(() => {});
      return RETRY;
    }
  };

  /** Cancels a handler at its timeout, and reports one that then does not end. Returns a function that stops this. */
  #startTimers(job, controller) {
    const { timeoutMs } = this.options;
    const onTimeout = () => controller.abort(new QueenError("timeout", `the handler timed out after ${timeoutMs} ms`));
    const onNotStopped = () => {
      const { code, message } = job.signal.reason;
      this.report(code, `${message}, but ${describeJob(job)} has not stopped; it keeps its slot until it does`);
      this.isolation.stopWaitingFor(job);
    };
    let timer = timeoutMs && setTimeout(onTimeout, Math.min(timeoutMs, TIMER_MAX_MS));
    const onAbort = () => {
      clearTimeout(timer);
      timer = setTimeout(onNotStopped, this.#isClosed ? 0 : CANCEL_TIMEOUT_MS);
    };
    job.signal.addEventListener("abort", onAbort);
    return () => {
      clearTimeout(timer);
      job.signal.removeEventListener("abort", onAbort);
    };
  }

  /** Returns the failure, with its text in a form that the broker can store. */
  reportFailure(job, cause) {
    const text = cause instanceof QueenError ? `${cause.code}: ${cause.message}` : describe(cause) || "no message";
    const message = `"${this.queue}": ${describeJob(job)} failed with ${cause?.constructor?.name}: ${text}`;
    this.connection.report(new QueenError("handler_error", message, { cause }));
    const status = cause instanceof PermanentError ? "dlq" : "failed";
    return { status, error: text.slice(0, ERROR_LENGTH_MAX).replace(/\0|\p{Surrogate}/gu, "?") };
  }

  report(code, text) {
    if (!this.#isClosed) this.connection.report(new QueenError(code, `"${this.queue}": ${text}`));
  }
}

/** A lease cannot be extended, so a message can be delivered again while its job runs, or after it has ended. */
export class EphemeralWorker extends Worker {
  #acks = new SharedAcks((acks) => this.#sendAcks(acks));
  /** By id, each message whose job has not ended, with the `attempts` of its newest delivery. */
  #running = new Map();
  #completed = new Set();
  // A new iterator would have to skip the deleted ids each time.
  #oldestCompleted = this.#completed.values();
  // Each slot can complete one job while an ack is in flight, and another during the pop that crosses it.
  #completedMax = COMPLETED_IDS_MIN + 2 * this.options.concurrency;

  popTarget(batch) {
    return { path: "/api/v1/ephemeral/pop", query: { queue: this.queue, group: this.options.group, batch } };
  }

  dispatch(messages) {
    for (const message of messages) {
      if (this.#completed.has(message.id)) this.occupy(message, () => this.release(message));
      else if (this.#running.has(message.id)) this.#running.get(message.id).attempts = message.attempts;
      else this.occupy(message, ({ controller }) => this.#runJob(message, controller));
    }
  }

  /** Acks a message as failed, unless its job has completed. Resolves to whether the lease was lost. */
  release(message) {
    return this.#acks.send(ephemeralAck(message, this.#completed.has(message.id) ? "completed" : "failed"));
  }

  async #runJob(message, controller) {
    const { payload, partition, id, attempts } = message;
    const job = { payload, partition, key: id, attempt: attempts, signal: controller.signal };
    this.#running.set(id, message);
    const mayStart = await this.isolation.enter(job, () => this.isStopping);
    const failure = mayStart ? await this.runQueenHandler(job, controller) : RETRY;
    this.isolation.leave(job);
    // This precedes the ack, because the retry of a failure can arrive before the ack's response.
    this.#running.delete(id);
    this.failures = failure ? this.failures + 1 : 0;
    // Without dead letters, only completing a job ends its retries.
    if (!failure || failure.status === "dlq") this.#completed.add(id);
    if (this.#completed.size > this.#completedMax) this.#completed.delete(this.#oldestCompleted.next().value);
    // `close` releases the jobs that it cancels.
    if (job.signal.reason?.code === "closed") return;
    const isLost = await this.release(message);
    if (isLost) this.report("cancelled", `lost the lease of job ${id}; raise the queue's leaseSeconds`);
  }

  async #sendAcks(acks) {
    const body = { queue: this.queue, group: this.options.group, acks };
    const history = {};
    const { results } = await this.send("POST", "/api/v1/ephemeral/ack", { body, history });
    return results.map(({ outcome }) => outcome === "unknown" && !history.unknown);
  }
}

const toAck = ({ transactionId, partitionId, leaseId, consumerGroup }) => ({
  transactionId,
  partitionId,
  leaseId,
  consumerGroup,
});

/** The messages that a pop has taken from one partition are a batch, which runs in order in one slot. */
export class DurableWorker extends Worker {
  #leaseSeconds = Math.ceil((this.options.leaseMs ?? 30_000) / 1000);
  // Lease extensions do not wait behind slow commits.
  #extensionLimit = new RequestLimit(REQUESTS_MAX);
  // Failures are sent alone, because the broker treats several in one request as a failed batch.
  #completions = new SharedAcks((completions) => this.#sendCompletions(completions));
  #commits = new SharedCommits((writes, acks) => this.#attemptCommit(writes, acks));
  #query = { consumerGroup: this.options.group, leaseSeconds: this.#leaseSeconds, autopilot: true };

  popTarget(partitions) {
    const query = { ...this.#query, subscriptionMode: "all", partitions };
    return { path: `/api/v1/pop/queue/${segment(this.queue)}`, query };
  }

  dispatch(messages) {
    for (const batch of this.#split(messages)) this.occupy(batch.messages[0], (slot) => this.#runSlot(slot, batch));
  }

  /** Returns the `messages` of each partition, with their `lease`. */
  #split(messages) {
    if (!messages.length) return [];
    const partitions = [...Map.groupBy(messages, ({ partitionId }) => partitionId).values()];
    const keep = (lease, signal) => this.#keepLease(lease, signal);
    const lease = new Lease(messages[0].leaseId, partitions.length, (1000 * this.#leaseSeconds) / 3, keep);
    return partitions.map((messages) => ({ messages, lease }));
  }

  async #runSlot(slot, batch) {
    let lease = null;
    const endBatch = () => {
      lease?.endBatch();
      lease = null;
    };
    // `close` frees the slot of a handler that does not end.
    slot.freed.then(endBatch);
    while (batch) {
      lease = batch.lease;
      batch = await this.#runBatch(slot, batch).finally(endBatch);
    }
  }

  /**
   * Returns a message and the rest of its batch to the queue, by default without spending a retry.
   * Resolves to whether the broker has accepted that.
   */
  async release(message, failure = RETRY) {
    // This worker's last pop would receive them again.
    if (this.isStopping) await this.popping;
    const ack = { ...toAck(message), ...failure };
    // The broker counts a message that is returned on its own towards `maxDeliveries`.
    if (failure === RETRY) return (await this.#ack(ack, ack))[0].success;
    const [{ success, retryWindowMs = 0 }] = await this.#ack({ ...ack, defaultRetryLimit: RETRY_LIMIT });
    this.failures = retryWindowMs < LONG_RETRY_WINDOW_MS ? this.failures + 1 : 0;
    return success;
  }

  /** A skip of the first message can leave the others leased, for as long as other batches extend the lease. */
  async #releaseAll([first, ...rest], lease, failure) {
    if ((await this.release(first, failure)) || !rest.length) return;
    await this.#extend(lease);
    const held = rest.filter((message) => lease.holds(message));
    if (held.length) await this.#releaseAll(held, lease);
  }

  #ack(...acknowledgments) {
    return this.send("POST", "/api/v1/ack/batch", { body: { acknowledgments, consumerGroup: this.options.group } });
  }

  /** Only the broker knows when a lease is lost, because leases can outlast an outage. */
  async #keepLease(lease, signal) {
    const options = { signal, limit: this.#extensionLimit, isRepeated: () => true };
    while (await this.#extend(lease, {}, options)) await sleep((1000 * this.#leaseSeconds) / 3, [signal]);
  }

  /** Cancels the jobs that the lease has lost. Returns whether it still holds any. */
  async #extend(lease, fields, options) {
    const body = { seconds: this.#leaseSeconds, ...fields };
    const { success, partitions } = await this.send("POST", `/api/v1/lease/${lease.id}/extend`, { body, ...options });
    lease.update(partitions);
    return success;
  }

  /** Returns the slot's next batch, if the last ack has popped one. */
  async #runBatch(slot, { messages, lease }) {
    const deadline = performance.now() + BATCH_TIME_MAX_MS;
    let continues = true;
    for (const [index, message] of messages.entries()) {
      const release = (failure) => this.#releaseAll(messages.slice(index), lease, failure);
      slot.message = message;
      slot.controller = new AbortController();
      if (this.isStopping || !continues || !lease.holds(message)) return release(RETRY);
      const { data, partition, transactionId: key, producerSub: subject } = message;
      // The broker counts the deliveries of only the first.
      const { deliveryAttempt: attempt = 1, expiredLeases = 0 } = message === messages[0] ? message : {};
      const job = new Job(data, { partition, key, attempt, subject, signal: slot.controller.signal });
      const failure = await this.#attempt(job, slot, lease, expiredLeases).finally(() => this.isolation.leave(job));
      if (job.signal.reason?.code === "cancelled") this.#reportLostLease(key);
      if (failure) return release(failure);
      try {
        const { isAcked, nextBatch } = await this.#commit(job.writes, slot, message === messages.at(-1));
        this.failures = 0;
        if (nextBatch) return nextBatch;
        continues = isAcked && !job.signal.aborted && performance.now() < deadline;
      } catch (error) {
        // A temporary error ends a commit only when the worker closes.
        return release(isTemporary(error) || job.signal.aborted ? RETRY : this.reportFailure(job, error));
      }
    }
  }

  /** Returns the job's failure, if any. A suspect runs alone. Meanwhile, other jobs are left to other clients. */
  async #attempt(job, { message, controller }, lease, expiredLeases) {
    const isSuspect = expiredLeases >= SUSPECT_EXPIRED_LEASES;
    if (isSuspect) this.report("worker_lost", `${describeJob(job)} must run alone: its lease has expired repeatedly`);
    else if (this.isolation.suspects.size) return RETRY;
    const givesUp = () => this.isStopping || job.signal.aborted || !lease.holds(message);
    if (!(await this.isolation.enter(job, givesUp, isSuspect))) return RETRY;
    // A crash cannot be reported afterwards, so it is counted in advance.
    if (isSuspect) await this.#setExpiredLeases(message, lease, this.isolation.countCrash(job, expiredLeases));
    if (!lease.holds(message)) return RETRY;
    lease.watch(message, controller);
    const failure = await this.runQueenHandler(job, controller);
    lease.unwatch(message);
    Object.freeze(job.writes);
    if (isSuspect) await this.#setExpiredLeases(message, lease, 0);
    return failure;
  }

  #setExpiredLeases({ partitionId }, lease, count) {
    return this.#extend(lease, { expiredLeases: { [partitionId]: count } });
  }

  /** Returns `isAcked`, which is false if the ack is rejected, and any `nextBatch`. Throws if the writes are rejected. */
  async #commit(writes, slot, isLast) {
    const ack = toAck(slot.message);
    slot.isAcking = !writes.length;
    const outcome = await (writes.length ? this.#commits.send(writes, ack) : this.#completions.send({ ack, isLast }));
    slot.isAcking = false;
    if (outcome.isAcked) return outcome;
    // After a shared request has failed, the commit is repeated alone, so that any error is this job's own.
    const history = { unknown: outcome.unknown };
    try {
      if (await commit(this, writes, [ack], { history })) return { isAcked: true };
      return this.#commit([], slot, isLast); // Its once marker exists.
    } catch (error) {
      if (error.code !== "rejected_ack") throw error;
      const key = ack.transactionId;
      if (!history.unknown) this.#reportLostLease(key);
      else this.report("outcome_unknown", `outcome_unknown: job ${key} was either committed or will run again`);
      return { isAcked: false };
    }
  }

  async #attemptCommit(writes, acks) {
    const history = {};
    // Any of the jobs may have caused an error.
    const isAcked = await commit(this, writes, acks, { history, isRepeated: () => false }).catch(() => false);
    return { isAcked, ...history };
  }

  /**
   * Takes each `ack` with `isLast`, whether it ends its batch. The request also pops a batch for each of those slots.
   * Resolves to `isAcked` and `nextBatch` for each, with `unknown` as in the `history` of `Http.send`.
   */
  async #sendCompletions(completions) {
    const mayPop = !this.isStopping && !this.isolation.suspects.size;
    const partitions = mayPop ? completions.filter(({ isLast }) => isLast).length : 0;
    const request = { body: { acknowledgments: completions.map(({ ack }) => ack) }, history: {} };
    const query = { ...this.#query, partitions };
    // It gets the time of a pop, because the jobs in an unread response would stay leased.
    const response = partitions
      ? this.send("POST", `/api/v1/ack/next/${segment(this.queue)}`, { ...request, query, extraAttemptMs: POLL_MS })
      : this.send("POST", "/api/v1/ack/batch", request).then((results) => ({ results }));
    // Any of the acks may have caused an error. There are no messages unless all are accepted.
    const { results, messages = [] } = (await response.catch(() => null)) ?? {};
    const batches = this.#split(messages);
    return completions.map(({ isLast }, index) => ({
      // Success includes a no-op: the lease is still held, and an earlier attempt has completed the job.
      isAcked: results?.[index]?.success,
      unknown: request.history.unknown,
      nextBatch: isLast ? batches.shift() : undefined,
    }));
  }

  #reportLostLease(key) {
    this.report("cancelled", `lost the lease of job ${key}; nothing was committed`);
  }
}
