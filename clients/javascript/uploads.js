// @ts-check
// Gives large requests a session of their own, because on a slow link the others would time out behind them.

import { platform } from "./platform.js";

// This takes a second at the broker's lowest rate.
const LARGE_BODY_BYTES = 64 * 1024;

/**
 * @typedef {import("./request_session.js").RequestConnection} RequestConnection
 * @typedef {import("./request_session.js").SessionRequest} SessionRequest
 * @typedef {import("./session.js").Session} Session
 */

/** Measures only a text that may be large: a UTF-16 unit takes up to 3 bytes. @param {string} text */
const isLarge = (text) => 3 * text.length > LARGE_BODY_BYTES && platform.measureText(text) > LARGE_BODY_BYTES;

/** Stands in a session for a push that is still on its way after an abort or a timeout. It has no body. */
class AbandonedPush {
  #id;
  #session;
  #pushOrder;
  #blocker;
  #newest;

  /**
   * @param {SessionRequest} push
   * @param {Session} session
   * @param {RequestConnection["pushOrder"]} pushOrder In which it blocks its queue.
   * @param {Map<unknown, AbandonedPush>} newest Of the session, by queue. It replaces the one there.
   */
  constructor({ id, number, options: { orderKey } }, session, pushOrder, newest) {
    this.number = number;
    this.#id = id;
    this.#session = session;
    this.#pushOrder = pushOrder;
    this.#blocker = { options: { orderKey } };
    this.#newest = newest;
    session.expect(id, this);
    pushOrder.block(this.#blocker);
    const previous = newest.get(orderKey);
    if (previous) previous.#end();
    newest.set(orderKey, this);
  }

  onData() {
    this.#end();
  }

  fail() {
    this.#end();
  }

  #end() {
    this.#session.forget(this.#id);
    this.#newest.delete(this.#blocker.options.orderKey);
    this.#pushOrder.unblock(this.#blocker);
  }
}

/** Takes the large requests from the main connection, and the pushes that must stay behind one of them. */
export class Uploads {
  /** @type {Map<unknown, number>} The number of pushes in progress on `connection`, by queue. */
  #pushCounts = new Map();
  /** @type {WeakMap<Session, Map<unknown, AbandonedPush>>} Only the newest of each queue, which follows the others. */
  #abandoned = new WeakMap();
  #main;
  #inProgress;

  /**
   * @param {RequestConnection} connection
   * @param {RequestConnection} main
   * @param {{ items: any[] }} inProgress All requests of the client.
   */
  constructor(connection, main, inProgress) {
    this.#main = main;
    this.connection = connection;
    this.#inProgress = inProgress;
  }

  /** @param {SessionRequest} request Is about to start on the main connection, unless this takes it. */
  route(request) {
    const { orderKey } = request.options;
    const count = this.#pushCounts.size && (this.#pushCounts.get(orderKey) ?? 0);
    if (!count && !isLarge(request.payload)) return;
    request.useConnection(this.connection);
    if (orderKey === undefined) return;
    this.#pushCounts.set(orderKey, count + 1);
    if (count) return;
    // Two sessions have no order, so the queue's earlier pushes must end first.
    for (const earlier of this.#inProgress.items) {
      if (earlier.options.orderKey === orderKey) this.connection.pushOrder.block(earlier);
    }
  }

  /**
   * Blocks the queue on the other connection, until the push has its response or its session has ended.
   * @param {SessionRequest} push Has left `session` without a response.
   * @param {Session} session
   */
  onAbandoned(push, session) {
    const newest = this.#abandoned.get(session) ?? new Map();
    this.#abandoned.set(session, newest);
    if (newest.get(push.options.orderKey)?.number > push.number) return;
    const other = push.connection === this.connection ? this.#main : this.connection;
    new AbandonedPush(push, session, other.pushOrder, newest);
  }

  /** @param {SessionRequest} request Of any connection. */
  onEnded(request) {
    const { orderKey } = request.options;
    if (orderKey === undefined) return;
    if (request.connection !== this.connection) return this.connection.pushOrder.unblock(request);
    const count = this.#pushCounts.get(orderKey) ?? 0;
    if (count > 1) this.#pushCounts.set(orderKey, count - 1);
    else this.#pushCounts.delete(orderKey);
  }
}
