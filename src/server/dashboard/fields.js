// Form fields with units and limits.
//
// A field has a `name`, a `label` and optionally a `hint`. It is a choice if it has `choices`, a
// number if it has `units`, and otherwise text. An empty number is null, and `empty` describes it.

import { html } from "./vendor/preact.js";

/** Each table maps a unit to its size in the unit that the API uses, in ascending order. */
export const COUNT = { "": 1 };
export const BYTES = { bytes: 1, KiB: 2 ** 10, MiB: 2 ** 20, GiB: 2 ** 30 };
export const SECONDS = { s: 1, min: 60, h: 3600, days: 86_400 };
export const MILLISECONDS = { ms: 1, s: 1000, min: 60_000, h: 3_600_000, days: 86_400_000 };
export const TTL_MS_MAX = 3650 * MILLISECONDS.days;

/** The largest unit that shows `value` exactly. */
function unitOf(value, units) {
  const entries = Object.entries(units);
  if (!value) return entries.find(([unit]) => unit === "s" || unit === "MiB") ?? entries[0];
  return entries.findLast(([, size]) => value % size === 0) ?? entries[0];
}

export function formatAmount(value, units) {
  if (value === 0) return "0";
  const [unit, size] = unitOf(value, units);
  return `${(value / size).toLocaleString()} ${unit === "days" && value === size ? "day" : unit}`.trim();
}

const range = ({ min = 0, max, units }) => `${formatAmount(min, units)} to ${formatAmount(max, units)}`;

function Control({ field, value }) {
  const { name, label, choices, units, empty, required } = field;
  const common = { name, id: `field-${name}`, "aria-describedby": `hint-${name}` };
  if (choices) {
    return html`<select ...${common}>
      ${Object.entries(choices).map(([choice, text]) => html`<option value=${choice} selected=${choice === value}>${text}</option>`)}
    </select>`;
  }
  if (!units) return html`<input ...${common} required=${required} placeholder=${empty} defaultValue=${value ?? ""} />`;
  const [unit, size] = unitOf(value, units);
  return html`<div class="amount">
    <input ...${common} type="number" step="any" placeholder=${empty} defaultValue=${value == null ? "" : value / size} />
    ${
      unit &&
      html`<select name=${`${name}Unit`} aria-label=${`${label}: unit`}>
      ${Object.keys(units).map((one) => html`<option value=${one} selected=${one === unit}>${one}</option>`)}
    </select>`
    }
  </div>`;
}

/** `effective` is the number in effect, which defaults and limits can make differ from `value`. */
export function Field({ field, value, effective }) {
  const { name, label, hint, units, max } = field;
  return html`<div class="field">
    <label for=${`field-${name}`}>${label}</label>
    <${Control} field=${field} value=${value} />
    <small id=${`hint-${name}`} class="muted">
      ${units && effective != null && html`<b>In effect: ${formatAmount(effective, units)}. </b>`}
      ${hint} ${max && `Range: ${range(field)}.`}
    </small>
  </div>`;
}

/** Returns a field's value in the API's unit. Throws if it is out of range. */
export function readField(field, form) {
  const { name, label, units, min = 0, max = Number.MAX_SAFE_INTEGER } = field;
  if (!units) return form[name];
  if (form[name] === "") return null;
  const exact = form[name] * units[form[`${name}Unit`] ?? ""];
  const value = Math.round(exact);
  if (value < min || value > max) {
    throw new Error(`${label} must be ${field.max ? `from ${range(field)}` : `at least ${min}`}.`);
  }
  // Allows for the rounding of decimal fractions, such as 1.1 h.
  if (Math.abs(exact - value) > 1e-4) {
    throw new Error(`${label} must be a multiple of ${formatAmount(1, units)}.`);
  }
  return value;
}
