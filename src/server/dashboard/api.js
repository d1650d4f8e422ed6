// Calls to the broker. The token and tenant are kept only until the tab closes.

import { useEffect, useLayoutEffect, useMemo, useState } from "./vendor/preact.js";
import { parseResponse, stringify } from "./json.js";

const REFRESH_MS = 2000;
const PAUSE_MS_MAX = 10_000;
const TIMEOUT_MS = 60_000;

/** A template tag that escapes its values for a URL. */
export const url = (parts, ...values) => String.raw(parts, ...values.map(encodeURIComponent));

/** Appends the parameters that are not empty. */
export const withQuery = (path, params) =>
  `${path}?${new URLSearchParams(Object.entries(params).filter(([, value]) => value))}`;

/** Why a name should not be given to something new, if the dashboard could not show or open it. */
export function nameProblem(name) {
  if (!name.trim()) return "must not consist only of spaces";
  if (/^\.\.?$/.test(name)) return `must not be "${name}", which a browser cannot put in a path`;
}

/** A browser removes the segments `.` and `..`, even if escaped, and would call another route. */
function rejectDotSegments(method, path, body) {
  const name = path.split("?")[0].match(/\/(\.\.?)(\/|$)/)?.[1];
  if (!name) return;
  const request = [method, `/api/v1/${path}`, stringify(body)].join(" ").trim();
  throw new Error(`A browser cannot put the name "${name}" in a path. Send this with curl --path-as-is: ${request}`);
}

/** A path without a leading slash is below /api/v1. Errors have the HTTP `status`, and the broker's `code`, `reason` and `field`. */
export async function call(method, path, body, { timeoutMs = TIMEOUT_MS, tenant = sessionStorage.tenant } = {}) {
  rejectDotSegments(method, path, body);
  const { token } = sessionStorage;
  const headers = {
    ...(token && { authorization: `Bearer ${token}` }),
    ...(tenant && { "x-queen-tenant": tenant }),
  };
  const notResponding = () => Promise.reject(new Error("The broker is not responding."));
  const response = await fetch(path.startsWith("/") ? `.${path}` : `api/v1/${path}`, {
    method,
    headers,
    body: stringify(body),
    signal: AbortSignal.timeout(timeoutMs),
  }).catch(notResponding);
  const text = await response.text().catch(notResponding);
  if (response.ok) return parseResponse(text);
  // A proxy's error page is not JSON.
  const json = await new Response(text).json().catch(() => ({}));
  throw Object.assign(new Error(json.detail ?? json.error ?? json.reason ?? `HTTP ${response.status}`), {
    status: response.status,
    code: json.code,
    reason: json.reason,
    field: json.field,
  });
}

export const get = (path, timeoutMs) => call("GET", path, undefined, { timeoutMs });

export const emit = (name, detail) => dispatchEvent(new CustomEvent(name, { detail }));

export function useEvent(name, listener) {
  useLayoutEffect(() => {
    addEventListener(name, listener);
    return () => removeEventListener(name, listener);
  }, []);
}

/** Calls `load` while the page is visible, and after each action. Returns `{data}` or `{error}`. */
export function usePolling(load, inputs = [], { backsOff = true } = {}) {
  const [result, setResult] = useState({});
  const [actions, setActions] = useState(0);
  useEvent("action-done", () => setActions((count) => count + 1));
  useEffect(() => {
    let active = true;
    (async () => {
      while (active) {
        const started = performance.now();
        const next = await load().then(
          (data) => ({ data }),
          (error) => ({ error }),
        );
        if (active) setResult(next);
        // Slow queries are repeated less often, to limit the load on the database.
        const backoffMs = backsOff ? 9 * (performance.now() - started) : 0;
        const pauseMs = Math.min(Math.max(REFRESH_MS, backoffMs), PAUSE_MS_MAX);
        await new Promise((resolve) => setTimeout(() => requestAnimationFrame(resolve), pauseMs));
      }
    })();
    return () => (active = false);
  }, [actions, ...inputs]);
  return result;
}

/** Whether the broker ignores the tenant that is set. Only then does it accept a malformed one. */
export function useIsTenantIgnored(session) {
  // The broker counts a rejected probe as an error, so a session stops at its first result.
  const probe = useMemo(() => ({}), [session]);
  const send = () =>
    call("GET", "activity/queues?limit=1", undefined, { tenant: "probe" }).then(
      () => true,
      (error) => (error.status === 400 ? false : Promise.reject(error)),
    );
  const load = async () => Boolean(sessionStorage.tenant) && (probe.result ??= await send());
  return usePolling(load, [session]).data;
}
