// @ts-check
// The worker of an ephemeral queue.

import { SharedAcks, ephemeralAck } from "./acks.js";
import { Cancellation } from "./cancellation.js";
import { withQuery } from "./request.js";
import { POLL_MS, RETRY, Worker } from "./workers.js";

// A worker remembers this many completed jobs, for redeliveries that wait behind other partitions.
const COMPLETED_IDS_MIN = 1000;

/**
 * @typedef {import("queen-rpc").EphemeralMessage} Message
 * @typedef {{ message: Message, cancellation: Cancellation, isAcking: boolean }} Slot
 * @typedef {{ id: string, status: string }} Ack
 * @typedef {{ isLost: boolean, next?: Message }} AckResult `next` is a message for the slot of the acked one.
 */

class EphemeralJob {
  /** An own property, so that a copy of the job has it too. */
  static #SIGNAL = {
    enumerable: true,
    /** @this {EphemeralJob} */
    get() {
      return this.#cancellation.signal;
    },
  };
  #cancellation;

  /**
   * @param {Message} message
   * @param {Cancellation} cancellation
   */
  constructor({ payload, partition, id, attempts }, cancellation) {
    this.payload = payload;
    this.partition = partition;
    this.key = id;
    this.attempt = attempts;
    this.#cancellation = cancellation;
    Object.defineProperty(this, "signal", EphemeralJob.#SIGNAL);
  }
}

/** A lease cannot be extended, so a message can be delivered again while its job runs, or after it has ended. */
export class EphemeralWorker extends Worker {
  #acks = new SharedAcks((/** @type {Ack[]} */ acks) => this.#sendAcks(acks));
  /** @type {Map<string, Message>} By id, each message whose job has not ended, with the `attempts` of its newest delivery. */
  #running = new Map();
  /** @type {Set<string>} */
  #completed = new Set();
  // A new iterator would have to skip the deleted ids each time.
  #oldestCompleted = this.#completed.values();
  // Each slot can complete one job while an ack is in flight, and another during the pop that crosses it.
  #completedMax = COMPLETED_IDS_MIN + 2 * this.options.concurrency;
  #query = withQuery("", { queue: this.queue, group: this.options.group });

  /** @param {number} batch */
  popTarget(batch) {
    return `/api/v1/ephemeral/pop${this.#query}&batch=${batch}`;
  }

  /** @param {Message[]} messages */
  dispatch(messages) {
    for (const message of messages) {
      if (this.#needsSlot(message)) this.occupy(message, (/** @type {Slot} */ slot) => this.#runSlot(slot));
    }
  }

  /**
   * Acks a message as failed, unless its job has completed.
   * @param {Message} message
   * @returns {Promise<AckResult>}
   */
  release(message) {
    return this.#acks.send(ephemeralAck(message, this.#completed.has(message.id) ? "completed" : "failed"));
  }

  /** The redelivery of a running job only updates its lease. @param {Message} message */
  #needsSlot({ id, attempts }) {
    const running = this.#running.get(id);
    if (running) running.attempts = attempts;
    return !running;
  }

  /** Runs the slot's message, and then each that the ack of the previous one has popped. @param {Slot} slot */
  async #runSlot(slot) {
    while (true) {
      const { message, cancellation } = slot;
      const isNew = !this.#completed.has(message.id);
      if (isNew) {
        const job = new EphemeralJob(message, cancellation);
        this.#running.set(message.id, message);
        const mayStart = this.isolation.tryEnter(job) || (await this.isolation.enter(job, () => this.isStopping));
        const failure = mayStart ? await this.runQueenHandler(job, cancellation) : RETRY;
        this.isolation.leave(job);
        this.#onJobEnded(message.id, failure);
        // `close` releases the jobs that it cancels.
        if (cancellation.reason?.code === "closed") return;
      }
      const { isLost, next } = await this.release(message);
      if (isLost && isNew)
        this.report("cancelled", `lost the lease of job ${message.id}; raise the queue's leaseSeconds`);
      if (!next || !this.#needsSlot(next)) return;
      slot.message = next;
      slot.cancellation = new Cancellation();
    }
  }

  /**
   * @param {string} id
   * @param {{ status: string } | undefined} failure
   */
  #onJobEnded(id, failure) {
    // This precedes the ack, because the retry of a failure can arrive before the ack's response.
    this.#running.delete(id);
    this.failures = failure ? this.failures + 1 : 0;
    // Without dead letters, only completing a job ends its retries.
    if (!failure || failure.status === "dlq") this.#completed.add(id);
    if (this.#completed.size > this.#completedMax) this.#completed.delete(this.#oldestCompleted.next().value ?? "");
  }

  /**
   * The request also pops a message for each slot that it frees, unless a failure may delay the next pop.
   * @param {Ack[]} acks
   * @returns {Promise<AckResult[]>}
   */
  async #sendAcks(acks) {
    const mayPop = this.mayPop() && !this.failures && acks.every(({ status }) => status === "completed");
    const path = mayPop ? `/api/v1/ephemeral/ack/next${this.#query}&batch=${acks.length}` : "/api/v1/ephemeral/ack";
    const history = { unknown: null };
    /** @type {{ results: { outcome: string }[], messages?: Message[] }} */
    const { results, messages } = await this.send("POST", path, {
      body: { queue: this.queue, group: this.options.group, acks },
      history,
      // It gets the time of a pop, because a repeat would deliver a large response again.
      extraAttemptMs: mayPop ? POLL_MS : 0,
      takesMessages: () => !this.isStopping,
    });
    return results.map(({ outcome }, index) => ({
      isLost: outcome === "unknown" && !history.unknown,
      next: messages?.[index],
    }));
  }
}
