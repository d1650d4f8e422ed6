/// <reference lib="esnext.disposable" />

export interface ClientOptions {
  /**
   * A bearer token, or a function that returns one within 10 s. The client calls it before it first
   * connects, when half of a token's lifetime has passed, and when a broker rejects the token. It
   * renews its sessions with the result, and repeats a failed call with backoff.
   */
  token?: string | (() => string | Promise<string>);
  /** The tenant, if the broker requires one and the token does not name it. */
  tenant?: string;
  /** Identifies this client to operators, in the list of connections. At most 128 bytes. */
  name?: string;
  /** Options of `tls.connect` for https URLs, for example `{ ca }`. Browsers ignore them. */
  tls?: object;
  /** Tries the URLs in a random order, so that clients spread over the brokers. Default: true. */
  shuffleUrls?: boolean;
  /**
   * Receives background errors, such as a lost connection, or a failed handler with its error as
   * `cause`. Default: `console.error`, which also receives what these callbacks throw.
   */
  onError?: (error: Error) => unknown;
  /** Called for each new session for calls and topics, with the broker's host and port, or its socket's path. */
  onConnected?: (host: string) => unknown;
  /** Called when that session is lost, or without an error when it is idle or its broker stops. */
  onDisconnected?: (error?: QueenError) => unknown;
}

export interface CallOptions {
  /** Default: 5000, or 10000 for all attempts of an operation on queues, keys or timers. */
  timeoutMs?: number;
  /** Withdraws the call or cancels its handler. The call rejects with the signal's reason. */
  signal?: AbortSignal;
}

/**
 * In Node.js, a request that is made while a handler runs, on any client, inherits from that handler:
 *
 * - Without `timeoutMs`, it gets the handler's remaining time, and fails at once if the handler has
 *   been cancelled.
 * - With neither `timeoutMs` nor `signal`, it is cancelled with the handler, and rejects with the
 *   reason of the handler's signal.
 * - It carries the handler's `traceparent` and `tracestate` headers, unless it sets them.
 *
 * The end of a handler cancels nothing, and later requests inherit nothing. In a browser, pass the
 * context's `signal` and `timeoutMs: deadline - Date.now()` instead.
 */
export interface RequestOptions extends CallOptions {
  /** Metadata for the handler, such as a trace context. */
  headers?: Record<string, string>;
  /** Waits until the timeout for a responder to appear, instead of failing with `no_responders`. */
  waitForResponder?: boolean;
  /** Calls with the same key, of 1 to 255 bytes, prefer the same worker while it is not busy. Not inherited. */
  routingKey?: string;
  /**
   * A call that has not started by then fails with `service_overloaded`, or with `unavailable` if
   * no broker was reached, and has not run. An earlier limit also starts it sooner. Not inherited.
   */
  maxWaitMs?: number;
}

export interface StartOptions {
  /**
   * Closes the service, subscription or watch. A service finishes its calls, and an iteration ends
   * without further items. A wait for a broker rejects with the signal's reason.
   */
  signal?: AbortSignal;
  /** Shown by `members`. A JSON value of up to 1,024 bytes. */
  label?: unknown;
}

export interface ServeOptions extends StartOptions {
  /**
   * The number of handlers that can really run at once, such as the size of a database pool, or 1
   * for CPU-bound work. Further calls wait at the broker, where they can be shed.
   */
  concurrency: number;
  /** Receives every `requestMany`, and no plain requests. */
  broadcast?: boolean;
  /**
   * A handler that is still running this long after its signal was aborted is reported to
   * `onError` and loses its slot. Default: 60000.
   */
  abandonAfterMs?: number;
}

export interface SubscribeOptions extends StartOptions {
  /**
   * Called and awaited by the iteration wherever messages may be missing, for example
   * `() => cache.clear()`. The iteration throws what it throws. Default: throws a `GapError`.
   */
  onGap?: () => unknown;
  /** Yields each payload as a `Message`, which names the publisher. */
  withSubject?: boolean;
}

export interface Message<T = unknown> {
  payload: T;
  /** The subject of the publishing session's token, which the broker has verified. */
  subject?: string;
}

export interface Member<Label = unknown> {
  id: string;
  kind: "subscriber" | "worker" | "broadcastWorker";
  /** Chosen by the member, so validate it. Null if it is absent or cannot be decoded intact. */
  label: Label | null;
  /** The subject of its token, which the broker has verified. */
  subject?: string;
}

export type MemberEvent<Label = unknown> =
  { type: "list"; members: Member<Label>[] } | { type: "joined" | "left"; member: Member<Label> };

/** Leaving a `for await` loop closes the watch. */
export interface MemberWatch<Label = unknown> extends AsyncIterableIterator<MemberEvent<Label>>, AsyncDisposable {
  /** The members as of the last event. */
  readonly members: Member<Label>[];
  /** Stops watching, and ends the iteration. */
  close(): Promise<void>;
}

export interface CloseOptions {
  /** How long to wait for handlers before their signals are aborted. Default: 70000. */
  timeoutMs?: number;
}

export interface RequestContext {
  /** When the caller stops waiting, as a value of `Date.now()`. */
  readonly deadline: number;
  /**
   * Aborted when the caller cancels, leaves or times out, or the session is lost (the reason's
   * `code` is `cancelled`), and at the limit of `close` (`closed`). The handler keeps its slot
   * until it has ended.
   */
  readonly signal: AbortSignal;
  /** The subject of the caller's token, which the broker has verified. */
  readonly subject?: string;
  readonly headers: Record<string, string>;
  /** Sent with a successful reply, or with the first part of a stream. */
  readonly replyHeaders: Record<string, string>;
}

export interface Service extends AsyncDisposable {
  /**
   * Stops taking requests and finishes those in progress. Inside one of its handlers it returns at
   * once, because it would wait for itself. After the handler's first `await`, that requires V8
   * (Node.js or Chromium) and an unbroken chain of `await`s. In a timer or event callback, do not
   * make the handler wait for `close`: it would wait until the time limit.
   */
  close(options?: CloseOptions): Promise<void>;
}

/**
 * `break`, `return` or an exception in the body of a `for await` loop closes the subscription.
 * A `GapError`, or an exception from `onGap`, leaves it open: iterate again, or call `close`.
 */
export interface Subscription<T> extends AsyncIterableIterator<T>, AsyncDisposable {
  /** Stops new deliveries. The iteration yields those already received, and then ends. */
  close(): Promise<void>;
}

export interface PushOptions {
  /** The jobs of one partition run one at a time, in order. Default: one of 16,384, by a hash of `key`. */
  partition?: string;
  /** The idempotency key, within the partition and the queue's deduplication window. Default: a random one. */
  key?: string;
  ttlMs?: number;
}

/** `key` identifies the timer in its queue. Scheduling it again replaces it. */
export type TimerOptions = Omit<PushOptions, "key"> & { key: string; delayMs: number };
/** Rounded up to whole seconds. With `Infinity`, the key never expires. */
export type Lifetime = { ttlMs: number | null };
/** `version` is from `getWithVersion` or `list`. With 0, the key must not exist. */
export type VersionOptions = Lifetime & { version: number };
/** `delta` defaults to 1. A counter starts at 0, and `ttlMs` applies only then. */
export type IncrOptions = Lifetime & { delta?: number; min?: number; max?: number };
/** An object in the broker's spelling. See docs/reference/api-reference.md. */
export type Fields = Record<string, unknown>;
export type PushResult = Fields & { status: "queued" | "duplicate" | "buffered"; transaction_id: string };
export type EphemeralMessage<T = unknown> = Fields & { id: string; payload: T; partition: string; attempts: number };
export type GroupOptions = CallOptions & { group?: string };
export type PopOptions = GroupOptions & { partition?: string; batch?: number; waitMs?: number; autoAck?: boolean };
export type AckOptions = GroupOptions & { status?: "completed" | "failed" | "retry" };
export type WorkOptions = {
  /** The most handlers that run at once. */
  concurrency: number;
  /** Each group receives every message. */
  group?: string;
  /** After this time, a job's `signal` is aborted, and the attempt fails once the handler has ended. Default: none. */
  timeoutMs?: number;
  /** Closes the worker. */
  signal?: AbortSignal;
};
export type DurableWorkOptions = WorkOptions & { leaseMs?: number };
/** `close` finishes the running jobs, and returns the others without spending a retry. */
export type Worker = Service;

/**
 * Collects writes for one commit. Its methods copy their arguments, and do no I/O.
 * A second write of the same key or timer throws a `TypeError`.
 */
export class Transaction {
  /** Each has the name of its method in `op`, and the arguments and options under their names. */
  readonly writes: readonly (Fields & { op: string })[];
  /** A duplicate `key` fails the commit. */
  push(queue: string, payload: unknown, options?: PushOptions): void;
  put(namespace: string, key: string, value: unknown, options: Lifetime): void;
  /** If the key exists, the other writes are still committed. */
  putIfAbsent(namespace: string, key: string, value: unknown, options: Lifetime): void;
  /** If the key has another version, the commit fails with `kv_precondition`. */
  putIfVersion(namespace: string, key: string, value: unknown, options: VersionOptions): void;
  /** If the sum is beyond `min` or `max`, the commit fails with `kv_precondition`. */
  incr(namespace: string, key: string, options: IncrOptions): void;
  delete(namespace: string, key: string): void;
  /** Sets a marker. If it exists already, nothing is written, and a job is only acked. */
  once(namespace: string, key: string, options: Lifetime): void;
  /** Adds any other KV operation, such as `check`. */
  kv(operation: Fields): void;
  schedule(queue: string, payload: unknown, options: TimerOptions): void;
  cancelTimer(queue: string, key: string): void;
}

/** It has only these own properties, so a test can write one as a literal. */
export interface EphemeralJob<T = unknown> {
  readonly payload: T;
  readonly partition: string;
  /** The idempotency key of a durable message, or the id of an ephemeral one. A dead-letter replay changes it. */
  readonly key: string;
  readonly attempt: number;
  /** The subject of the token that pushed a durable message. */
  readonly subject?: string;
  /** Aborted when a durable lease is lost (`cancelled`), and at the limit of `close` (`closed`). */
  readonly signal: AbortSignal;
}

/**
 * A durable message, and the writes that are committed with its ack. A test can build one by hand. In Node.js,
 * a write throws a `TypeError` inside the callback of a lock that the handler has taken, which would be released first.
 */
export interface Job<T = unknown> extends EphemeralJob<T>, Transaction {}
export const Job: new <T>(payload: T, fields?: Partial<Omit<EphemeralJob, "payload">>) => Job<T>;

export interface LockOptions {
  /** The lock expires this long after its last renewal. Rounded up to whole seconds. Default: 30000. */
  ttlMs?: number;
  /** How long to wait for the lock, before failing with `lock_held`. Default: 0. */
  waitMs?: number;
  /** The number of holders. All must use the same. Default: 1. */
  limit?: number;
  /** For each request. Default: 10000. */
  timeoutMs?: number;
  /** Ends the wait for the lock. It has no effect once the callback has started. */
  signal?: AbortSignal;
}

export interface Lock {
  /** A fencing token for other systems. It is higher for each later holder of the slot. */
  readonly token: number;
  /** Which of the `limit` slots this is, from 0. */
  readonly slot: number;
  /** Whether the lock may have passed to another holder. It is current even if the event loop was blocked. */
  readonly lost: boolean;
  /** Aborted with `lock_lost` when the lock is lost. */
  readonly signal: AbortSignal;
  /** Like `Client.commit`, but applies nothing and fails with `lock_lost` unless the lock is still held. */
  commit(transaction: Transaction, options?: CallOptions): Promise<boolean>;
}

export type Entry<T = unknown> = { key: string; value: T; version: number };
export type ListOptions = CallOptions & { after?: string; pageSize?: number };

/** A write whose response is lost is not sent again, and fails with `outcome_unknown`. */
export interface KeyValueStore {
  get<T = unknown>(namespace: string, key: string, options?: CallOptions): Promise<T | undefined>;
  /** A key that does not exist has the version 0. */
  getWithVersion<T = unknown>(
    namespace: string,
    key: string,
    options?: CallOptions,
  ): Promise<{ value: T | undefined; version: number }>;
  /**
   * Yields the keys that start with `prefix` and follow `after`, in byte order. The prefix must not be empty.
   * It reads up to `pageSize` (default: 100, at most 1,000) at a time, each page within `timeoutMs`.
   * The pages are not one snapshot, but a key that exists throughout is yielded exactly once.
   */
  list<T = unknown>(namespace: string, prefix: string, options?: ListOptions): AsyncIterableIterator<Entry<T>>;
  put(namespace: string, key: string, value: unknown, options: Lifetime & CallOptions): Promise<void>;
  /** Like `delete`, returns whether it has changed the key. */
  putIfAbsent(namespace: string, key: string, value: unknown, options: Lifetime & CallOptions): Promise<boolean>;
  /** Stores the value only if the key still has `version`. Returns whether it has. */
  putIfVersion(namespace: string, key: string, value: unknown, options: VersionOptions & CallOptions): Promise<boolean>;
  /**
   * Adds to a counter and returns the sum, or changes nothing and returns `undefined` if that is
   * beyond `min` or `max`. Fails with `kv_precondition` if the value is no number.
   */
  incr(namespace: string, key: string, options: IncrOptions & CallOptions): Promise<number | undefined>;
  delete(namespace: string, key: string, options?: CallOptions): Promise<boolean>;
  /**
   * Acquires a lock, keeps renewing it while `callback` runs, releases it, and returns the callback's
   * result. Fails with `lock_lost` instead if the lock may have expired by then. It is not reentrant.
   */
  lock<T>(name: string, callback: (lock: Lock) => T | Promise<T>, options?: LockOptions): Promise<T>;
}

export interface EphemeralQueues {
  push(queue: string, payload: unknown, options?: Omit<PushOptions, "key"> & CallOptions): Promise<Fields>;
  pushMany(queue: string, payloads: unknown[], options?: Omit<PushOptions, "key"> & CallOptions): Promise<Fields>;
  /** Takes up to `batch` messages (default: 1), and waits up to `waitMs` (default: 0) for the first. */
  pop<T = unknown>(queue: string, options?: PopOptions): Promise<EphemeralMessage<T>[]>;
  ack(queue: string, messages: EphemeralMessage[], options?: AckOptions): Promise<{ id: string; outcome: string }[]>;
  configure(queue: string, queueOptions: Fields, options?: CallOptions): Promise<Fields>;
  reset(queue: string, options?: CallOptions): Promise<Fields & { dropped: number }>;
  delete(queue: string, options?: CallOptions): Promise<Fields & { deleted: boolean }>;
  queues(options?: CallOptions & { prefix?: string; after?: string; limit?: number }): Promise<Fields>;
  depth(queue: string, options?: GroupOptions): Promise<Fields & { pending: number }>;
  /** Like `Client.work`, without writes, lease extensions or dead letters. Only `concurrency: 1` keeps the order. */
  work<T = unknown>(queue: string, handler: (job: EphemeralJob<T>) => unknown, options: WorkOptions): Promise<Worker>;
}

/** See "Errors" in docs/reference/libraries.md and docs/reference/http-api.md. A newer broker may have further codes. */
export type ErrorCode =
  // Of the library.
  | "cancelled"
  | "closed"
  | "gap"
  | "handler_error"
  | "invalid_reply"
  | "lock_held"
  | "lock_lost"
  | "outcome_unknown"
  | "timeout"
  | "unavailable"
  // Of a transaction that is rolled back.
  | "duplicate"
  | "kv_precondition"
  | "rejected_ack"
  // Of the broker.
  | "bad_request"
  | "bad_tenant"
  | "body_too_large"
  | "broker_unreachable"
  | "call_dropped"
  | "connection_not_found"
  | "durable_failed"
  | "durable_unavailable"
  | "ephemeral_bad_request"
  | "ephemeral_configure_failed"
  | "ephemeral_delete_failed"
  | "ephemeral_disabled"
  | "ephemeral_forward_failed"
  | "ephemeral_queue_not_found"
  | "ephemeral_quota_exceeded"
  | "ephemeral_unavailable"
  | "feature_gated"
  | "forbidden"
  | "group_expires_too_small"
  | "group_quota_exceeded"
  | "header_too_large"
  | "host_not_allowed"
  | "kv_bad_request"
  | "kv_disabled"
  | "kv_quota_exceeded"
  | "lease_changed"
  | "locks_bad_request"
  | "message_damaged"
  | "method_not_allowed"
  | "method_not_implemented"
  | "name_too_long"
  | "no_responders"
  | "no_such_route"
  | "not_blocking"
  | "not_found"
  | "origin_not_allowed"
  | "overloaded"
  | "owner_moved"
  | "payload_too_large"
  | "policy_conflict"
  | "policy_not_found"
  | "policy_quota_exceeded"
  | "pop_maintenance"
  | "query_conflict"
  | "query_quota_exceeded"
  | "queue_expires_too_small"
  | "queue_full"
  | "rate_limited"
  | "recipients_unknown"
  | "reply_dropped"
  | "request_timeout"
  | "reset_incomplete"
  | "result_too_large"
  | "scope_denied"
  | "service_overloaded"
  | "state_too_large"
  | "timer_horizon_exceeded"
  | "timers_bad_request"
  | "timers_disabled"
  | "timers_quota_exceeded"
  | "tls_required"
  | "too_many_connections"
  | "ttl_conflict"
  | "ttl_negative"
  | "ttl_not_integer"
  | "ttl_too_large"
  | "unauthorized"
  | "unknown_option"
  | "unsupported_media_type"
  | "unsupported_version"
  | "user_limit_exceeded"
  | "websocket_required"
  | "worker_lost"
  | "wrong_encryption_key";

export class QueenError extends Error {
  readonly code: ErrorCode;
  /** The HTTP status of a broker error. */
  readonly status?: number;
  /** The `code` of the handler's `ApplicationError`, or `invalid_payload` if the worker cannot decode the request. */
  readonly handlerCode?: string;
  /** The `data` of the handler's `ApplicationError`. */
  readonly data?: unknown;
  /** How many replies `requestMany` lacked at its `timeout`, if the broker had counted them. */
  readonly missing?: number;
  /** True for a `queue_full` that waiting cannot end, because the push can never fit. */
  readonly permanent?: boolean;
}

/** Messages may be missing at this point of a subscription, for example after a reconnect. */
export class GapError extends QueenError {
  readonly code: "gap";
}

/** An expected failure, which a handler throws or returns. It is not logged. `data` is JSON. */
export class ApplicationError extends Error {
  constructor(code: string, message: string, data?: unknown);
  readonly code: string;
  readonly data: unknown;
}

/** Thrown by a handler whose job can never succeed. A durable job is dead-lettered, and an ephemeral one dropped. */
export class PermanentError extends Error {}

/**
 * A client of one broker or cluster, which connects on demand.
 *
 * Payloads are JSON values. A whole request or reply can also be bytes: an `ArrayBuffer` or a view
 * of one, which arrives as a `Uint8Array` (in Node.js, a `Buffer`). An object with `toJSON` is
 * sent as its result, so a `Date` arrives as an ISO 8601 string. Unknown options are a `TypeError`,
 * and so are values that JSON would change, such as `NaN`, an invalid `Date`, a `Map`, nested bytes
 * or an unsafe integer.
 *
 * Handlers and the callbacks of `ClientOptions` start with no `AsyncLocalStorage` store of the application.
 */
export class Client {
  /**
   * Uses `QUEEN_URL` (a comma-separated list; default `http://127.0.0.1:6632`), and `QUEEN_TOKEN`
   * and `QUEEN_TENANT` unless `options` has them. Empty variables count as unset, as do all in a browser.
   * The file `QUEEN_TOKEN_FILE` takes precedence over `QUEEN_TOKEN`, and is read again at each renewal.
   */
  constructor(options?: ClientOptions);
  /**
   * Ignores those variables, unless `urls` is undefined. A URL starts with `http://` or `https://`. In Node.js,
   * one such as `unix:///run/queen/queen.sock` names the broker's `QUEEN_SOCKET`, and its path is percent-decoded.
   */
  constructor(urls: string | string[] | undefined, options?: ClientOptions);
  /** Replaces the bearer token, including that of running services and subscriptions. */
  setToken(token: string): void;
  /** Returns the reply of one responder, whose handler runs at most once. */
  request<T = unknown>(service: string, payload: unknown, options?: RequestOptions): Promise<T>;
  /** Like `request`, and also returns the headers of the reply. */
  requestWithHeaders<T = unknown>(
    service: string,
    payload: unknown,
    options?: RequestOptions,
  ): Promise<{ payload: T; headers: Record<string, string> }>;
  /**
   * Sends a request when the iteration starts, and yields the parts of a generator handler in
   * order, or the reply of any other handler. Leaving the loop cancels the handler, which pauses
   * while 256 KiB of its parts are unread. A stream that is cut short throws after the parts that
   * have arrived. `timeoutMs` is for the whole stream, and defaults to 60000.
   */
  requestStream<T = unknown>(service: string, payload: unknown, options?: RequestOptions): AsyncIterableIterator<T>;
  /**
   * Sends a request to all broadcast workers when the iteration starts, yields their replies as
   * they arrive, and ends after the last. Leaving the loop cancels the call. The failure of one
   * worker is yielded as a `QueenError`. Other errors, such as `no_responders` and `timeout`, are
   * thrown.
   */
  requestMany<T = unknown>(
    service: string,
    payload: unknown,
    options?: Omit<RequestOptions, "waitForResponder" | "routingKey" | "maxWaitMs">,
  ): AsyncIterableIterator<T | QueenError>;
  /** Lists the subscribers and workers of a service or topic. `timeoutMs` applies to each page of 1,000. */
  members<Label = unknown>(name: string, options?: CallOptions): Promise<Member<Label>[]>;
  /**
   * Yields the list of members, and then each join and leave. Yields the list again wherever
   * changes may have been missed, as after a reconnect. A watch is not itself a member.
   */
  watchMembers<Label = unknown>(name: string, options?: Pick<StartOptions, "signal">): Promise<MemberWatch<Label>>;
  /** Resolves when the broker has the message for its subscribers. `ttlMs` defaults to 60000. */
  publish(topic: string, payload: unknown, options?: CallOptions & { ttlMs?: number }): Promise<void>;
  /**
   * Waits for a broker, then serves `service` in the background. A handler that is a generator, or
   * returns an asynchronous iterable, yields the parts of a reply to `requestStream`.
   */
  serve<T = unknown>(
    service: string,
    handler: (payload: T, context: RequestContext) => unknown,
    options: ServeOptions,
  ): Promise<Service>;
  /** Resolves once the subscriber is registered, so it receives every later message or a gap. */
  subscribe<T = unknown>(
    topic: string,
    options: SubscribeOptions & { withSubject: true },
  ): Promise<Subscription<Message<T>>>;
  subscribe<T = unknown>(topic: string, options?: SubscribeOptions): Promise<Subscription<T>>;
  readonly kv: KeyValueStore;
  readonly ephemeral: EphemeralQueues;
  /** Stores JSON in a durable queue. If the response is lost, the push is repeated under the same key. */
  push(queue: string, payload: unknown, options?: PushOptions & CallOptions): Promise<PushResult>;
  pushMany(queue: string, items: (PushOptions & { payload: unknown })[], options?: CallOptions): Promise<PushResult[]>;
  configure(queue: string, queueOptions: Fields, options?: CallOptions): Promise<Fields>;
  /** Pushes `payload` after `delayMs`. */
  schedule(queue: string, payload: unknown, options: TimerOptions & CallOptions): Promise<Fields & { status: string }>;
  /** Returns whether the timer was pending. */
  cancelTimer(queue: string, key: string, options?: CallOptions): Promise<boolean>;
  /** Applies all writes or none. Returns false if a once marker existed. */
  commit(transaction: Transaction, options?: CallOptions): Promise<boolean>;
  /**
   * Waits for a broker, then runs the jobs of a durable queue in the background, one at a time in each partition.
   * When the handler returns, its writes and the ack are one commit. If it throws, the job is retried, and then
   * dead-lettered. The lease (default: 30000) is extended while the handler runs.
   */
  work<T = unknown>(queue: string, handler: (job: Job<T>) => unknown, options: DurableWorkOptions): Promise<Worker>;
  /** Calls any other route, such as `/api/v1/dlq`. Returns its JSON or text, or null for an empty response. */
  http<T>(method: string, path: string, body?: unknown, options?: CallOptions & { query?: Fields }): Promise<T>;
  /**
   * Waits for SIGTERM or SIGINT, and then closes the client with `options`. Resolves once the client
   * is closed, also by `close`, which is the only way in a browser. While it closes, SIGTERM is ignored,
   * and SIGINT ends the process at once. A signal that is repeated within 0.5 s counts once. No other
   * method listens for signals, and this one only until it resolves.
   *
   * If a broker rejects a token that is not from a function or file, this closes the client and
   * rejects with that error.
   */
  run(options?: CloseOptions): Promise<void>;
  /**
   * Closes services and workers, and then subscriptions and watches, which running handlers may need.
   * It then finishes publishes and writes, and fails other calls with `closed`.
   */
  close(options?: CloseOptions): Promise<void>;
  /** Calls `close`, for `await using`. Services, workers, subscriptions and watches do the same. */
  [Symbol.asyncDispose](): Promise<void>;
}
