// A client for queen's calls, topics, queues and jobs. index.d.ts documents the API.
// This is the entry point for browsers, so it and its imports use no module of Node.js or npm.

import { Brokers } from "./brokers.js";
import { CallConnection, notify } from "./call_connection.js";
import { Broadcast, Call, Calls, HandlerScope, MembersPage, Publish, requestBody } from "./calls.js";
import { Feed, Subscription } from "./consumers.js";
import { Credentials } from "./credentials.js";
import { EphemeralWorker } from "./ephemeral_worker.js";
import { QueenError, closedError } from "./errors.js";
import { Isolation } from "./isolation.js";
import { MemberWatch, toMember } from "./members.js";
import { BOOLEAN, CALL_OPTIONS, COUNT, DURATION, FUNCTION, OBJECT, STRING } from "./options.js";
import { check, checkNames, checkOptions, isSegment, segment } from "./options.js";
import { checkReceived } from "./payloads.js";
import { platform } from "./platform.js";
import { Requests } from "./requests.js";
import { Service, isInHandlerOf } from "./service.js";
import { ephemeralQueues, keyValueStore } from "./stores.js";
import { StreamRequest } from "./streams.js";
import { commit, encodePush, encodeTimer, pushOptions, timerOptions, writesOf } from "./transactions.js";
import { DurableWorker } from "./workers.js";

export { ApplicationError, GapError, PermanentError, QueenError } from "./errors.js";
export { Job, Transaction } from "./transactions.js";

const DEFAULT_URL = "http://127.0.0.1:6632";
const CLOSE_TIMEOUT_MS = 70_000;
// Some supported browsers lack the symbol.
const ASYNC_DISPOSE = Symbol.asyncDispose ?? Symbol.for("Symbol.asyncDispose");
// A segment that would be a wildcard in NATS or Redis.
const WILDCARD = /(?:^|[.:/])[*>](?:$|[.:/])/;
const CONCURRENCY_REQUIRED =
  "the option concurrency is required: set it to the number of handlers that can really run at once " +
  "(such as the size of a database pool, or 1 for CPU-bound work), " +
  "so that further calls or jobs wait at the broker, where calls can be shed";

const TOKEN = {
  expected: "a string or a function",
  accepts: (token) => STRING.accepts(token) || FUNCTION.accepts(token),
};
const POSITIVE = { expected: "a positive number", accepts: (ms) => DURATION.accepts(ms) && ms > 0 };
// `toJson` checks it.
const JSON_VALUE = { accepts: () => true };

const CLIENT_OPTIONS = {
  token: TOKEN,
  tenant: STRING,
  name: STRING,
  tls: OBJECT,
  shuffleUrls: BOOLEAN,
  onError: FUNCTION,
  onConnected: FUNCTION,
  onDisconnected: FUNCTION,
};
const CLOSE_OPTIONS = { timeoutMs: DURATION };
const BROADCAST_OPTIONS = { ...CALL_OPTIONS, headers: OBJECT };
const REQUEST_OPTIONS = { ...BROADCAST_OPTIONS, waitForResponder: BOOLEAN, routingKey: STRING, maxWaitMs: POSITIVE };
const PUBLISH_OPTIONS = { ...CALL_OPTIONS, ttlMs: DURATION };
const HTTP_OPTIONS = { query: OBJECT, ...CALL_OPTIONS };
const START_OPTIONS = { signal: OBJECT, label: JSON_VALUE };
const SERVE_OPTIONS = {
  ...START_OPTIONS,
  concurrency: COUNT,
  broadcast: BOOLEAN,
  abandonAfterMs: DURATION,
};
const WORK_OPTIONS = { concurrency: COUNT, group: STRING, timeoutMs: COUNT, signal: OBJECT };
const SUBSCRIBE_OPTIONS = { ...START_OPTIONS, onGap: FUNCTION, withSubject: BOOLEAN };

/** Returns the URLs and options of a client that has no URL in code. */
function fromEnvironment(options) {
  const urls = (platform.variable("QUEEN_URL") ?? DEFAULT_URL).split(",").filter((url) => url.trim());
  const token = options.token ?? platform.defaultToken();
  const tenant = options.tenant ?? platform.variable("QUEEN_TENANT");
  return [urls, { ...options, token, tenant }];
}

/** Turns `close(timeoutMs)` into a public method. A handler cannot wait for its own end. */
async function closeWith(close, consumers, options = {}) {
  checkOptions(options, CLOSE_OPTIONS);
  const closed = close(options.timeoutMs ?? CLOSE_TIMEOUT_MS);
  if (!isInHandlerOf(consumers)) await closed;
}

export class Client {
  #connection;
  #calls;
  #requests;
  #credentials;
  #isolation = new Isolation();
  /** Includes those that are closing. */
  #consumers = new Set();
  #isClosing = false;
  #isClosingFeeds = false;
  #hasWarnedOfWildcard = false;
  /** Closes the client. Set by `run`. */
  #stopRun = null;
  #runError = null;
  #closed = Promise.withResolvers();

  constructor(urls, options = {}) {
    if (urls?.constructor === Object) [urls, options] = [undefined, urls];
    checkOptions(options, CLIENT_OPTIONS);
    if (urls === undefined) [urls, options] = fromEnvironment(options);
    const { onError } = options;
    const report = (error) => notify(onError ?? console.error, error);
    const onRejected = (error) => this.#onRejected(error);
    const brokers = new Brokers(urls, options.shuffleUrls ?? true);
    this.#credentials = new Credentials(options, report);
    this.#connection = new CallConnection(brokers, this.#credentials, { ...options, report, onRejected });
    this.#calls = new Calls(this.#connection);
    this.#requests = new Requests(brokers, this.#credentials, report);
    this.kv = keyValueStore(this.#requests);
    this.ephemeral = ephemeralQueues(this.#requests, this.#startHandler.bind(this, EphemeralWorker, WORK_OPTIONS));
  }

  setToken(token) {
    this.#credentials.setToken(token);
  }

  request(service, payload, options = {}) {
    return this.#request(service, payload, options, false);
  }

  requestWithHeaders(service, payload, options = {}) {
    return this.#request(service, payload, options, true);
  }

  async *requestStream(service, payload, options = {}) {
    check("the service", service, STRING);
    checkOptions(options, REQUEST_OPTIONS);
    const call = new StreamRequest(service, payload, HandlerScope.inherit(options));
    for await (const part of this.#calls.gather(call)) yield call.consume(part);
  }

  async *requestMany(service, payload, options = {}) {
    check("the service", service, STRING);
    checkOptions(options, BROADCAST_OPTIONS);
    yield* this.#calls.gather(new Broadcast(service, payload, HandlerScope.inherit(options)));
  }

  async members(name, options = {}) {
    check("the name", name, STRING);
    checkOptions(options, CALL_OPTIONS);
    const members = [];
    let after;
    do {
      const call = new MembersPage(name, after, options);
      const page = await new Promise((...settle) => this.#calls.start(call, ...settle));
      for (const row of page.members) members.push(toMember(row, this.#connection));
      after = page.next;
    } while (after);
    return members;
  }

  publish(topic, payload, options = {}) {
    return new Promise((resolve, reject) => {
      check("the topic", topic, STRING);
      checkOptions(options, PUBLISH_OPTIONS);
      this.#warnOfWildcard(topic);
      this.#calls.start(new Publish(topic, payload, options), resolve, reject);
    });
  }

  serve(service, handler, options) {
    return this.#startHandler(Service, SERVE_OPTIONS, service, handler, options);
  }

  async subscribe(topic, options = {}) {
    check("the name", topic, STRING);
    checkOptions(options, SUBSCRIBE_OPTIONS);
    this.#warnOfWildcard(topic);
    return this.#iterate(new Subscription(this.#connection, topic, options), options.signal);
  }

  async watchMembers(name, options = {}) {
    checkOptions(options, { signal: OBJECT });
    const watch = new MemberWatch(this.#connection, name, () => this.members(name));
    const iterator = await this.#iterate(watch, options.signal);
    return Object.defineProperty(iterator, "members", { get: () => [...watch.members.values()] });
  }

  async push(queue, payload, { timeoutMs, signal, ...options } = {}) {
    return (await this.pushMany(queue, [{ ...options, payload }], { timeoutMs, signal }))[0];
  }

  async pushMany(queue, messages, options) {
    if (!messages.every((message) => message?.payload !== undefined)) throw new TypeError("a message needs a payload");
    const items = messages.map(({ payload, ...fields }) => encodePush({ queue, payload, ...pushOptions(fields) }));
    const request = { body: { items }, canResend: true, orderKey: queue };
    return items.length ? this.#requests.call("POST", "/api/v1/push", request, options) : [];
  }

  async configure(queue, fields, options) {
    checkNames({ queue });
    return this.#requests.call(
      "POST",
      "/api/v1/configure",
      { body: { queue, options: fields }, canResend: true },
      options,
    );
  }

  async schedule(queue, payload, { timeoutMs, signal, ...options } = {}) {
    const body = [encodeTimer({ op: "schedule", queue, payload, ...timerOptions(options) })];
    return (await this.#requests.call("POST", "/api/v1/timers", { body }, { timeoutMs, signal })).results[0];
  }

  async cancelTimer(queue, key, options) {
    // Pauses and quotas do not apply to DELETE, but it cannot take every name.
    if (isSegment(queue) && isSegment(key)) {
      return (await this.#requests.call("DELETE", `/api/v1/timers/${segment(queue)}/${segment(key)}`, {}, options)).ok;
    }
    const body = [encodeTimer({ op: "cancelTimer", queue, key })];
    return (await this.#requests.call("POST", "/api/v1/timers", { body }, options)).results[0].ok;
  }

  async commit(transaction, options = {}) {
    const writes = writesOf(transaction, options);
    return writes.length ? commit(this.#requests, writes, [], options) : true;
  }

  work(queue, handler, options) {
    return this.#startHandler(DurableWorker, { ...WORK_OPTIONS, leaseMs: COUNT }, queue, handler, options);
  }

  async http(method, path, body, options = {}) {
    if (!path?.startsWith("/")) throw new TypeError('the path must start with "/", as in /api/v1/dlq');
    method = method.toUpperCase();
    if (["GET", "HEAD"].includes(method) && (body ?? null) !== null) throw new TypeError(`${method} takes no body`);
    const canResend = method === "GET" && !/^\/api\/v1(\/ephemeral)?\/pop\b/.test(path);
    checkOptions(options, HTTP_OPTIONS);
    const request = { ...options, body, canResend, acceptsText: true };
    return checkReceived(await this.#requests.sendOverHttp(method, path, request));
  }

  async run(options = {}) {
    checkOptions(options, CLOSE_OPTIONS);
    this.#stopRun = () => this.close(options);
    const restoreSignals = platform.onStopSignal(this.#stopRun);
    await this.#closed.promise;
    restoreSignals();
    if (this.#runError) throw this.#runError;
  }

  close(options) {
    return closeWith((timeoutMs) => this.#close(timeoutMs), this.#consumers, options);
  }

  [ASYNC_DISPOSE]() {
    return this.close();
  }

  /** The name is valid, so this is no error for `onError`. */
  #warnOfWildcard(topic) {
    if (this.#hasWarnedOfWildcard || !WILDCARD.test(topic)) return;
    this.#hasWarnedOfWildcard = true;
    console.warn(`queen-rpc: there are no wildcards, so the topic "${topic}" matches only that exact name`);
  }

  #onRejected(error) {
    this.#calls.failUnsent(error);
    const { code, message, status } = error;
    // A handshake has no token.
    const isOfToken = (status === 401 || status === 403) && !error.isOfHandshake;
    const isFinal = isOfToken && !this.#credentials.tokens;
    if (!isFinal || !this.#stopRun || this.#isClosing) return;
    const remedy = "restart with a valid token, or use QUEEN_TOKEN_FILE to renew it";
    this.#runError = new QueenError(code, `${message}; ${remedy}`, { status });
    this.#stopRun();
  }

  #request(service, payload, options, returnsHeaders) {
    return new Promise((resolve, reject) => {
      check("the service", service, STRING);
      checkOptions(options, REQUEST_OPTIONS);
      const completed = HandlerScope.inherit(options);
      const call = new Call(service, requestBody(payload, completed), completed, returnsHeaders);
      this.#calls.start(call, resolve, reject);
    });
  }

  async #startHandler(Type, knownOptions, name, handler, options = {}) {
    check(Type === Service ? "the service" : "queue", name, STRING);
    check("the handler", handler, FUNCTION);
    checkOptions(options, knownOptions);
    if (!options.concurrency) throw new TypeError(CONCURRENCY_REQUIRED);
    const worker = new Type(this.#connection, name, handler, options, {
      requests: this.#requests,
      isolation: this.#isolation,
    });
    const close = await this.#start(worker, options.signal);
    return {
      close: (options) => closeWith(close, [worker], options),
      [ASYNC_DISPOSE]: () => closeWith(close, [worker]),
    };
  }

  async #iterate(feed, signal) {
    const close = await this.#start(feed, signal);
    const iterator = {
      close: () => close(CLOSE_TIMEOUT_MS),
      next: () => feed.next(),
      return: () => iterator.close().then(() => ({ done: true })),
      [Symbol.asyncIterator]: () => iterator,
      [ASYNC_DISPOSE]: () => iterator.close(),
    };
    return iterator;
  }

  /** Waits for the consumer's first registration, and returns a function that closes it, as `signal` does. */
  async #start(consumer, signal) {
    check("the name", consumer.fields.queue, STRING);
    if (consumer instanceof Feed ? this.#isClosingFeeds : this.#isClosing) throw closedError();
    signal?.throwIfAborted();
    const close = (ms) => consumer.close(ms).finally(() => this.#consumers.delete(consumer));
    function onAbort() {
      consumer.abort(signal.reason);
      close(CLOSE_TIMEOUT_MS);
    }
    signal?.addEventListener("abort", onAbort);
    consumer.onStopped = () => signal?.removeEventListener("abort", onAbort);
    this.#consumers.add(consumer);
    try {
      await consumer.start();
      return close;
    } catch (error) {
      close(CLOSE_TIMEOUT_MS);
      throw error;
    }
  }

  async #close(timeoutMs) {
    this.#isClosing = true;
    const deadline = performance.now() + timeoutMs;
    const withHandlers = [...this.#consumers].filter((consumer) => !(consumer instanceof Feed));
    const closed = Promise.all(withHandlers.map((consumer) => consumer.close(timeoutMs)));
    // An active handler would take the end of a feed for the end of the messages. A cancelled one may be waiting for it.
    await Promise.race([closed, Promise.all(withHandlers.map((consumer) => consumer.waitForActiveHandlers()))]);
    this.#isClosingFeeds = true;
    const feeds = [...this.#consumers].filter((consumer) => consumer instanceof Feed);
    await Promise.all([closed, ...feeds.map((feed) => feed.close(deadline - performance.now()))]);
    await this.#calls.close(deadline - performance.now());
    await this.#requests.close(deadline - performance.now());
    this.#credentials.isClosed = true;
    await Promise.all([this.#connection.close(), this.#requests.disconnect()]);
    this.#closed.resolve();
  }
}
