// @ts-check
// Keeps the pushes to a queue in order when some are repeated.
//
// A push that waits for its repeat *blocks* its queue, as do those that were sent with it and may fail too.
// They and later pushes are held, and are all sent in their original order once none blocks the queue.

/** @typedef {import("./request_session.js").SessionRequest} Push */

export class PushOrder {
  /** @type {Map<unknown, { blockers: Set<Push>, held: Push[] }>} The queues that are blocked. */
  #queues = new Map();
  #connection;

  /** @param {import("./request_session.js").RequestConnection} connection */
  constructor(connection) {
    this.#connection = connection;
  }

  /** @param {Push} push Is going to be repeated. */
  block(push) {
    const { orderKey } = push.options;
    const blocked = this.#queues.get(orderKey);
    if (blocked) return void blocked.blockers.add(push);
    const isSameQueue = (/** @type {Push} */ other) => other.options?.orderKey === orderKey;
    const sent = [...this.#connection.sessions].flatMap((session) => session.operations());
    const unsent = this.#connection.withdraw(isSameQueue);
    this.#queues.set(orderKey, { blockers: new Set([push, ...sent.filter(isSameQueue)]), held: [...unsent] });
    for (const other of unsent) other.limit?.leave(other);
  }

  /** Returns whether the push has to wait. It then enters its limit again later. @param {Push} push */
  hold(push) {
    if (!this.#queues.size) return false;
    const blocked = this.#queues.get(push.options.orderKey);
    blocked?.held.push(push);
    return blocked !== undefined;
  }

  /** @param {Push} push Has ended, or is held. */
  unblock(push) {
    if (!this.#queues.size) return;
    const blocked = this.#queues.get(push.options.orderKey);
    if (!blocked?.blockers.delete(push) || blocked.blockers.size) return;
    this.#queues.delete(push.options.orderKey);
    push.limit?.enterFirst(blocked.held.sort((first, second) => first.number - second.number));
  }
}
