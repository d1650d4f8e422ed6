// HTTP connections that fail over between brokers.

import { once } from "node:events";
import net from "node:net";
import tls from "node:tls";
import { HTTPParser } from "http-parser-js";

const CONNECT_TIMEOUT_MS = 2000;
// The limit on silence during a request. A broker needs up to 5 s to report a frozen peer.
const RESPONSE_TIMEOUT_MS = 6000;
// A large request may still be in transit.
const LARGE_REQUEST_BYTES = 64 * 1024;
const LARGE_REQUEST_TIMEOUT_MS = 15_000;
// Closes idle connections before the broker's idle timeout can race with a request.
const IDLE_TIMEOUT_MS = 15_000;

export class QueenError extends Error {
  constructor(code, message, status) {
    super(message);
    Object.assign(this, { name: "QueenError", code, status });
  }
}

/** The addresses and credentials that a client's connections share. */
export class Brokers {
  current = 0;

  constructor(urls, options) {
    this.urls = [urls].flat().map((url) => new URL(url));
    if (!this.urls.length || this.urls.some((url) => !/^https?:$/.test(url.protocol))) {
      throw new TypeError(`expected URLs such as http://127.0.0.1:6632, got "${urls}"`);
    }
    this.options = options;
    this.onError = options.onError ?? ((error) => process.emitWarning(error));
    this.setToken(options.token);
  }

  setToken(token) {
    const { tenant } = this.options;
    if (/\p{Cc}/u.test(`${token}${tenant}`)) {
      throw new TypeError("the token and tenant must not contain control characters");
    }
    this.headers = token ? `authorization: Bearer ${token}\r\n` : "";
    if (tenant) this.headers += `x-queen-tenant: ${tenant}\r\n`;
  }

  skip(index) {
    if (this.current === index) this.current = (index + 1) % this.urls.length;
  }

  /** Tries each broker once, starting with the last one that worked. */
  async connect() {
    const first = this.current;
    let reason;
    for (const offset of this.urls.keys()) {
      const index = (first + offset) % this.urls.length;
      const url = this.urls[index];
      const secure = url.protocol === "https:";
      const host = url.hostname.replace(/^\[|\]$/g, "");
      const servername = net.isIP(host) ? undefined : host;
      let socket;
      try {
        socket = secure
          ? tls.connect({ host, port: url.port || 443, servername, ...this.options.tls })
          : net.connect({ host, port: url.port || 80 });
        const signal = AbortSignal.timeout(CONNECT_TIMEOUT_MS);
        await once(socket, secure ? "secureConnect" : "connect", { signal });
        return new Connection(this, index, socket);
      } catch (error) {
        socket?.destroy();
        reason = `cannot connect to ${url.host}: ${(error.cause ?? error).message || error.code}`;
        this.skip(index);
      }
    }
    throw new QueenError("unavailable", reason);
  }
}

/** A keep-alive connection with at most one request in flight. */
class Connection {
  response = null;

  constructor(brokers, index, socket) {
    const { host, pathname } = brokers.urls[index];
    Object.assign(this, { brokers, index, socket, host, prefix: pathname.replace(/\/$/, "") });
    const parser = new HTTPParser(HTTPParser.RESPONSE);
    let head, chunks;
    parser.onHeadersComplete = (parsed) => {
      head = parsed;
      chunks = [];
    };
    parser.onBody = (chunk, start, length) => chunks.push(chunk.subarray(start, start + length));
    parser.onMessageComplete = () =>
      this.finish(head, chunks.length === 1 ? chunks[0] : Buffer.concat(chunks));
    socket.setNoDelay().setTimeout(IDLE_TIMEOUT_MS);
    socket.on("timeout", () => {
      if (!this.response) return this.close();
      // After the event loop was blocked, timers run before pending input is read.
      const { bytesRead } = socket;
      setImmediate(() => socket.bytesRead === bytesRead && this.close("timed out"));
    });
    socket.on("error", (error) => this.close(error.message)).on("end", () => this.close());
    socket.on("data", (data) => {
      try {
        if (parser.execute(data) instanceof Error) this.close("malformed response");
      } catch {
        // For example, a proxy's HTML error page.
        this.close(`unexpected response with status ${head?.statusCode}`);
      }
    });
  }

  /** Closes the connection if another one has given up on its broker. */
  isUsable() {
    if (this.index !== this.brokers.current) this.close();
    return !this.socket.destroyed;
  }

  /** Resolves to the decoded response, and rejects unless the status is 200 and `isValid` holds. */
  request(method, path, body = "", isValid = () => true) {
    return new Promise((resolve, reject) => {
      this.response = { resolve, reject, isValid };
      const bytes = Buffer.byteLength(body);
      const isLarge = bytes > LARGE_REQUEST_BYTES;
      this.socket.setTimeout(isLarge ? LARGE_REQUEST_TIMEOUT_MS : RESPONSE_TIMEOUT_MS);
      this.socket.write(
        `${method} ${this.prefix}/api/v1/ephemeral/${path} HTTP/1.1\r\nhost: ${this.host}\r\n` +
          `${this.brokers.headers}content-length: ${bytes}\r\n\r\n${body}`,
      );
    });
  }

  finish({ statusCode: status, shouldKeepAlive }, bytes) {
    const body = JSON.parse(bytes.toString());
    const isValid = status === 200 ? this.response.isValid(body) : body.code;
    if (!isValid) return this.close(`unexpected response with status ${status}`);
    this.socket.setTimeout(IDLE_TIMEOUT_MS);
    if (status === 503) this.brokers.skip(this.index);
    if (status === 200) this.response.resolve(body);
    else this.response.reject(new QueenError(body.code, body.error, status));
    this.response = null;
    if (status === 503 || !shouldKeepAlive) this.close();
  }

  close(reason = "connection closed") {
    this.socket.destroy();
    if (!this.response) return;
    this.brokers.skip(this.index);
    const message = `no response from ${this.host}: ${reason}`;
    this.response.reject(new QueenError("outcome_unknown", message));
    this.response = null;
  }
}
