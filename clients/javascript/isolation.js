// Lets a job run alone among the workers of one client, so that a crash shows which job has caused it.

import { POLL_INTERVAL_MS, sleep } from "./timers.js";

/** A *suspect* is a job that must run alone. Suspects start in order, and before any other job. */
export class Isolation {
  /** Those that wait or run. */
  suspects = new Set();
  #running = new Set();
  /** Of the suspects whose handler has not ended. */
  #crashCounts = new Map();

  /** Like `enter`, for a job that is no suspect. Returns false if it would have to wait. */
  tryEnter(job) {
    if (!this.suspects.size) this.#running.add(job);
    return !this.suspects.size;
  }

  /** Returns true once the job may start, or false once `givesUp()`. Call `leave` in either case. */
  async enter(job, givesUp, isSuspect = false) {
    if (isSuspect) this.suspects.add(job);
    while (this.suspects.size && (this.#running.size || job !== this.suspects.values().next().value)) {
      // Jobs wait here only after repeated crashes, so polling costs little.
      await sleep(POLL_INTERVAL_MS);
      if (givesUp()) return false;
    }
    this.#running.add(job);
    return true;
  }

  /** Returns the count that a suspect should have if the process crashes while it runs. */
  countCrash(job, expiredLeases) {
    // A suspect that ignores its timeout is the likelier cause, so it must reach the limit first.
    const isTied = [...this.#crashCounts.values()].includes(expiredLeases + 1);
    this.#crashCounts.set(job, isTied ? expiredLeases : expiredLeases + 1);
    return this.#crashCounts.get(job);
  }

  leave(job) {
    if (this.#crashCounts.size) this.#crashCounts.delete(job);
    this.stopWaitingFor(job);
  }

  stopWaitingFor(job) {
    this.#running.delete(job);
    this.suspects.delete(job);
  }
}
