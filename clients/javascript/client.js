// Request/reply and publish/subscribe on queen's ephemeral queues. index.d.ts documents the API.
// This is the entry point for browsers, so it and its imports use no module of Node.js or npm.

import { Calls } from "./calls.js";
import { Connection } from "./connection.js";
import { Service, Subscriber } from "./consumers.js";
import { QueenError, brokerError, closedError } from "./errors.js";
import { Reply, encodePublish, encodeRequest, toJson } from "./messages.js";

export { QueenError };

function positive(name, value) {
  if (Number.isSafeInteger(value) && value > 0) return value;
  throw new RangeError(`${name} must be a positive integer`);
}

export class Client {
  #connection;
  #requests;
  #publishes;
  /** Includes those that are closing. */
  #consumers = new Set();
  #isClosing = false;

  constructor(urls = "http://127.0.0.1:6632", options = {}) {
    const maxPending = positive("maxPending", options.maxPending ?? 1024);
    const partitions = positive("partitions", options.partitions ?? 1);
    this.#connection = new Connection(urls, options, {
      onReply: (reply) => this.#onReply(reply),
      onPushResult: (session, result) => this.#onPushResult(session, result),
      onLost: (session, error) => {
        this.#requests.failSent(session, error);
        this.#publishes.failSent(session, error);
      },
    });
    const encode = (call, batch) => encodeRequest(call, batch, partitions);
    this.#requests = new Calls(this.#connection, maxPending, encode);
    this.#publishes = new Calls(this.#connection, maxPending, encodePublish);
  }

  setToken(token) {
    this.#connection.setToken(token);
  }

  request(queue, payload, options = {}) {
    return this.#requests.start(queue, payload, options);
  }

  publish(queue, payload, options = {}) {
    return this.#publishes.start(queue, payload, options, options.ttlMs ?? 60_000);
  }

  async serve(queue, handler, { concurrency = 64 } = {}) {
    positive("concurrency", concurrency);
    return { close: await this.#start(new Service(this.#connection, queue, handler, concurrency)) };
  }

  async subscribe(queue) {
    const subscriber = new Subscriber(this.#connection, queue);
    const close = await this.#start(subscriber);
    const subscription = {
      close,
      next: () => subscriber.next(),
      return: () => close().then(() => ({ done: true })),
      [Symbol.asyncIterator]: () => subscription,
    };
    return subscription;
  }

  async close() {
    this.#isClosing = true;
    await Promise.all([...this.#consumers].map((consumer) => consumer.close()));
    this.#requests.close();
    this.#publishes.close();
    await this.#connection.close();
  }

  /** Waits for the consumer's first subscription, and returns a function that closes it. */
  async #start(consumer) {
    if (this.#isClosing) throw closedError();
    const close = () => consumer.close().finally(() => this.#consumers.delete(consumer));
    this.#consumers.add(consumer);
    try {
      await consumer.start();
    } catch (error) {
      await close();
      throw error;
    }
    return close;
  }

  #onReply(reply) {
    const call = this.#requests.get(reply?.id);
    if (!call) return; // Late or malformed.
    const { data = null, error = null } = reply;
    if (error === null) return call.succeed(data);
    call.fail(new QueenError("handler_error", typeof error === "string" ? error : toJson(error)));
  }

  #onPushResult(session, result) {
    const { id, queue = "", status } = result;
    if (status < 400) return this.#publishes.get(id)?.succeed();
    const error = brokerError(result);
    const call = this.#requests.get(id) ?? this.#publishes.get(id);
    // If the client serves its own request, the reply has the same id and another queue.
    // The broker omits or shortens an invalid name.
    if (call && (queue === call.queue || !queue || queue.endsWith("..."))) return call.fail(error);
    const hasEnded = !call && (this.#requests.hasIssued(id) || this.#publishes.hasIssued(id));
    if (!hasEnded) this.#onReplyRejected(session, result, error);
  }

  /** A short error may be accepted where the reply was not, and spares the caller its timeout. */
  #onReplyRejected(session, { id = null, queue }, error) {
    this.#connection.report(error);
    if (id === null || !queue || error.code === "outcome_unknown") return;
    const reply = new Reply({ id, replyTo: queue });
    reply.error = `reply rejected: ${error.code}: ${error.message}`;
    // Without a frame id, a second rejection is only reported.
    reply.id = null;
    this.#connection.send(reply, session);
  }
}
