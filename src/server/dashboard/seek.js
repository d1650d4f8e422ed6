// @ts-check
// The dialog that moves a group in all partitions of a queue.

import { html, useEffect, useState } from "./vendor/preact.js";
import { call, get, url } from "./api.js";
import { Action, counted, groupLabel } from "./components.js";

/**
 * Returns the target of a seek, or nothing while its time is incomplete.
 * @param {{position: string, at: string}} fields
 */
function targetOf({ position, at }) {
  if (position === "start") return { offset: 0 };
  if (position === "end") return { toEnd: true };
  const time = new Date(at);
  return Number.isNaN(time.getTime()) ? undefined : { timestamp: time.toISOString() };
}

/**
 * Says what a seek to `target` would do.
 * @param {string} path
 * @param {object | undefined} target
 */
function usePreview(path, target) {
  const query = target && String(new URLSearchParams(Object.entries(target)));
  const [preview, setPreview] = useState({ query: "", text: "" });
  useEffect(() => {
    if (!query) return;
    let isCurrent = true;
    const counts = /** @type {Promise<{repeated: number, skipped: number}>} */ (get(`${path}/seek-preview?${query}`));
    counts
      .then(
        ({ repeated, skipped }) =>
          `This would repeat ${counted(repeated, "message")} and skip ${counted(skipped, "message")}.`,
        (error) => `The messages cannot be counted: ${error.message}`,
      )
      .then((text) => isCurrent && setPreview({ query, text }));
    return () => {
      isCurrent = false;
    };
  }, [query]);
  if (!query) return "Choose a time.";
  return preview.query === query ? preview.text : "Counting messages…";
}

/**
 * A time selects its position, and another position clears the time, so neither is ever ignored.
 * @param {{path: string}} props
 */
function SeekFields({ path }) {
  const [fields, setFields] = useState({ position: "start", at: "" });
  const preview = usePreview(path, targetOf(fields));
  /** @param {{target: HTMLSelectElement}} event */
  function onPosition({ target }) {
    // The input is not controlled, because its value is empty while a time is being typed.
    if (target.form) target.form.at.value = "";
    setFields({ position: target.value, at: "" });
  }
  /** @param {{target: HTMLInputElement}} event */
  const onTime = ({ target }) => setFields({ position: "time", at: target.value });
  return html`<label>Position<select name="position" value=${fields.position} onChange=${onPosition}>
      <option value="start">Oldest message</option><option value="end">After the newest message</option><option value="time">The time below</option>
    </select></label>
    <label>Local time<input name="at" type="datetime-local" step="1" onInput=${onTime} /></label>
    <p class="notice" aria-live="polite">${preview}</p>`;
}

/** @param {{queueName: string, name: string}} group */
export function Seek({ queueName, name }) {
  const path = url`consumer-groups/${name}/queues/${queueName}`;
  /** @param {{position: string, at: string}} fields */
  function run(fields) {
    const target = targetOf(fields);
    if (!target) throw new Error("Choose a time.");
    return call("POST", `${path}/seek`, { ...target, mustExist: true });
  }
  return html`<${Action} label="Seek" destructive run=${run}>
    <p>The group <b>${groupLabel(name)}</b> moves in every partition, and loses its leases.</p>
    <${SeekFields} path=${path} />
  <//>`;
}
