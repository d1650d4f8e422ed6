// @ts-check
// The broker's error in the response to a WebSocket handshake.

import { brokerError, isBrokerError } from "./errors.js";

/**
 * A handshake has no token, so this is no rejection of one.
 * @param {{ code: string, error: string, status: number }} response
 */
export const handshakeError = (response) => Object.assign(brokerError(response), { isOfHandshake: true });

/**
 * A browser hides the response to a handshake, but a plain request meets the same checks of its host and origin.
 * Resolves to their error, if the page may read it.
 * @param {string} url Of the session.
 * @param {number} timeoutMs
 */
export async function fetchRefusal(url, timeoutMs) {
  const signal = AbortSignal.timeout(timeoutMs);
  const fetching = fetch(url.replace("ws", "http"), { signal, redirect: "manual", cache: "no-store" });
  const body = await fetching.then((response) => response.status === 403 && response.json()).catch(() => null);
  return isBrokerError(body) ? handshakeError({ ...body, status: 403 }) : undefined;
}
