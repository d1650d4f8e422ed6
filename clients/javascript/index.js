// Request/reply and publish/subscribe on queen's ephemeral queues. index.d.ts documents the API.

import { closedError } from "./channel.js";
import { Brokers } from "./connection.js";
import { Publisher, Requester, Responder, Subscriber } from "./roles.js";

export { QueenError } from "./connection.js";

function positive(name, value) {
  if (Number.isSafeInteger(value) && value > 0) return value;
  throw new RangeError(`${name} must be a positive integer`);
}

export class Client {
  #brokers;
  #requester;
  #publisher;
  #closers = new Set();

  constructor(urls = "http://127.0.0.1:6632", options = {}) {
    const maxPending = positive("maxPending", options.maxPending ?? 1024);
    const partitions = positive("partitions", options.partitions ?? 1);
    this.#brokers = new Brokers(urls, options);
    this.#requester = new Requester(this.#brokers, maxPending, partitions);
    this.#publisher = new Publisher(this.#brokers, maxPending);
  }

  setToken(token) {
    this.#brokers.setToken(token);
  }

  request(queue, payload, options = {}) {
    return this.#requester.call(queue, payload, options);
  }

  publish(queue, payload, options = {}) {
    return this.#publisher.call(queue, payload, options, options.ttlMs ?? 60_000);
  }

  async serve(queue, handler, { concurrency = 64 } = {}) {
    positive("concurrency", concurrency);
    return { close: await this.#start(new Responder(this.#brokers, queue, handler, concurrency)) };
  }

  async subscribe(queue) {
    const channel = new Subscriber(this.#brokers, queue);
    const close = await this.#start(channel);
    const subscription = {
      close,
      next: () => channel.next(),
      return: () => close().then(() => ({ done: true })),
      [Symbol.asyncIterator]: () => subscription,
    };
    return subscription;
  }

  /** Waits for the channel's first pop, and returns a function that closes it. */
  async #start(channel) {
    let closed;
    const close = () => (closed ??= channel.close().finally(() => this.#closers.delete(close)));
    this.#closers.add(close);
    try {
      if (this.#requester.closing) throw closedError();
      await new Promise((resolve, reject) => (channel.starting = { resolve, reject }));
    } catch (error) {
      await close();
      throw error;
    }
    return close;
  }

  async close() {
    await Promise.all([...this.#closers].map((close) => close()));
    await Promise.all([this.#requester.close(), this.#publisher.close()]);
  }
}
