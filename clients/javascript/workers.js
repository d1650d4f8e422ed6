// Runs a handler for each job of a queue. docs/reference/libraries.md#workers has the rules.
// A *failure* is the fields of a negative ack.

import { SharedAcks } from "./acks.js";
import { Cancellation } from "./cancellation.js";
import { ApplicationError, PermanentError, QueenError, closedError } from "./errors.js";
import { Lease } from "./lease.js";
import { segment } from "./options.js";
import { checkReceived } from "./payloads.js";
import { platform } from "./platform.js";
import { isOutage, withQuery } from "./request.js";
import { RequestLimit } from "./request_limit.js";
import { describe, nameHandler } from "./service.js";
import { SharedCommits } from "./shared_commits.js";
import { discardStream, isStream } from "./streams.js";
import { backoffMs, sleep, waitWhile, within } from "./timers.js";
import { Job, commit } from "./transactions.js";

export const POLL_MS = 5000;
// Limits the requests that wait for the database. Fewer would slow the commits to a distant broker.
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
const ERROR_LENGTH_MAX = 1000;
export const RETRY = { status: "retry" };

function isTemporary(error) {
  if ([401, 429, 503].includes(error.status)) return !error.permanent;
  return isOutage(error) || /^(kv|timers)_(quota_exceeded|disabled)$/.test(error.code);
}

/** During an outage, a long poll gets 429. With 503, the broker has no database. */
const delaysStart = (error) =>
  isTemporary(error) && error.status !== 401 && !(error.status === 503 && error.code === "durable_unavailable");

const describeJob = ({ key, partition, attempt }) => `job "${key}" (partition "${partition}", attempt ${attempt})`;

/** Subclasses define `popTarget(slots)`, `dispatch(messages)` and `release(message)`. */
export class Worker {
  /** Those in use. Each has a `message`, the `cancellation` of its job, and `freed`, which `free` resolves. */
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

  constructor(connection, queue, handler, options, { requests, isolation }) {
    this.connection = connection;
    this.requests = requests;
    this.isolation = isolation;
    this.queue = queue;
    this.handler = handler;
    this.options = { ...options };
    this.fields = { queue };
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
    this.#pops.abort(reason);
  }

  async close(timeoutMs) {
    this.onStopped();
    this.abort(closedError());
    this.#onSlotFreed?.();
    await this.popping;
    await within(timeoutMs, Promise.all([...this.slots].map(({ freed }) => freed)));
    if (this.slots.size) this.report("closed", `close timed out; unfinished jobs: ${this.slots.size}`);
    this.#isClosed = true;
    for (const { cancellation } of this.slots) cancellation.abort(closedError());
    // A handler that ignores its timeout keeps its lease, which gives the process time to exit.
    const cancelled = [...this.slots].filter(({ cancellation }) => cancellation.reason.code !== "timeout");
    // A slot whose job has finished and is being acked must release only the batch that the response may bring.
    const releases = cancelled.map(({ isAcking, freed, message }) => (isAcking ? freed : this.release(message)));
    await within(RELEASE_TIMEOUT_MS, Promise.allSettled(releases));
    for (const slot of this.slots) slot.free();
  }

  /** Resolves after the last pop, once every remaining handler is cancelled. */
  waitForActiveHandlers() {
    return this.popping.then(() => waitWhile(() => [...this.slots].some((slot) => !slot.cancellation.reason)));
  }

  /** Whether an ack may take further jobs. */
  mayPop() {
    return !this.isStopping && !this.isolation.suspects.size;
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
    const path = this.popTarget(this.options.concurrency - this.slots.size);
    return (await this.send("GET", path, { waitMs, isRepeated, signal: this.#pops.signal }))?.messages ?? [];
  }

  /**
   * Like `Requests.send`, without a time limit. A problem is reported once for all requests that it delays.
   * `options` must not be shared, because this completes them.
   */
  send(method, path, options) {
    const { isRepeated = isTemporary } = options;
    const shouldRetry = (error) => {
      const isRejected = error.status === 401 && !this.connection.credentials.tokens;
      if (isRejected) this.connection.onRejected(error);
      if (this.#isClosed || (isRejected && this.isStopping) || !isRepeated(error)) return false;
      const problem = isOutage(error) ? "outage" : error.code;
      const isNew = ![...this.#problems.values()].includes(problem);
      if (isNew) this.report(error.code, `${error.code}: ${error.message}; retrying`);
      this.#problems.set(options, problem);
      return true;
    };
    options.shouldRetry = shouldRetry;
    options.canResend = true;
    options.onEnded = () => this.#problems.delete(options);
    if (!options.isRenewal) options.limit = this.#requestLimit;
    return this.requests.send(method, path, options);
  }

  /** Calls `run` with a new slot, which is free again when that has ended. */
  occupy(message, run) {
    const { promise, resolve: free } = Promise.withResolvers();
    const slot = { message, cancellation: new Cancellation(), isAcking: false, free };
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
  runQueenHandler = async (job, cancellation) => {
    const stopTimers = this.#startTimers(job, cancellation);
    try {
      cancellation.throwIfAborted();
      checkReceived(job.payload);
      const result = await platform.isolate(() => this.handler.call(undefined, job));
      if (isStream(result)) await discardStream(result);
      cancellation.throwIfAborted();
      if (result instanceof ApplicationError || result instanceof PermanentError) throw result;
      if (isStream(result)) throw new TypeError("the handler of a job must not be a generator");
      stopTimers();
    } catch (error) {
      stopTimers();
      const { reason } = cancellation;
      if (reason) return reason.code === "timeout" ? this.reportFailure(job, reason) : RETRY;
      if (!(error instanceof QueenError && error.read && isTemporary(error))) return this.reportFailure(job, error);
      // A failed KV read is no fault of the job, which is released once keys can be read again.
      const isRepeated = (next) => isTemporary(next) && !this.isStopping;
      await this.send("POST", "/api/v1/kv", { body: [error.read], isRepeated }).catch(() => {});
      return RETRY;
    }
  };

  /** Cancels a handler at its timeout, and reports one that then does not end. Returns a function that stops this. */
  #startTimers(job, cancellation) {
    const { timeoutMs } = this.options;
    const onTimeout = () =>
      cancellation.abort(new QueenError("timeout", `the handler timed out after ${timeoutMs} ms`));
    let timer = timeoutMs && setTimeout(onTimeout, Math.min(timeoutMs, TIMER_MAX_MS));
    cancellation.onAbort = () => {
      clearTimeout(timer);
      timer = setTimeout(
        () => this.#reportNotStopped(job, cancellation.reason),
        this.#isClosed ? 0 : CANCEL_TIMEOUT_MS,
      );
    };
    return () => {
      if (timer) clearTimeout(timer);
      cancellation.onAbort = null;
    };
  }

  #reportNotStopped(job, { code, message }) {
    this.report(code, `${message}, but ${describeJob(job)} has not stopped; it keeps its slot until it does`);
    this.isolation.stopWaitingFor(job);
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

const toAck = ({ transactionId, partitionId, leaseId, consumerGroup }) => ({
  transactionId,
  partitionId,
  leaseId,
  consumerGroup,
});

/** The messages that a pop has taken from one partition are a batch, which runs in order in one slot. */
export class DurableWorker extends Worker {
  #leaseSeconds = Math.ceil((this.options.leaseMs ?? 30_000) / 1000);
  // Failures are sent alone, because the broker treats several in one request as a failed batch.
  #completions = new SharedAcks((completions) => this.#sendCompletions(completions));
  #commits = new SharedCommits((writes, acks) => this.#attemptCommit(writes, acks));
  #query = { consumerGroup: this.options.group, leaseSeconds: this.#leaseSeconds, autopilot: true };

  popTarget(partitions) {
    const query = { ...this.#query, subscriptionMode: "all", partitions };
    return withQuery(`/api/v1/pop/queue/${segment(this.queue)}`, query);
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
    const options = { signal, isRenewal: true, isRepeated: () => true };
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
      slot.cancellation = new Cancellation();
      if (this.isStopping || !continues || !lease.holds(message)) return release(RETRY);
      const { data, partition, transactionId: key, producerSub: subject } = message;
      // The broker counts the deliveries of only the first.
      const { deliveryAttempt: attempt = 1, expiredLeases = 0 } = message === messages[0] ? message : {};
      const job = new Job(data, { partition, key, attempt, subject, signal: slot.cancellation.signal });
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
  async #attempt(job, { message, cancellation }, lease, expiredLeases) {
    const isSuspect = expiredLeases >= SUSPECT_EXPIRED_LEASES;
    if (isSuspect) this.report("worker_lost", `${describeJob(job)} must run alone: its lease has expired repeatedly`);
    else if (this.isolation.suspects.size) return RETRY;
    const givesUp = () => this.isStopping || job.signal.aborted || !lease.holds(message);
    if (!(await this.isolation.enter(job, givesUp, isSuspect))) return RETRY;
    // A crash cannot be reported afterwards, so it is counted in advance.
    if (isSuspect) await this.#setExpiredLeases(message, lease, this.isolation.countCrash(job, expiredLeases));
    if (!lease.holds(message)) return RETRY;
    lease.watch(message, cancellation);
    const failure = await this.runQueenHandler(job, cancellation);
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
   * Resolves to `isAcked` and `nextBatch` for each, with `unknown` as in the `history` of a request.
   */
  async #sendCompletions(completions) {
    const partitions = this.mayPop() ? completions.filter(({ isLast }) => isLast).length : 0;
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
