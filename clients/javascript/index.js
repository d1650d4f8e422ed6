// The entry point for Node.js. Browsers import client.js.

import { AsyncLocalStorage, AsyncResource } from "node:async_hooks";
import { isUtf8 } from "node:buffer";
import { randomBytes } from "node:crypto";
import { once, setMaxListeners } from "node:events";
import { readFileSync } from "node:fs";
import { createConnection } from "node:net";
import { constants } from "node:os";
import { json } from "node:stream/consumers";
import { callbackify, promisify } from "node:util";
import { Sender, WebSocket } from "ws";
import { connectTimeoutMs } from "./connection.js";
import { isBrokerError } from "./errors.js";
import { platform } from "./platform.js";
import { selectProxy, tunnel } from "./proxy.js";
import { explainSocketError } from "./unix_socket.js";

export * from "./client.js";

// A launcher such as `npm start` forwards a signal that its child has also received, within this time.
const FORWARDING_DELAY_MAX_MS = 500;
// Some firewalls reject a request without a user agent, and `request` does not decompress a response.
const HEADERS = { "user-agent": "queen-rpc", "accept-encoding": "identity" };

/** Node.js abandons an address when it tries the next, so that delay must grow with the timeout. */
const tcpOptions = (timeoutMs) => ({ autoSelectFamilyAttemptTimeout: timeoutMs >> 3 });

const connectToSocket = (path, signal) => createConnection({ path, signal }).once("error", explainSocketError);

const COPIED_MESSAGE = { fin: true, opcode: 2, mask: true, readOnly: true, rsv1: false };
const UNCOPIED_MESSAGE = { ...COPIED_MESSAGE, readOnly: false };
// A copy of a longer message would not fit the pool of `Buffer`.
const COPIED_BYTES_MAX = (Buffer.poolSize >>> 1) - 16;

/** Adds what a browser hides: the progress of a large message, and why a handshake failed. */
class Socket extends WebSocket {
  #stream;

  constructor(url, { tenant, tls, socketPath, proxy, timeoutMs }) {
    const tcp = tcpOptions(timeoutMs);
    const transport = socketPath
      ? { createConnection: () => connectToSocket(socketPath) }
      : { ...tcp, createConnection: proxy && tunnel(proxy, url.startsWith("wss:"), tcp, timeoutMs), ...tls };
    const messages = { maxPayload: 0, perMessageDeflate: false, skipUTF8Validation: true };
    // Send no `Authorization`: a broker that trusts `x-queen-tenant` could then reject `renew`.
    const headers = tenant && { "x-queen-tenant": Buffer.from(tenant).toString("latin1") };
    super(url, { headers, ...transport, ...messages });
    this.on("upgrade", (response) => (this.#stream = response.socket));
    this.on("unexpected-response", async (_request, response) => {
      const status = response.statusCode;
      const body = await json(response).catch(() => null);
      this.rejection = { error: `unexpected response with status ${status}`, ...(isBrokerError(body) && body), status };
      this.terminate();
    });
  }

  get bytesRead() {
    return this.#stream?.bytesRead;
  }

  /** This allocates no event. */
  onMessage(receive) {
    this.on("message", (data, isBinary) => receive(isBinary ? data : data.toString()));
  }

  /**
   * Can overwrite a binary message with its masked form.
   * The options that `WebSocket.send` builds cost more than framing. It queues nothing without compression.
   */
  send(message) {
    if (typeof message === "string") return super.send(message);
    const [first, second] = Sender.frame(
      message,
      message.length > COPIED_BYTES_MAX ? UNCOPIED_MESSAGE : COPIED_MESSAGE,
    );
    if (!second) return this.#stream.write(first);
    this.#stream.cork();
    this.#stream.write(first);
    this.#stream.write(second);
    this.#stream.uncork();
  }

  unref() {
    this.#stream.unref();
  }
}

/** `signal` closes the connections. The error of a failure to connect has `isUnsent`. */
async function createFetch(tls, signal) {
  setMaxListeners(0, signal);
  // The global `fetch` takes no TLS options or proxy, and needs much more CPU time than `request`.
  const { Agent, buildConnector, request } = await import("undici");
  const failedAfterMs = new Map();

  async function connectToHost(target, tcp, timeout) {
    const proxy = selectProxy(target);
    const address = { host: target.hostname, port: target.port || (target.protocol === "http:" ? 80 : 443) };
    const httpSocket = proxy && (await promisify(tunnel(proxy, false, tcp, timeout))(address));
    if (proxy && target.protocol === "http:") return httpSocket;
    const openSocket = promisify(buildConnector({ ...tcp, ...tls, timeout, allowH2: false }));
    return openSocket({ ...target, servername: null, httpSocket });
  }

  async function connect(socketPath, target) {
    // The agent reconnects after an aborted request, and that socket would keep the process running.
    signal.throwIfAborted();
    const startedAt = performance.now();
    const timeout = connectTimeoutMs(failedAfterMs.get(target.host) ?? 0);
    // A socket never removes its listener from a signal, so the client's signal would retain it.
    const controller = new AbortController();
    const abort = () => controller.abort();
    const stopListening = () => signal.removeEventListener("abort", abort);
    signal.addEventListener("abort", abort);
    const tcp = { ...tcpOptions(timeout), signal: controller.signal };
    try {
      const socket = socketPath ? connectToSocket(socketPath, tcp.signal) : await connectToHost(target, tcp, timeout);
      if (socketPath) await once(socket, "connect");
      return socket.once("close", stopListening);
    } catch (error) {
      stopListening();
      failedAfterMs.set(target.host, performance.now() - startedAt);
      throw Object.assign(error, { isUnsent: true });
    }
  }

  // A proxy limits the streams of an HTTP/2 connection, so long polls could hold back acks.
  const createAgent = (socketPath) =>
    new Agent({ connect: callbackify(connect).bind(null, socketPath), headersTimeout: 0, allowH2: false });
  // An agent pools connections by origin, which is the same for all Unix sockets.
  const agents = new Map();
  return async (url, options, socketPath) => {
    const dispatcher = agents.getOrInsertComputed(socketPath, createAgent);
    const response = await request(url, { ...options, headers: { ...options.headers, ...HEADERS }, dispatcher });
    return { status: response.statusCode, type: response.headers["content-type"], text: await response.body.text() };
  };
}

function onStopSignal(stop) {
  const names = ["SIGTERM", "SIGINT"];
  let first = null;
  function listener(name) {
    if (!first) {
      first = { name, at: performance.now() };
      return stop();
    }
    const isForwarded = name === first.name && performance.now() - first.at < FORWARDING_DELAY_MAX_MS;
    // Raising the signal again would not end process 1 of a container, or one with other listeners.
    if (name === "SIGINT" && !isForwarded) process.exit(128 + constants.signals.SIGINT);
  }
  for (const name of names) process.on(name, listener);
  // Signal listeners do not keep Node.js running.
  const timer = setInterval(() => {}, 2 ** 30);
  return () => {
    clearInterval(timer);
    for (const name of names) process.off(name, listener);
  };
}

/** `trim` also removes a byte order mark, as PowerShell writes one. */
const parseToken = (text) => text?.trim() || undefined;

function defaultToken() {
  const path = platform.variable("QUEEN_TOKEN_FILE");
  if (!path) return parseToken(platform.variable("QUEEN_TOKEN"));
  function read() {
    const bytes = readFileSync(path);
    // UTF-16 without a byte order mark is often valid UTF-8 with NULs.
    if (!isUtf8(bytes) || bytes.includes(0)) {
      throw new Error(`the token file "${path}" is not UTF-8 text; convert it to that encoding`);
    }
    const token = parseToken(bytes.toString());
    if (!token) throw new Error(`the token file "${path}" is empty`);
    return token;
  }
  read(); // With a wrong path, `serve` would otherwise wait for ever.
  return read;
}

const scopes = new AsyncLocalStorage();

// This module may be imported on demand, during a request. Node.js has no function that returns an
// empty context, so this clears the stores that the resource has captured.
const emptyContext = new AsyncResource("queen");
for (const key of Object.getOwnPropertySymbols(emptyContext)) {
  if (key.description === "context_frame") emptyContext[key] = undefined;
}

// Only with --no-async-context-frame, `enterWith` changes the resource, and so would affect later callbacks.
const probe = new AsyncLocalStorage();
const probed = new AsyncResource("queen");
probed.runInAsyncScope(() => probe.enterWith(true));
const needsOwnResource = probed.runInAsyncScope(() => probe.getStore());
probe.disable();

function runInScope(callback, scope) {
  // Unlike `run`, this copies the context only once. The resource restores it.
  if (scope) scopes.enterWith(scope);
  return callback();
}

const runInOwnResource = (callback, scope) =>
  new AsyncResource("queen").runInAsyncScope(runInScope, null, callback, scope);

const isolate = (callback, scope) =>
  emptyContext.runInAsyncScope(needsOwnResource ? runInOwnResource : runInScope, null, callback, scope);

const readValidText = platform.readText;

Object.assign(platform, {
  isBrowser: false,
  selectProxy,
  createFetch,
  openSocket: (url, options) => new Socket(url, options),
  randomBytes,
  allocate: Buffer.allocUnsafeSlow,
  measureText: (text) => Buffer.byteLength(text),
  writeText: (buffer, start, text) => buffer.write(text, start),
  readText(buffer, start, end) {
    // This is faster than a `TextDecoder`, but replaces invalid sequences.
    const text = buffer.toString(undefined, start, end);
    return text.includes("\ufffd") ? readValidText(buffer, start, end) : text;
  },
  readBytes: (buffer, start, end) => buffer.subarray(start, end),
  defer: process.nextTick,
  now: () => performance.now(),
  variable: (name) => process.env[name] || undefined,
  defaultToken,
  onStopSignal,
  isolate,
  currentScope: () => scopes.getStore(),
  lockBlocks: new AsyncLocalStorage(),
});
