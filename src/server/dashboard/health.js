// @ts-check
// Watches the broker for all pages. Their own requests may take a minute, so they cannot tell that it hangs.

import { html, useRef } from "./vendor/preact.js";
import { get, usePolling } from "./api.js";

/** The route does not wait for the database, so a slow response means that the broker hangs. */
const TIMEOUT_MS = 5000;

/**
 * @typedef {object} Health
 * @property {{status: string, database: string, paused?: string[]}} [data] The latest response, unless it failed.
 * @property {Error & {status?: number}} [error]
 * @property {{database: string, at: Date}} [last] From the latest response that succeeded.
 */

/** @returns {Health} */
export function useHealth() {
  const last = useRef(/** @type {Health["last"]} */ (undefined));
  async function load() {
    const data = /** @type {{database: string}} */ (await get("/health", TIMEOUT_MS));
    last.current = { database: data.database, at: new Date() };
    return data;
  }
  return { ...usePolling(load, [], { backsOff: false }), last: last.current };
}

/**
 * Says why the broker is unavailable, if it is.
 * @param {Health} health
 * @returns {string | undefined}
 */
export const outageOf = ({ error }) =>
  error?.status ? `The broker is unavailable: ${error.message}.` : error?.message;

/** @param {{health: Health}} props */
export function OutageBanner({ health }) {
  if (!health.error) return null;
  const age = health.last && `It was last seen at ${health.last.at.toLocaleTimeString()}, so this page is out of date.`;
  return html`<div class="banner outage" role="alert"><span><b>${outageOf(health)}</b> ${age}</span></div>`;
}
