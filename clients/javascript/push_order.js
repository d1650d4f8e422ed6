// @ts-check
// Keeps the pushes to a queue in order when some are repeated.
//
// A push that waits for its repeat *blocks* its queue, as do those that were sent with it and may fail too.
// They and later pushes are held. Once none blocks the queue, they take the free slots in their original order.
//
// The broker applies its rate limit to a whole WebSocket message at one instant, but may accept a push of the next.
// After a failure, held pushes therefore leave in *rounds*: each fits in one message, and blocks the queue.

import { BATCH_BYTES, UNIT_BYTES_MAX } from "./frames.js";
import { platform } from "./platform.js";
import { BACKOFF_MAX_MS } from "./timers.js";

// The rest of a message, and of the 128 frames that the broker executes together, is for headers and other requests.
const ROUND_PUSHES_MAX = 96;
const ROUND_BODY_BYTES = (BATCH_BYTES * 3) / 4;
// Rounds end this long after the last failure, because a busy queue always has a push that waits for the next one.
const ROUNDS_DURATION_MS = 2 * BACKOFF_MAX_MS;

/**
 * @typedef {import("./request_session.js").SessionRequest} Push
 * @typedef {{ options: { orderKey?: unknown } }} Blocker
 */

class Round {
  #count = 0;
  #bytes = 0;
  /** @type {Push | undefined} */
  #first;
  /** Whether none of its pushes has ended. */
  isWhole = true;

  /** Returns whether the push joins the round. @param {Push} push */
  admit(push) {
    const isOpen = this.isWhole && !this.#first?.session && this.#count < ROUND_PUSHES_MAX;
    // A message ends before a frame that might not fit.
    const fits = this.#bytes + UNIT_BYTES_MAX * push.payload.length <= ROUND_BODY_BYTES;
    if (this.#first && !(isOpen && fits)) return false;
    this.#first ??= push;
    this.#count++;
    this.#bytes += platform.measureText(push.payload);
    return true;
  }
}

/** The held pushes of one queue. Most of them stay here through many repeats, at no cost. */
class HeldPushes {
  /** @type {Set<Blocker>} */
  blockers = new Set();
  roundsEndAt = -Infinity;
  /** @type {Round | null} Set while only the pushes of a round block the queue. */
  round = null;
  /** @type {Push | null} The one that has just joined the round, and is not held again. */
  released = null;
  /** @type {Push[]} Those that have had a slot, and so are few and precede the others. The last is the next. */
  #returned = [];
  /** @type {Set<Push>} Oldest first. */
  #new = new Set();
  // A new iterator would have to skip the deleted pushes each time.
  #oldestNew = this.#new.values();
  /** @type {Push | undefined} The oldest of `#new`, once the iterator has returned it. */
  #nextNew;
  #onEmpty;

  /** @param {() => void} onEmpty */
  constructor(onEmpty) {
    this.#onEmpty = onEmpty;
  }

  /** @param {Push} push */
  add(push) {
    if (push.hasHadSlot) this.#returned.push(push);
    else this.#new.add(push);
  }

  /** Returns whether that was the last blocker. @param {Blocker} push */
  unblock(push) {
    if (!this.blockers.delete(push)) return false;
    if (this.round) this.round.isWhole = false;
    if (this.blockers.size) return false;
    this.round = null;
    this.#returned.sort((first, second) => second.number - first.number);
    return true;
  }

  /** Removes and returns the next push, unless the queue is blocked. */
  take() {
    if (this.blockers.size && !this.round) return;
    const push = this.#peek();
    if (!push) return void (this.blockers.size || this.#onEmpty());
    if (!this.blockers.size) this.round = performance.now() < this.roundsEndAt ? new Round() : null;
    if (this.round && !this.round.admit(push)) return;
    push.isInRound = this.round !== null;
    this.released = push.isInRound ? push : null;
    if (!this.#new.delete(push)) this.#returned.pop();
    else this.#nextNew = undefined;
    return push;
  }

  #peek() {
    return this.#returned.at(-1) ?? (this.#new.size ? (this.#nextNew ??= this.#oldestNew.next().value) : undefined);
  }
}

export class PushOrder {
  /** @type {Map<unknown, HeldPushes>} The queues that are blocked, or still have held pushes. */
  #queues = new Map();
  #connection;

  /** @param {import("./request_session.js").RequestConnection} connection */
  constructor(connection) {
    this.#connection = connection;
  }

  /** @param {Blocker} push Is going to be repeated, or must end on another connection first. */
  block(push) {
    const { orderKey } = push.options;
    const held = this.#queues.get(orderKey) ?? new HeldPushes(() => this.#queues.delete(orderKey));
    const wasBlocked = held.blockers.size > 0 && !held.round;
    held.round = null;
    held.blockers.add(push);
    if (wasBlocked) return;
    this.#queues.set(orderKey, held);
    const isSameQueue = (/** @type {Push} */ other) => other.options?.orderKey === orderKey;
    const sent = [...this.#connection.sessions].flatMap((session) => session.operations());
    for (const other of sent.filter(isSameQueue)) held.blockers.add(other);
    const unsent = this.#connection.withdraw(isSameQueue);
    for (const other of unsent) {
      held.blockers.delete(other);
      held.add(other);
    }
    for (const other of unsent) other.limit?.leave(other);
  }

  /** Like `block`, and starts or extends the rounds. @param {Push} push */
  blockForRepeat(push) {
    this.block(push);
    const held = /** @type {HeldPushes} */ (this.#queues.get(push.options.orderKey));
    held.roundsEndAt = performance.now() + ROUNDS_DURATION_MS;
  }

  /** Returns whether the push has to wait. It then gets a slot later. @param {Push} push */
  hold(push) {
    if (!this.#queues.size) return false;
    const held = this.#queues.get(push.options.orderKey);
    if (held?.released === push) {
      held.released = null;
      held.blockers.add(push);
      return false;
    }
    if (!held?.blockers.size) return false;
    held.add(push);
    return true;
  }

  /** @param {Blocker} push Has ended, or is held. */
  unblock(push) {
    if (!this.#queues.size) return;
    const held = this.#queues.get(push.options.orderKey);
    if (held?.unblock(push)) this.#connection.limit.enterFirst(held);
  }
}
