// The functions that differ between browsers and Node.js. index.js replaces them in Node.js.

export const platform = {
  openSocket: (url) => new WebSocket(url),
  /** Unlike `randomUUID`, `getRandomValues` is available on insecure origins. */
  randomBytes: (length) => crypto.getRandomValues(new Uint8Array(length)),
  toBase64: (bytes) => btoa(Array.from(bytes, (byte) => String.fromCharCode(byte)).join("")),
  fromBase64: (text) => Uint8Array.from(atob(text), (character) => character.charCodeAt(0)),
  /** Runs `callback` after the promise callbacks that are ready, and before any I/O. */
  defer: (callback) => queueMicrotask(callback),
};

let randomText = "";
let randomOffset = 0;

/** Returns 96 random bits as 16 characters. */
export function randomId() {
  if (randomOffset === randomText.length) {
    randomText = platform.toBase64(platform.randomBytes(256 * 12));
    randomOffset = 0;
  }
  randomOffset += 16;
  return randomText.slice(randomOffset - 16, randomOffset);
}
