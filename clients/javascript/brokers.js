// @ts-check
// The URLs of a client, in the order in which it tries them.

import { platform } from "./platform.js";

/** @typedef {{ httpUrl: string, url: string, proxy?: URL, position: number }} Broker */

/** @param {unknown[]} items */
function shuffle(items) {
  for (let index = items.length - 1; index > 0; index--) {
    const other = Math.floor(Math.random() * (index + 1));
    [items[index], items[other]] = [items[other], items[index]];
  }
}

/**
 * Returns the URLs of a broker and its sessions, the proxy for it, and its position in the list.
 * @param {string} text
 * @param {number} position
 * @returns {Broker}
 */
function toBroker(text, position) {
  const base = new URL(text);
  if (/^https?:$/.test(base.protocol)) {
    const httpUrl = base.origin + base.pathname.replace(/\/$/, "");
    const url = `${httpUrl.replace("http", "ws")}/api/v1/ephemeral/session`;
    return { httpUrl, url, proxy: platform.selectProxy(base), position };
  }
  throw new TypeError(`expected a URL such as http://127.0.0.1:6632, got "${text}"`);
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
