// @ts-check
// The URL of a broker's Unix socket, and the reasons why a connection to it fails.

import { platform } from "./platform.js";

export const UNIX_URL_EXAMPLE = "unix:///run/queen/queen.sock";

const TOO_LONG = "the path is too long for a Unix socket";
/** @type {Record<string, string | undefined>} */
const CAUSES = {
  ENOENT: "no such file; check the broker's QUEEN_SOCKET",
  ECONNREFUSED: "nobody is listening",
  EACCES: "permission denied; check the group and mode of the socket and its directories",
  EAGAIN: "the broker's listen backlog is full",
  ENAMETOOLONG: TOO_LONG,
  // Node.js checks the length itself.
  EINVAL: TOO_LONG,
};

/** Returns an empty string for an invalid escape. @param {string} text */
function percentDecode(text) {
  try {
    return decodeURIComponent(text);
  } catch {
    return "";
  }
}

/**
 * Returns the path in a `unix:` URL. A `URL` would remove `..`, which changes a path with a symbolic link.
 * @param {string} url
 */
export function parseSocketPath(url) {
  if (platform.isBrowser) {
    throw new TypeError(`a browser cannot connect to a Unix socket; use an http:// or https:// URL, not "${url}"`);
  }
  const path = percentDecode(/^unix:\/\/(\/[^?#]*)$/i.exec(url)?.[1] ?? "");
  if (path && !path.includes("\0")) return path;
  const form = "unix:// and a percent-encoded absolute path without a query or fragment";
  throw new TypeError(`expected ${form}, such as ${UNIX_URL_EXAMPLE}, got "${url}"`);
}

/**
 * Replaces the message of a failure to connect with its cause. The caller adds the path.
 * @param {Error & { code?: string, syscall?: string }} error
 */
export function explainSocketError(error) {
  if (error.syscall === "connect") error.message = CAUSES[error.code ?? ""] ?? error.message;
}
