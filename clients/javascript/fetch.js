// The global `fetch` of Node.js takes no TLS options or proxy, so this uses the package that implements it.

import { setMaxListeners } from "node:events";
import { promisify } from "node:util";
import { CONNECT_TIMEOUT_MAX_MS, CONNECT_TIMEOUT_MIN_MS } from "./connection.js";
import { tcpOptions, tunnel } from "./proxy.js";

/** `signal` closes the connections. The `cause` of a failure to connect has `isUnsent`. */
export async function createFetch(proxy, tls, signal) {
  const { Agent, buildConnector, fetch } = await import("undici");
  setMaxListeners(0, signal);
  let nextTimeoutMs = CONNECT_TIMEOUT_MIN_MS;

  async function open(target, timeoutMs) {
    const isSecure = target.protocol === "https:";
    const tcp = { ...tcpOptions(timeoutMs), signal };
    const address = { host: target.hostname, port: target.port || (isSecure ? 443 : 80) };
    const httpSocket = proxy && (await promisify(tunnel(proxy, false, tcp, timeoutMs))(address));
    if (proxy && !isSecure) return httpSocket;
    const connector = buildConnector({ ...tcp, ...tls, timeout: timeoutMs });
    return promisify(connector)({ ...target, servername: tls?.servername, httpSocket });
  }

  async function connect(target, callback) {
    const startedAt = performance.now();
    await open(target, nextTimeoutMs).then(
      (socket) => callback(null, socket),
      (error) => callback(Object.assign(error, { isUnsent: true })),
    );
    const doubledMs = Math.ceil(2 * (performance.now() - startedAt));
    nextTimeoutMs = Math.min(Math.max(doubledMs, CONNECT_TIMEOUT_MIN_MS), CONNECT_TIMEOUT_MAX_MS);
  }

  const dispatcher = new Agent({ connect, headersTimeout: 0, bodyTimeout: 0 });
  return (url, options) => fetch(url, { ...options, dispatcher });
}
