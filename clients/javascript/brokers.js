// @ts-check
// The URLs of a client, in the order in which it tries them.

import { platform } from "./platform.js";
import { UNIX_URL_EXAMPLE, parseSocketPath } from "./unix_socket.js";

/**
 * @typedef {object} Broker
 * @property {string} httpUrl The path of a route is appended to it.
 * @property {string} host Names the broker in messages: its host and port, or the path of its socket.
 * @property {string} [socketPath] Replaces the address in `httpUrl`.
 * @property {URL} [proxy]
 * @property {number} position In the application's list.
 */

/** @param {unknown[]} items */
function shuffle(items) {
  for (let index = items.length - 1; index > 0; index--) {
    const other = Math.floor(Math.random() * (index + 1));
    [items[index], items[other]] = [items[other], items[index]];
  }
}

/**
 * @param {string} url
 * @param {number} position
 * @returns {Broker}
 */
function toBroker(url, position) {
  const text = `${url}`.trim();
  if (/^unix:/i.test(text)) {
    const socketPath = parseSocketPath(text);
    return { httpUrl: "http://localhost", host: socketPath, socketPath, position };
  }
  const base = URL.parse(text);
  if (base && /^https?:$/.test(base.protocol)) {
    const httpUrl = base.origin + base.pathname.replace(/\/$/, "");
    return { httpUrl, host: base.host, proxy: platform.selectProxy(base), position };
  }
  throw new TypeError(`expected a URL such as http://127.0.0.1:6632 or ${UNIX_URL_EXAMPLE}, got "${text}"`);
}

export class Brokers {
  /** Of the broker for HTTP, and for a session that replaces none. */
  index = 0;

  /**
   * @param {string | string[]} urls
   * @param {boolean} isShuffled
   */
  constructor(urls, isShuffled) {
    this.list = [urls].flat().map(toBroker);
    if (!this.list.length) throw new TypeError("expected at least one URL");
    if (isShuffled) shuffle(this.list);
  }

  get forHttp() {
    return this.list[this.index];
  }

  /**
   * Only a session learns that its broker is stopping or excluded, so HTTP requests follow the newest.
   * @param {number} index
   */
  onSessionOpened(index) {
    this.index = index;
  }

  /** @param {Broker} broker */
  onHttpOutage(broker) {
    if (broker === this.forHttp) this.index = (this.index + 1) % this.list.length;
  }
}
