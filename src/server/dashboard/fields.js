// Form fields with units and limits.
//
// A field has a `name`, a `label` and optionally a `hint`. It is a choice if it has `choices`, a
// number if it has `units`, and otherwise text. An empty number is null, and `empty` describes it.
// Text has `rows` if it has several lines. `apiName` is the broker's name for a field, if that is not `name`.

import { html, useState } from "./vendor/preact.js";
import { useEvent } from "./api.js";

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

function Control({ field, value, isInvalid }) {
  const { name, label, choices, units, empty, required, rows } = field;
  const common = { name, id: `field-${name}`, "aria-describedby": `hint-${name}`, "aria-invalid": isInvalid };
  if (rows) return html`<textarea ...${common} rows=${rows} defaultValue=${value} />`;
  if (choices) {
    return html`<select ...${common}>
      ${Object.entries(choices).map(([choice, text]) => html`<option value=${choice} defaultSelected=${choice === value}>${text}</option>`)}
    </select>`;
  }
  if (!units) return html`<input ...${common} required=${required} placeholder=${empty} defaultValue=${value ?? ""} />`;
  const [unit, size] = unitOf(value, units);
  return html`<div class="amount">
    <input ...${common} type="number" step="any" placeholder=${empty} defaultValue=${value == null ? "" : value / size} />
    ${
      unit &&
      html`<select name=${`${name}Unit`} aria-label=${`${label}: unit`}>
      ${Object.keys(units).map((one) => html`<option value=${one} defaultSelected=${one === unit}>${one}</option>`)}
    </select>`
    }
  </div>`;
}

/**
 * `effective` is the number in effect, which defaults and limits can make differ from `value`.
 * `isInherited` says that it comes from a policy.
 */
export function Field({ field, value, effective, isInherited }) {
  const { name, label, hint, units, max } = field;
  const [error, setError] = useState();
  useEvent("field-error", ({ detail }) => setError(detail?.field === name ? detail.message : undefined));
  const shown = isInherited ? { ...field, empty: "From a policy" } : field;
  return html`<div class="field">
    <label for=${`field-${name}`}>${label}</label>
    <${Control} field=${shown} value=${value} isInvalid=${Boolean(error)} />
    <div id=${`hint-${name}`}>
      ${error && html`<p role="alert">${error}</p>`}
      <small class="muted block">
        ${units && effective != null && html`<b>In effect: ${formatAmount(effective, units)}${isInherited && ", inherited from a policy"}. </b>`}
        ${hint} ${max && `Range: ${range(field)}.`}
      </small>
    </div>
  </div>`;
}

/** An error that a dialog shows at the field `name`. */
export const fieldError = (name, message) => Object.assign(new Error(message), { field: name });

/** Finds the field of a path in a request, such as `options.leaseTime`. */
const fieldAt = (path, fields) => fields.find(({ name, apiName = name }) => `.${path}`.endsWith(`.${apiName}`));

/**
 * Rewrites a message of the broker with the labels and units of `fields`. Returns it with the name
 * of the field that it starts with, if any.
 */
export function relabel(text, fields) {
  const [path] = text.match(/^[^\s:]*/);
  const subject = fieldAt(path, fields);
  // Quoted text is the user's, and a name without a capital may be an ordinary word.
  const rest = text
    .slice(subject ? path.length : 0)
    .replace(/"[^"]*"|\b[a-z]+[A-Z]\w*|(?<= )\d+(?=$|[ ,;])/g, (word) => {
      if (/^\d/.test(word)) return subject?.units ? formatAmount(Number(word), subject.units) : word;
      const named = fieldAt(word, fields);
      return named ? `"${named.label}"` : word;
    });
  return { field: subject?.name, message: (subject?.label ?? "") + rest };
}

/** Returns the `message` to show for an error, and the name of its `field`, if any. */
export function explain(error, fields) {
  if (!error.status) return error;
  const { field, message } = relabel(error.message, fields);
  return { field: fieldAt(error.field, fields)?.name ?? field, message };
}

/** Returns a field's value in the API's unit. Throws if it is out of range. */
export function readField(field, form) {
  const { name, label, units, min = 0, max = Number.MAX_SAFE_INTEGER } = field;
  if (!units) return form[name];
  if (form[name] === "") return null;
  const exact = form[name] * units[form[`${name}Unit`] ?? ""];
  const value = Math.round(exact);
  if (value < min || value > max) {
    const bound = value < min ? `at least ${formatAmount(min, units)}` : `at most ${formatAmount(max, units)}`;
    throw fieldError(name, `${label} must be ${field.max ? `from ${range(field)}` : bound}.`);
  }
  // Allows for the rounding of decimal fractions, such as 1.1 h.
  if (Math.abs(exact - value) > 1e-4) {
    throw fieldError(name, `${label} must be a multiple of ${formatAmount(1, units)}.`);
  }
  return value;
}
