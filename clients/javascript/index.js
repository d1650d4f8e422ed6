// The entry point for Node.js. Browsers import client.js.

import { randomBytes } from "node:crypto";
import { json } from "node:stream/consumers";
import WebSocket from "ws";
import { platform } from "./platform.js";

export * from "./client.js";

/** Adds what a browser hides: the progress of a large message, and why a handshake failed. */
class Socket extends WebSocket {
  #stream;

  constructor(url, tls) {
    super(url, { ...tls, maxPayload: 0, perMessageDeflate: false, skipUTF8Validation: true });
    this.on("upgrade", (response) => (this.#stream = response.socket));
    this.on("unexpected-response", async (_request, response) => {
      const status = response.statusCode;
      const body = await json(response).catch(() => null);
      this.rejection = { error: `unexpected response with status ${status}`, ...body, status };
      this.terminate();
    });
  }

  get bytesRead() {
    return this.#stream?.bytesRead;
  }
}

Object.assign(platform, {
  openSocket: (url, tls) => new Socket(url, tls),
  randomBytes,
  toBase64: ({ buffer, byteOffset, length }) =>
    Buffer.from(buffer, byteOffset, length).toString("base64"),
  fromBase64: (text) => Buffer.from(text, "base64"),
  defer: process.nextTick,
});
