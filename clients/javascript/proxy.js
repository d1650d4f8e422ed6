// Selects a proxy from the environment by curl's rules, and tunnels through it. Only for Node.js.

import https from "node:https";
import { BlockList, isIP } from "node:net";
import querystring from "node:querystring";
import { connect } from "node:tls";

// An import would evaluate the module's lazy exports, which load a second copy of undici.
const http = process.getBuiltinModule("node:http");

const DEFAULT_PORT = 1080;
const VARIABLES = {
  // Not HTTP_PROXY, which a request header can set in a CGI program.
  "http:": ["http_proxy", "all_proxy", "ALL_PROXY"],
  "https:": ["https_proxy", "HTTPS_PROXY", "all_proxy", "ALL_PROXY"],
};

const withoutBrackets = (host) => host.replace(/^\[|\]$/g, "");
const withLeadingDot = (name) => `.${name.replace(/^\.+|\.+$/g, "").toLowerCase()}`;

/** `entry` is a domain, an address or a CIDR block. */
function covers(entry, host) {
  if (!isIP(host)) return withLeadingDot(host).endsWith(withLeadingDot(entry));
  const [family, bits] = isIP(host) === 4 ? ["ipv4", 32] : ["ipv6", 128];
  const [network, prefix = bits] = entry.split("/");
  if (isIP(network) !== isIP(host) || !/^\d+$/.test(prefix) || prefix > bits) return false;
  const block = new BlockList();
  block.addSubnet(network, Number(prefix), family);
  return block.check(host, family);
}

/** Returns the proxy for a URL, or `undefined`. Throws a `TypeError` if it is not supported. */
export function selectProxy({ protocol, hostname }) {
  const { env } = process;
  const variable = VARIABLES[protocol].find((name) => env[name]);
  const exemptions = env.no_proxy || env.NO_PROXY || "";
  const isExempt = (entry) => covers(entry, withoutBrackets(hostname));
  if (!variable || exemptions === "*" || exemptions.match(/[^,\s]+/g)?.some(isExempt)) return;
  const text = env[variable].includes("://") ? env[variable] : `http://${env[variable]}`;
  try {
    const url = new URL(text);
    // A URL drops the default port of its scheme.
    if (url.protocol === "http:" && !url.port && !/:80\/?$/.test(text)) url.port = DEFAULT_PORT;
    if (url.protocol in VARIABLES) return url;
  } catch {
    // That error quotes the password.
  }
  const remedy = "change it, or set no_proxy";
  throw new TypeError(`${variable} must be an http:// or https:// proxy; ${remedy}`);
}

/** Returns a `createConnection` for `http.request`. `tcp` has the options of `net.connect`. */
export function tunnel(proxy, isSecure, tcp, timeoutMs) {
  return (options, callback) => {
    const { host, port } = options;
    const path = isIP(host) === 6 ? `[${host}]:${port}` : `${host}:${port}`;
    const headers = { host: path };
    if (proxy.username) {
      const credentials = Buffer.from(querystring.unescape(`${proxy.username}:${proxy.password}`));
      headers["proxy-authorization"] = `Basic ${credentials.toString("base64")}`;
    }
    const address = { host: withoutBrackets(proxy.hostname), port: proxy.port, agent: false };
    const { request } = proxy.protocol === "https:" ? https : http;
    const connecting = request({ ...tcp, ...address, method: "CONNECT", path, headers });
    // The session has given up by then, but cannot cancel this request.
    const timer = setTimeout(() => connecting.destroy(), timeoutMs);
    connecting.on("close", () => clearTimeout(timer)).on("error", callback);
    connecting.on("connect", ({ statusCode }, socket) => {
      if (statusCode >= 300) {
        socket.destroy();
        return callback(new Error(`CONNECT failed with status ${statusCode}`));
      }
      const servername = options.servername ?? (isIP(host) ? "" : host);
      callback(null, isSecure ? connect({ ...options, socket, servername }) : socket);
    });
    connecting.end();
  };
}
