// @ts-check
// The broker's error in the response to a WebSocket handshake.

import { brokerError, isBrokerError } from "./errors.js";

/**
 * A handshake has no token, so this is no rejection of one.
 * @param {{ code: string, error: string, status: number }} response
 */
export function handshakeError(response) {
  const error = Object.assign(brokerError(response), { isOfHandshake: true });
  return response.code === "websocket_required" ? Object.assign(error, { isUpgradeRefused: true }) : error;
}

/**
 * A browser hides the response to a handshake, but a plain request meets the same checks of its host and origin.
 * Resolves to their error, if the page may read it, and otherwise to `error`.
 * @param {string} url Of the session.
 * @param {number} timeoutMs
 * @param {Error} error
 */
export async function fetchRefusal(url, timeoutMs, error) {
  const signal = AbortSignal.timeout(timeoutMs);
  const fetching = fetch(url.replace("ws", "http"), { signal, redirect: "manual", cache: "no-store" });
  const response = await fetching.catch(() => null);
  const body = response?.status === 403 && (await response.json().catch(() => null));
  if (isBrokerError(body)) return handshakeError({ ...body, status: 403 });
  return response ? Object.assign(error, { isUpgradeRefused: true }) : error;
}
