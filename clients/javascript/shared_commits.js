// @ts-check
// Lets jobs that end together commit their writes and acks in one transaction.
//
// That has the effect of a transaction for each, provided that no two write the same thing. If it fails,
// each job commits alone, and so gets its own outcome.

import { platform } from "./platform.js";
import { targetOf } from "./transactions.js";

// The broker's limit for the KV operations of a transaction.
const WRITES_MAX = 64;
// At up to three bytes each, this keeps a request below 1 MiB, which is a common limit of proxies.
const WRITE_CHARACTERS_MAX = 128 * 1024;

/**
 * @typedef {{ op: string, queue?: string, key?: string }} Write
 * @typedef {{ isAcked: boolean, unknown?: Error }} Outcome `unknown` is as in the `history` of a request.
 * @typedef {(writes: Write[], acks: object[]) => Promise<Outcome>} Attempt
 */

/** @type {Outcome} */
const NOT_SENT = { isAcked: false };

/**
 * Returns what no other job of the transaction may write, if anything.
 * @param {Write} write
 */
function exclusiveTarget(write) {
  // Within one transaction, a push that repeats the key of another would not fail as a duplicate.
  if (write.op === "push" && write.key) return JSON.stringify([write.queue, write.key]);
  return targetOf(/** @type {any} */ (write));
}

/** The jobs of one transaction. */
class Group {
  /** @type {Write[]} */
  writes = [];
  /** @type {object[]} */
  acks = [];
  /** @type {Set<string | null>} */
  targets = new Set();
  characters = 0;
  /** @type {PromiseWithResolvers<Outcome>} */
  outcome = Promise.withResolvers();
}

/** A group is sent before any further I/O, so a job never waits for an earlier request. */
export class SharedCommits {
  #attempt;
  /** @type {Group | null} */
  #open = null;

  /** @param {Attempt} attempt Sends one transaction once, and does not reject. */
  constructor(attempt) {
    this.#attempt = attempt;
  }

  /**
   * @param {Write[]} writes
   * @param {object} ack
   * @returns {Outcome | Promise<Outcome>}
   */
  send(writes, ack) {
    const characters = JSON.stringify(writes).length;
    // A raw operation can read a key that another job writes.
    if (characters > WRITE_CHARACTERS_MAX || writes.some(({ op }) => op === "kv")) return NOT_SENT;
    const targets = writes.map(exclusiveTarget).filter(Boolean);
    const group = this.#groupWithRoom(writes.length, characters);
    if (targets.some((target) => group.targets.has(target))) return NOT_SENT;
    group.writes.push(...writes);
    group.acks.push(ack);
    for (const target of targets) group.targets.add(target);
    group.characters += characters;
    return group.outcome.promise;
  }

  /**
   * @param {number} writes
   * @param {number} characters
   */
  #groupWithRoom(writes, characters) {
    const open = this.#open;
    const fits = open && open.writes.length + writes <= WRITES_MAX;
    if (fits && open.characters + characters <= WRITE_CHARACTERS_MAX) return open;
    const group = new Group();
    this.#open = group;
    platform.defer(() => {
      if (this.#open === group) this.#open = null;
      group.outcome.resolve(group.acks.length > 1 ? this.#attempt(group.writes, group.acks) : NOT_SENT);
    });
    return group;
  }
}
