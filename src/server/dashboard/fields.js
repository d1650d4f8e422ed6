// Form fields with units and limits.
//
// A field has a `name`, a `label` and optionally a `hint`. It is a choice if it has `choices`, a
// number if it has `units`, and otherwise text. An empty number is null, and `empty` describes it.
// A number with `zero` is set with three choices: `empty`, an amount, or 0, which `zero` describes.
// Text has `rows` if it has several lines. `apiName` is the broker's name for a field, if that is not `name`.

import { html, useState } from "./vendor/preact.js";
import { nameProblem, useEvent } from "./api.js";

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

export const formatValue = (value, { units, zero }) => (value === 0 && zero) || formatAmount(value, units);

/** In the fields beside it, 0 means off. Here it would empty the queue, so it cannot be typed. */
export const TTL_FIELD = {
  label: "Message TTL",
  units: MILLISECONDS,
  min: 1,
  max: TTL_MS_MAX,
  empty: "Off",
  zero: "Expire at once",
  hint: "Also applies to stored messages.",
};

const range = ({ min = 0, max, units }) => `${formatAmount(min, units)} to ${formatAmount(max, units)}`;

function Control({ field, value, isInvalid }) {
  const { name, label, choices, units, empty, zero, required, rows } = field;
  const common = { name, id: `field-${name}`, "aria-describedby": `hint-${name}`, "aria-invalid": isInvalid };
  if (rows) return html`<textarea ...${common} rows=${rows} defaultValue=${value} />`;
  if (choices) {
    return html`<select ...${common}>
      ${Object.entries(choices).map(([choice, text]) => html`<option value=${choice} defaultSelected=${choice === value}>${text}</option>`)}
    </select>`;
  }
  if (!units) return html`<input ...${common} required=${required} placeholder=${empty} defaultValue=${value ?? ""} />`;
  const [unit, size] = unitOf(value, units);
  const amount = html`<div class="amount">
    <input ...${common} aria-label=${zero && `${label}: amount`} type="number" step="any" placeholder=${zero ? null : empty} defaultValue=${value == null || (zero && !value) ? "" : value / size} />
    ${
      unit &&
      html`<select name=${`${name}Unit`} aria-label=${`${label}: unit`}>
      ${Object.keys(units).map((one) => html`<option value=${one} defaultSelected=${one === unit}>${one}</option>`)}
    </select>`
    }
  </div>`;
  if (!zero) return amount;
  const modes = { off: empty, amount: "Expire after…", zero };
  const mode = (value == null && "off") || (value === 0 ? "zero" : "amount");
  return html`<div class="modes">
    <select name=${`${name}Mode`} id=${`mode-${name}`} aria-describedby=${`hint-${name}`}>
      ${Object.entries(modes).map(([one, text]) => html`<option value=${one} defaultSelected=${one === mode}>${text}</option>`)}
    </select>
    ${amount}
  </div>`;
}

/**
 * `effective` is the number in effect, which defaults and limits can make differ from `value`.
 * `isInherited` says that it comes from a policy.
 */
export function Field({ field, value, effective, isInherited }) {
  const { name, label, hint, units, max, zero } = field;
  const [error, setError] = useState();
  useEvent("field-error", ({ detail }) => setError(detail?.field === name ? detail.message : undefined));
  // A choice of "Off" would be wrong while a policy or a default of the broker applies.
  const empty = (isInherited && "From a policy") || (zero && value == null && effective != null && "Inherited");
  const shown = empty ? { ...field, empty } : field;
  return html`<div class="field">
    <label for=${`${zero ? "mode" : "field"}-${name}`}>${label}</label>
    <${Control} field=${shown} value=${value} isInvalid=${Boolean(error)} />
    <div id=${`hint-${name}`}>
      ${error && html`<p role="alert">${error}</p>`}
      <small class="muted block">
        ${units && effective != null && html`<b>In effect: ${formatValue(effective, field)}${isInherited && ", inherited from a policy"}. </b>`}
        ${hint} ${max && !zero && `Range: ${range(field)}.`}
      </small>
    </div>
  </div>`;
}

/** An error that a dialog shows at the field `name`. */
export const fieldError = (name, message) => Object.assign(new Error(message), { field: name });

/** Throws unless the dashboard can open something that is named as `field` says. */
export function checkNewName({ name, label }, form) {
  const problem = nameProblem(form[name]);
  if (problem) throw fieldError(name, `${label} ${problem}.`);
}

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
  const mode = form[`${name}Mode`];
  if (mode === "off") return null;
  if (mode === "zero") return 0;
  if (mode && !Number(form[name])) {
    throw fieldError(name, `${label} needs a time above 0. Otherwise, choose "${field.empty}" or "${field.zero}".`);
  }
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
