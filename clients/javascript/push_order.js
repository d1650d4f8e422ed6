// @ts-check
// Keeps the pushes to a queue in order when some are repeated.
//
// A push that waits for its repeat *blocks* its queue, as do those that were sent with it and may fail too.
// They and later pushes are held. Once none blocks the queue, they take the free slots in their original order.

/** @typedef {import("./request_session.js").SessionRequest} Push */

/** The held pushes of one queue. Most of them stay here through many repeats, at no cost. */
class HeldPushes {
  /** @type {Set<Push>} */
  blockers = new Set();
  /** @type {Push[]} Those that have had a slot, and so are few and precede the others. The last is the next. */
  #returned = [];
  /** @type {Set<Push>} Oldest first. */
  #new = new Set();
  // A new iterator would have to skip the deleted pushes each time.
  #oldestNew = this.#new.values();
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

  /** Returns whether that was the last blocker. @param {Push} push */
  unblock(push) {
    if (!this.blockers.delete(push) || this.blockers.size) return false;
    this.#returned.sort((first, second) => second.number - first.number);
    return true;
  }

  /** Removes and returns the next push, unless the queue is blocked. */
  take() {
    if (this.blockers.size) return;
    const push = this.#returned.pop() ?? (this.#new.size ? this.#oldestNew.next().value : undefined);
    if (push) this.#new.delete(push);
    else this.#onEmpty();
    return push;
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

  /** @param {Push} push Is going to be repeated, or must end on another connection first. */
  block(push) {
    const { orderKey } = push.options;
    const held = this.#queues.get(orderKey) ?? new HeldPushes(() => this.#queues.delete(orderKey));
    const wasBlocked = held.blockers.size > 0;
    held.blockers.add(push);
    if (wasBlocked) return;
    this.#queues.set(orderKey, held);
    const isSameQueue = (/** @type {Push} */ other) => other.options?.orderKey === orderKey;
    const sent = [...this.#connection.sessions].flatMap((session) => session.operations());
    for (const other of sent.filter(isSameQueue)) held.blockers.add(other);
    const unsent = this.#connection.withdraw(isSameQueue);
    for (const other of unsent) held.add(other);
    for (const other of unsent) other.limit?.leave(other);
  }

  /** Returns whether the push has to wait. It then gets a slot later. @param {Push} push */
  hold(push) {
    if (!this.#queues.size) return false;
    const held = this.#queues.get(push.options.orderKey);
    if (!held?.blockers.size) return false;
    held.add(push);
    return true;
  }

  /** @param {Push} push Has ended, or is held. */
  unblock(push) {
    if (!this.#queues.size) return;
    const held = this.#queues.get(push.options.orderKey);
    if (held?.unblock(push)) this.#connection.limit.enterFirst(held);
  }
}
