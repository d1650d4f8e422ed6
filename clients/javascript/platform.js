// The functions that differ between browsers and Node.js. index.js replaces them in Node.js.

export const platform = {
  openSocket: (url) => new WebSocket(url),
  /** Resolves to the status of the response. */
  httpDelete: async (url, { headers, signal }) =>
    (await fetch(url, { method: "DELETE", headers, signal })).status,
  /** Unlike `randomUUID`, `getRandomValues` is available on insecure origins. */
  randomBase64: (length) =>
    btoa(String.fromCharCode(...crypto.getRandomValues(new Uint8Array(length)))),
  /** Runs `callback` after the promise callbacks that are ready, and before any I/O. */
  defer: (callback) => queueMicrotask(callback),
  warn: (error) => console.warn(error),
};
