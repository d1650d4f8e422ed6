// @ts-check
// Gives large requests a session of their own, because on a slow link the others would time out behind them.

import { platform } from "./platform.js";

// This takes a second at the broker's lowest rate.
const LARGE_BODY_BYTES = 64 * 1024;

/** @typedef {import("./request_session.js").SessionRequest} SessionRequest */

/** Measures only a text that may be large: a UTF-16 unit takes up to 3 bytes. @param {string} text */
const isLarge = (text) => 3 * text.length > LARGE_BODY_BYTES && platform.measureText(text) > LARGE_BODY_BYTES;

/** Takes the large requests from the main connection, and the pushes that must stay behind one of them. */
export class Uploads {
  /** @type {Map<unknown, number>} The number of pushes in progress on `connection`, by queue. */
  #pushCounts = new Map();
  #inProgress;

  /**
   * @param {import("./request_session.js").RequestConnection} connection
   * @param {{ items: any[] }} inProgress All requests of the client.
   */
  constructor(connection, inProgress) {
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
