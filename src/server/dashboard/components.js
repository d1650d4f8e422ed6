// Shared components. Preact inserts all values as text, so names and payloads cannot inject markup.

import { html, useEffect, useLayoutEffect, useRef, useState } from "./vendor/preact.js";
import { emit, useEvent, usePolling } from "./api.js";
import { explain, relabel } from "./fields.js";
import { layOut, stringify } from "./json.js";

const PAGE_ROWS = 50;
const WORD_CHARS_MAX = 20;
const PREVIEW_CHARS = 48;
const PAYLOAD_CHARS_MAX = 100_000;

const format = (value) => (typeof value === "number" ? value.toLocaleString() : (value ?? "–"));

/** Quotes a name that begins or ends with a space, which would otherwise be invisible. */
export const visible = (name) =>
  typeof name !== "string" || name === name.trim() ? name : `"${name.replaceAll(" ", "\u00a0")}"`;

/** Shows the commands that the broker's texts have in backticks as code. */
export const withCode = (text) =>
  text.split(/`([^`]+)`/).map((part, index) => (index % 2 ? html`<code>${part}</code>` : part));

/** Keeps a name on one line. Text with spaces wraps between its words, unless one is too long for that. */
function cell(value) {
  if (typeof value !== "string") return format(value);
  if (!/\S\s+\S/.test(value)) return html`<span class="name" title=${value}>${visible(value)}</span>`;
  return value.split(/\s/).some((word) => word.length > WORD_CHARS_MAX)
    ? html`<div class="long">${value}</div>`
    : value;
}

/** Pops without a group share one with a reserved name. */
export const groupLabel = (name) => (name === "__QUEUE_MODE__" ? "(default)" : visible(name));
export const groupName = (label) => (label === "(default)" ? "__QUEUE_MODE__" : label);

/** Hides a figure of a row that has `partial`, which would be too low. */
export const ifCounted = (row, value) => (row.partial ? html`<span class="muted">not counted yet</span>` : value);

export const counted = (count, noun) => `${count.toLocaleString()} ${noun}${count === 1 ? "" : "s"}`;

/** The warnings of a response, or of the items of a push response. */
export const warningsOf = (response) => [response].flat().flatMap((item) => item?.warnings ?? []);

export const time = (iso) => iso && html`<time title=${iso}>${new Date(iso).toLocaleString()}</time>`;

/** Returns a function that shows a value in the largest of `units` that fits, or else in the last, with at least `digits` significant digits. */
const withUnit =
  (units) =>
  (value, digits = 2) => {
    if (value == null) return null;
    const [unit, size] = Object.entries(units).find(([, size]) => value >= size) ?? Object.entries(units).at(-1);
    const amount = Math.max(value, 0) / size;
    return `${amount < 10 ** digits ? Number(amount.toPrecision(digits)) : Math.round(amount)} ${unit}`;
  };

/** Formats milliseconds. */
export const duration = withUnit({ d: 86_400_000, h: 3_600_000, min: 60_000, s: 1000, ms: 1 });

export const bytes = withUnit({ GiB: 2 ** 30, MiB: 2 ** 20, KiB: 2 ** 10, B: 1 });

export const ago = (iso) => iso && html`<time title=${iso}>${duration(Date.now() - Date.parse(iso))} ago</time>`;

export const Header = ({ title, children }) =>
  html`<header class="toolbar"><h1>${visible(title)}</h1>${children}</header>`;

export const Stats = ({ values }) => html`<dl class="stats">
  ${Object.entries(values).map(([name, value]) => html`<div class="card"><dt>${name}</dt><dd>${format(value)}</dd></div>`)}
</dl>`;

/** `links` maps labels to locations. */
export const Links = ({ label, links, current }) => html`<nav aria-label=${label}>
  ${Object.entries(links).map(([name, href]) => html`<a href=${href} aria-current=${name === current ? "page" : null}>${name}</a>`)}
</nav>`;

/** Shows the error or progress of a `usePolling` result that has no data. */
export function Pending({ error }) {
  if (!error) return html`<p class="card empty">Loading…</p>`;
  const needsSession = [401, 403].includes(error.status) || [error.code, error.reason].includes("bad_tenant");
  return html`<div class="card toolbar"><span role="alert">${withCode(error.message)}</span>${needsSession && html`<${SignIn} label="Sign in" />`}</div>`;
}

/** A checkbox that adds `rows` to `selection.rows`, a map by id, or removes them. */
function Selector({ rows, selection, label }) {
  const checked = rows.every((row) => selection.rows.has(row.id));
  function toggle() {
    const next = new Map(selection.rows);
    for (const row of rows) {
      if (checked) next.delete(row.id);
      else next.set(row.id, row);
    }
    selection.set(next);
  }
  return html`<input type="checkbox" aria-label=${label} checked=${checked} onChange=${toggle} />`;
}

/** `columns` maps each heading to a field name, or to a function of the row. Numbers, and the headings in `numeric`, are aligned to the right. */
export function Table({ rows, columns, numeric = [], actions, empty, selection }) {
  if (!rows.length) return html`<p class="card empty">${empty}</p>`;
  const cells = rows.map((row) => Object.values(columns).map((column) => (column.call ? column(row) : row[column])));
  const align = (index) =>
    typeof cells[0][index] === "number" || numeric.includes(Object.keys(columns)[index]) ? "number" : null;
  return html`<div class="card"><table class="rows">
    <thead><tr>
      ${selection && html`<th class="select"><${Selector} rows=${rows} selection=${selection} label="Select this page" /></th>`}
      ${Object.keys(columns).map((heading, index) => html`<th class=${align(index)}>${heading}</th>`)}
      ${actions && html`<th class="number">Actions</th>`}
    </tr></thead>
    <tbody>${rows.map(
      (row, number) => html`<tr key=${row.id ?? row.key ?? number}>
      ${selection && html`<td class="select"><${Selector} rows=${[row]} selection=${selection} label="Select" /></td>`}
      ${cells[number].map((value, index) => html`<td class=${align(index)} data-label=${Object.keys(columns)[index]}>${cell(value)}</td>`)}
      ${actions && html`<td class="actions"><div class="toolbar end">${actions(row)}</div></td>`}
    </tr>`,
    )}</tbody>
  </table></div>`;
}

/**
 * A table that shows one page of the array `field` of `load`'s result. It passes `load` a `limit`,
 * and `after` or, with `byOffset`, an `offset`. Give it a new `key` to return to the first page.
 * `above` renders a toolbar from the result.
 */
export function Listing({ load, field, byOffset, above, ...table }) {
  const [cursors, setCursors] = useState([]);
  const cursor = cursors.at(-1);
  const { data, error } = usePolling(
    () => load({ limit: PAGE_ROWS, [byOffset ? "offset" : "after"]: cursor }),
    [cursor],
  );
  const rows = field ? data?.[field] : data;
  const nextField = byOffset ? "nextOffset" : "nextAfter";
  // A bare array does not say where the next page starts.
  const next = field ? data?.[nextField] : rows?.length === PAGE_ROWS && (cursor ?? 0) + PAGE_ROWS;
  // Runs once for each result, so it goes back a page at a time until one has rows.
  useEffect(() => {
    if (cursor && rows?.length === 0 && !next) setCursors(cursors.slice(0, -1));
  }, [data]);
  // The elements keep the order: this Preact version misplaces siblings that appear in a fragment.
  return html`<div class="stack">
    <div class="stack">${data && above?.(data)}</div>
    ${data ? html`<${Table} rows=${rows} ...${table} />` : html`<${Pending} error=${error} />`}
    ${
      (next || cursor) &&
      html`<div class="toolbar end">
      <span class="muted">Page ${cursors.length + 1}</span>
      <button disabled=${!cursor} onClick=${() => setCursors(cursors.slice(0, -1))}>Previous</button>
      <button disabled=${!next} onClick=${() => next !== cursor && setCursors([...cursors, next])}>Next</button>
    </div>`
    }
  </div>`;
}

/** Returns the text of a search box once typing pauses, and the box. */
export function useSearch(label, attributes) {
  const [typed, setTyped] = useState(attributes?.defaultValue ?? "");
  const [text, setText] = useState(typed);
  useEffect(() => {
    const timer = setTimeout(() => setText(typed), 200);
    return () => clearTimeout(timer);
  }, [typed]);
  return [
    text,
    html`<input type="search" aria-label=${label} placeholder=${label} ...${attributes} onInput=${(event) => setTyped(event.target.value)} />`,
  ];
}

function download(text) {
  const href = URL.createObjectURL(new Blob([text], { type: "application/json" }));
  Object.assign(document.createElement("a"), { href, download: "payload.json" }).click();
  URL.revokeObjectURL(href);
}

function ExpandedPayload({ text }) {
  const view = layOut(text, { indent: "  ", charsMax: PAYLOAD_CHARS_MAX });
  return html`<pre>${view.text}</pre><div>
    <button type="button" onClick=${() => download(text)}>Download</button>
    ${view.isCut && html` <small class="muted">Only the first ${format(PAYLOAD_CHARS_MAX)} characters are shown.</small>`}
  </div>`;
}

/** `value` is a `JsonText` from a response, or null. */
export function Payload({ value = null }) {
  const [open, setOpen] = useState(false);
  const text = stringify(value);
  const preview = layOut(text, { charsMax: PREVIEW_CHARS });
  if (!preview.isCut) return html`<code>${preview.text}</code>`;
  return html`<details onToggle=${(event) => setOpen(event.target.open)}>
    <summary><code>${preview.text}</code></summary>
    ${open && html`<${ExpandedPayload} text=${text} />`}
  </details>`;
}

/**
 * A button that opens a form, whose fields `run` receives. The dialog belongs to the page, so a
 * refresh of the table behind it cannot change the row that it acts on.
 *
 * `prepare`, if given, loads the `run` and `children` when the dialog opens. `run` also receives
 * `onProgress(done, total)` and a `signal` to stop. If its result has a `summary` or warnings, the
 * dialog stays open to show them. Otherwise it closes, and the page shows the result's `toast`.
 *
 * Before a change that drops data, `run` awaits `askFirst(subject, losses)`, which continues only if
 * there are none or the user agrees. Its `requestId` is the same when the same values are sent again.
 *
 * Errors and warnings use the labels and units of `fields`, and an error is shown at its `Field`.
 * If the dialog has been closed, the page shows them until they are dismissed.
 */
export const Action = (action) =>
  html`<button class=${action.destructive ? "bad" : null} onClick=${() => emit("action-open", action)}>${action.label}</button>`;

/** `crypto.randomUUID` exists only on pages that come over HTTPS or from localhost. */
const randomId = () => crypto.getRandomValues(new Uint8Array(16)).toHex();

function Question({ subject, losses, onBack, onAgree }) {
  const back = useRef();
  // A second press of Enter must not agree.
  useLayoutEffect(() => back.current.focus(), []);
  // Nor must the second click of a double click.
  const agree = (event) => event.detail < 2 && onAgree();
  return html`<div class="question" role="alertdialog" aria-label="Drop stored messages?">
    <p><b>This change can drop stored messages, and that cannot be undone.</b> ${subject}</p>
    ${losses.map((loss) => html`<p class="notice">${loss}</p>`)}
    <div class="toolbar end">
      <button type="button" ref=${back} onClick=${onBack}>Back</button>
      <button type="button" class="bad" onClick=${agree}>Save and drop messages</button>
    </div>
  </div>`;
}

export function Dialog({ label, confirm = label, destructive, wide, prepare, fields = [], outage, onClose, ...given }) {
  const dialog = useRef();
  const stop = useRef();
  const requestIds = useRef({});
  const hasOutcome = useRef(false);
  const [{ run, children }, setContent] = useState(given);
  const [{ busy, progress, error, outcome, question }, setState] = useState({});
  // A form must not act on one page while another is shown. An action may itself open a page.
  useEvent("hashchange", () => hasOutcome.current || dialog.current.close());
  const askFirst = (subject, losses) =>
    new Promise((resolve, reject) => {
      if (!losses.length) return resolve();
      if (!dialog.current?.open) return reject(new Error("It would drop messages, and was not confirmed."));
      function onAgree() {
        setState({ busy: true });
        resolve();
      }
      setState({ question: { subject, losses, onAgree, onBack: () => setState({}) } });
    });
  useLayoutEffect(() => {
    dialog.current.showModal();
    prepare?.().then(setContent, (error) => setState({ error }));
    return () => stop.current?.abort();
  }, []);
  async function submit(event) {
    event.preventDefault();
    setState({ busy: true });
    emit("field-error");
    stop.current = new AbortController();
    const onProgress = (value, max) => setState({ busy: true, progress: { value, max } });
    const form = Object.fromEntries(new FormData(event.target));
    const values = JSON.stringify(form);
    requestIds.current[values] ??= randomId();
    const requestId = requestIds.current[values];
    try {
      const result = await run(form, { onProgress, signal: stop.current.signal, askFirst, requestId });
      const warnings = warningsOf(result).map((warning) => relabel(warning, fields).message);
      const summary = result?.summary ?? result?.toast ?? `${label}: done`;
      if (result?.summary || warnings.length) {
        hasOutcome.current = true;
        if (dialog.current?.open) setState({ outcome: { summary, warnings } });
        else emit("action-report", [summary, ...warnings].join(" "));
        emit("action-done");
      } else {
        dialog.current?.close();
        emit("action-done", summary);
      }
    } catch (error) {
      showFailure(explain(error, fields));
    }
  }
  function showFailure(error) {
    if (!dialog.current?.open) return emit("action-report", `${label} failed: ${error.message}`);
    const control = error.field && dialog.current.querySelector(`#field-${CSS.escape(error.field)}`);
    if (!control?.checkVisibility()) return setState({ error });
    setState({});
    emit("field-error", error);
    control.focus();
  }
  const report =
    outcome &&
    html`<div class="outcome" role="status">
    <p>${outcome.summary}</p>${outcome.warnings.map((warning) => html`<p class="notice">${withCode(warning)}</p>`)}
  </div>`;
  return html`<dialog ref=${dialog} class=${wide && !outcome && !question ? "wide" : null} aria-label=${label} onClose=${onClose}><form onSubmit=${submit}>
    <h2>${label}</h2>
    <div class="contents" hidden=${Boolean(question)}>${report ?? children}</div>
    ${question && html`<${Question} ...${question} />`}
    ${!run && !error && html`<p class="muted">Loading…</p>`}
    <footer hidden=${Boolean(question)}>
      ${outage && !error && html`<p role="alert">${outage}</p>`}
      ${progress && html`<label>${format(progress.value)} of ${format(progress.max)}<progress ...${progress} /></label>`}
      ${error && html`<p role="alert">${withCode(error.message)}</p>`}
      <div class="toolbar end">
        ${progress && html`<button type="button" onClick=${() => stop.current.abort()}>Stop</button>`}
        <button type="button" onClick=${() => dialog.current.close()}>Close</button>
        ${run && !outcome && html`<button type="submit" class=${destructive ? "bad" : null} disabled=${busy}>${confirm}</button>`}
      </div>
    </footer>
  </form></dialog>`;
}

export const SignIn = ({ label }) => html`<${Action} label=${label} run=${({ token, tenant }) => {
  Object.assign(sessionStorage, { token: token.trim(), tenant: tenant.trim() });
  emit("session-change");
}}>
  <label>Token<input name="token" type="password" pattern="[ -~]*" title="ASCII characters only" autocomplete="off" defaultValue=${sessionStorage.token} /></label>
  <label>Tenant<input name="tenant" placeholder="UUID" pattern="[ -~]*" title="ASCII characters only" defaultValue=${sessionStorage.tenant} /></label>
  <p class="muted">Leave a field empty if the broker does not use it. Clear both to sign out.</p>
<//>`;
