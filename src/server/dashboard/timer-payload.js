// @ts-check
// The payload of a timer. Listings omit payloads, so one is read when it is asked for.

import { html, useState } from "./vendor/preact.js";
import { get, url } from "./api.js";
import { Payload } from "./components.js";
import { JsonText } from "./json.js";

/**
 * @param {string} queue
 * @param {string} timerKey
 * @returns {Promise<unknown>} What to show.
 */
async function load(queue, timerKey) {
  const timer = /** @type {{found: boolean, encrypted: boolean, payloadZstd: boolean, payload: string}} */ (
    await get(url`timers/${queue}/${timerKey}`)
  );
  if (!timer.found) return "The timer has fired or been cancelled.";
  if (timer.encrypted) return "Encrypted by its client.";
  if (timer.payloadZstd) return "Compressed by its client.";
  const text = new TextDecoder().decode(Uint8Array.fromBase64(timer.payload)) || "null";
  try {
    JSON.parse(text);
  } catch {
    return "Not valid JSON.";
  }
  return html`<${Payload} value=${new JsonText(text)} />`;
}

/** @param {{queue: string, timerKey: string}} timer */
export function TimerPayload({ queue, timerKey }) {
  const [{ content, error }, setState] = useState(/** @type {{content?: unknown, error?: Error}} */ ({}));
  const show = () =>
    load(queue, timerKey).then(
      (content) => setState({ content }),
      (error) => setState({ error }),
    );
  return (
    content ??
    html`<div><button onClick=${show}>Show</button>${error && html` <span role="alert">${error.message}</span>`}</div>`
  );
}
