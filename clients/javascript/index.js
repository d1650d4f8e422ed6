// The entry point for Node.js. Browsers import client.js.

import { randomBytes } from "node:crypto";
import { once } from "node:events";
import http from "node:http";
import https from "node:https";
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
  // `fetch` accepts no TLS options.
  async httpDelete(url, { headers, signal, tls }) {
    const { request } = url.startsWith("https:") ? https : http;
    const options = { ...tls, method: "DELETE", headers, signal, agent: false };
    const [response] = await once(request(url, options).end(), "response");
    return response.resume().statusCode;
  },
  randomBytes,
  toBase64: ({ buffer, byteOffset, length }) =>
    Buffer.from(buffer, byteOffset, length).toString("base64"),
  fromBase64: (text) => Buffer.from(text, "base64"),
  defer: process.nextTick,
});
