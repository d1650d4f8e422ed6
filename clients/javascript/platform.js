// The functions that differ between browsers and Node.js. index.js replaces them in Node.js.

const encoder = new TextEncoder();
const decoder = new TextDecoder("utf-8", { fatal: true });

async function fetchText(url, options) {
  // A browser's cache would make equal long polls wait for each other.
  const response = await fetch(url, { ...options, redirect: "manual", cache: "no-store" });
  return { status: response.status, type: response.headers.get("content-type"), text: await response.text() };
}

/** Adds `onMessage(receive)`, whose callback gets a string or a `Uint8Array`. */
function openSocket(url) {
  const socket = new WebSocket(url);
  const onMessage = (receive) => {
    socket.onmessage = ({ data }) => receive(typeof data === "string" ? data : new Uint8Array(data));
  };
  return Object.assign(socket, { binaryType: "arraybuffer", onMessage });
}

export const platform = {
  /** A browser shows a page neither the pings of RFC 6455 nor the progress of a message. */
  isBrowser: true,
  /** Returns the URL of the proxy for a broker, if the library has to use one itself. */
  selectProxy: (_url) => undefined,
  openSocket,
  /** Returns a function like `fetchText`, which follows no redirect. In Node.js, it also takes a socket's path. */
  createFetch: () => fetchText,
  /** Unlike `randomUUID`, `getRandomValues` is available on insecure origins. */
  randomBytes: (length) => crypto.getRandomValues(new Uint8Array(length)),
  /** The contents are unspecified. */
  allocate: (length) => new Uint8Array(length),
  /** Returns at least the number of bytes in UTF-8. */
  measureText: (text) => 3 * text.length,
  /** Returns the number of bytes written. */
  writeText: (bytes, start, text) => encoder.encodeInto(text, bytes.subarray(start)).written,
  /** Throws a `TypeError` for invalid UTF-8. */
  readText: (bytes, start, end) => decoder.decode(bytes.subarray(start, end)),
  /** A copy, because pages commonly pass the `buffer` of a `Uint8Array` on. */
  readBytes: (bytes, start, end) => bytes.slice(start, end),
  /** Runs `callback` after the promise callbacks that are ready, and before any I/O. */
  defer: (callback) => queueMicrotask(callback),
  /** A time in milliseconds. The monotonic clock of a browser can stop while its device sleeps. */
  now: () => Date.now(),
  /** Returns the value of an environment variable, unless it is empty. */
  variable: () => undefined,
  /** Returns the token that the environment provides, or a function that reads it. */
  defaultToken: () => undefined,
  /** Calls `stop` at SIGTERM or SIGINT, and keeps the process running. Returns a function that undoes both. */
  onStopSignal: () => () => {},
  /** Calls `callback` outside the asynchronous context of the caller, and in `scope` if there is one. */
  isolate: (callback, _scope) => callback(),
  /** Returns the `HandlerScope` of the running code. A browser cannot track it across an `await`. */
  currentScope: () => undefined,
  /** @type {{ getStore(): any, run(store: unknown, callback: () => unknown): unknown }} For lock_blocks.js. */
  lockBlocks: { getStore: () => undefined, run: (_store, callback) => callback() },
};

/** Returns 128 random bits in hexadecimal. */
export const randomId = () => platform.randomBytes(16).toHex();
