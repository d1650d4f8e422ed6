export interface ClientOptions {
  /** A bearer token. */
  token?: string;
  /** The tenant, if the broker requires one and the token does not name it. */
  tenant?: string;
  /** Options of `tls.connect` for https URLs, for example `{ ca }`. Browsers ignore them. */
  tls?: object;
  /** Requests in progress, and likewise publishes; further ones wait. Default: 1024. */
  maxPending?: number;
  /** Spreads requests over this many partitions of their queue. Default: 1. */
  partitions?: number;
  /** Receives background errors, such as a lost connection. By default they are logged. */
  onError?: (error: Error) => void;
}

export interface CallOptions {
  /** Default: 5000. */
  timeoutMs?: number;
  /** Abandons the call, which rejects with the signal's reason. */
  signal?: AbortSignal;
}

export interface Service {
  /** Stops taking requests and finishes those in progress. */
  close(): Promise<void>;
}

export interface Subscription<T> extends AsyncIterableIterator<T> {
  /** Ends the iteration and removes the consumer group. So does leaving a `for await` loop. */
  close(): Promise<void>;
}

export class QueenError extends Error {
  /** `handler_error`, `timeout`, `outcome_unknown`, `unavailable`, `closed` or a broker's code. */
  readonly code: string;
  /** The HTTP status of a broker error. */
  readonly status?: number;
}

/** A client of one broker or cluster, which connects on demand. Payloads are JSON values. */
export class Client {
  constructor(urls?: string | string[], options?: ClientOptions);
  /** Replaces the bearer token, including that of running services and subscriptions. */
  setToken(token: string): void;
  /** Sends a request at most once and returns the reply. */
  request<T = unknown>(queue: string, payload: unknown, options?: CallOptions): Promise<T>;
  /** Resolves when the broker has accepted the message. `ttlMs` defaults to 60000. */
  publish(queue: string, payload: unknown, options?: CallOptions & { ttlMs?: number }): Promise<void>;
  /** Replies with the handler's result or error message. `concurrency` defaults to 64. */
  serve<T = unknown>(
    queue: string,
    handler: (payload: T) => unknown,
    options?: { concurrency?: number },
  ): Promise<Service>;
  /** Resolves once the subscriber is registered, so it receives every later message. */
  subscribe<T = unknown>(queue: string): Promise<Subscription<T>>;
  /** Closes the services and subscriptions, then fails the remaining calls with `closed`. */
  close(): Promise<void>;
}
