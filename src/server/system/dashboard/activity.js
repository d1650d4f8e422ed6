// Rates, consumers and history of queues, from a snapshot that the broker takes every few seconds.

import { html, useState } from "./vendor/preact.js";
import { get, url, usePolling, withQuery } from "./api.js";
import { Chart } from "./chart.js";
import { Pending } from "./components.js";

const PAGE_ROWS = 50;
const BUSIEST_ROWS = 5;
/** The broker returns only this many queues in each order. */
const ROWS_MAX = 1000;
const FILL_WARNING = 0.75;
const FILL_CRITICAL = 0.9;

const rounded = (value) => Number(value.toFixed(value < 10 ? 1 : 0));

export function duration(ms) {
  const units = { d: 86_400_000, h: 3_600_000, min: 60_000, s: 1000 };
  const [unit, size] = Object.entries(units).find(([, size]) => ms >= size) ?? ["ms", 1];
  return `${rounded(Math.max(ms, 0) / size)} ${unit}`;
}

/** Zeros are muted, so that other values stand out. */
const number = (value, tone) =>
  value == null ? null : html`<span class=${rounded(value) ? tone : "muted"}>${rounded(value).toLocaleString()}</span>`;

function Fill({ fill, maxLength, maxBytes }) {
  if (fill == null) return html`<span class="muted" title="No limit">–</span>`;
  const percent = Math.min(Math.round(100 * fill), 100);
  const tone = (fill >= FILL_CRITICAL && "critical") || (fill >= FILL_WARNING && "warning") || "";
  const limits = [maxLength && `${maxLength.toLocaleString()} messages`, maxBytes && `${maxBytes.toLocaleString()} bytes`];
  return html`<span class="fill ${tone}" title="Limit: ${limits.filter(Boolean).join(", ")}">
    <span class="bar"><span style=${{ width: `${percent}%` }} /></span>${percent}%
  </span>`;
}

/** `sort` is the order that a click on the heading selects, and `only` the class that has the value. */
const COLUMNS = [
  { heading: "Depth", sort: "depth", cell: (row) => number(row.depth) },
  { heading: "Lag", sort: "lag", cell: (row) => number(row.lag) },
  { heading: "In/s", sort: "rate", cell: (row) => number(row.pushedPerSecond) },
  { heading: "Out/s", sort: "rate", cell: (row) => number(row.poppedPerSecond) },
  { heading: "Rejected/s", cell: (row) => number(row.rejectedPerSecond, "bad") },
  { heading: "Dropped/s", only: "ephemeral", cell: (row) => number(row.droppedPerSecond, "warning") },
  { heading: "Consumers", sort: "consumers", cell: (row) => number(row.consumers) },
  { heading: "Dead letters", sort: "deadLetters", only: "durable", cell: (row) => number(row.deadLetters, "bad") },
  { heading: "Wait", only: "ephemeral", cell: (row) => row.waitMs != null && duration(row.waitMs) },
  { heading: "Fill", sort: "fill", cell: (row) => row.queue && html`<${Fill} ...${row} />` },
];

/** Without `section`, it shows both classes. Without `onSort`, the order is fixed. */
function QueueTable({ queues, inboxes, section, sort, onSort }) {
  const columns = COLUMNS.filter(({ only }) => !only || only === (section ?? "durable"));
  const heading = (column) => {
    const direction = column.sort === "name" ? "ascending" : "descending";
    return html`<th class=${column.cell && "number"} aria-sort=${sort && column.sort === sort ? direction : null}>
      ${onSort && column.sort ? html`<button onClick=${() => onSort(column.sort)}>${column.heading}</button>` : column.heading}
    </th>`;
  };
  const cells = (row) => columns.map(({ cell }) => html`<td class="number">${cell(row)}</td>`);
  return html`<div class="card"><table class="queues">
    <thead><tr>${[{ heading: "Queue", sort: "name" }, ...columns].map(heading)}</tr></thead>
    <tbody>
      ${inboxes?.count > 0 && html`<tr class="inboxes"><td title="Reply queues. Search to list them.">Inboxes (${inboxes.count.toLocaleString()})</td>${cells(inboxes)}</tr>`}
      ${queues.map(
        (row) => html`<tr key="${row.class}/${row.queue}">
        <td title=${row.queue}><a href=${url`#/${row.class}/${row.queue}`}>${row.queue}</a> ${!section && html`<small class="muted">${row.class}</small>`}</td>
        ${cells(row)}
      </tr>`,
      )}
    </tbody>
  </table></div>`;
}

const loadQueues = (query) => get(withQuery("activity/queues", query));

/** Until the first snapshot is complete, a response may lack durable queues. */
const isLoading = (data) => !data?.sampledAt && !data?.queues.length;

export function BusiestQueues() {
  const { data, error } = usePolling(() => loadQueues({ limit: BUSIEST_ROWS }));
  if (isLoading(data)) return html`<${Pending} error=${error} />`;
  if (!data.queues.length) return html`<p class="card empty">No queues yet. Push a message to create one.</p>`;
  return html`<${QueueTable} queues=${data.queues} />`;
}

export function QueueList({ section, search }) {
  // The order is kept for the return from a queue's page.
  const [sort, setSort] = useState(sessionStorage[`sort-${section}`] ?? "rate");
  const [offset, setOffset] = useState(0);
  const { data, error } = usePolling(
    () => loadQueues({ class: section, sort, search, offset, limit: PAGE_ROWS }),
    [sort, offset],
  );
  if (isLoading(data)) return html`<${Pending} error=${error} />`;
  function onSort(order) {
    sessionStorage[`sort-${section}`] = order;
    setSort(order);
    setOffset(0);
  }
  const { queues, total, unreachable } = data;
  const inboxes = search || section === "durable" ? null : data.inboxes;
  const end = offset + PAGE_ROWS;
  const empty = search ? "No matching queues." : "No queues yet. Push a message to create one.";
  return html`<div class="stack">
    ${unreachable.length > 0 && html`<p class="card" role="alert">The queues of unreachable brokers are missing: ${unreachable.join(", ")}</p>`}
    ${total || inboxes?.count ? html`<${QueueTable} ...${{ queues, inboxes, section, sort, onSort }} />` : html`<p class="card empty">${empty}</p>`}
    <div class="toolbar end">
      <span class="muted">
        ${queues.length > 0 && `${offset + 1}–${(offset + queues.length).toLocaleString()} of ${total.toLocaleString()}. `}
        ${end >= ROWS_MAX && total > end && "Search or sort to see the others. "}
        ${data.sampledAt ? `Sampled at ${new Date(data.sampledAt).toLocaleTimeString()}` : "Loading…"}
      </span>
      ${
        (offset > 0 || total > end) &&
        html`<button disabled=${!offset} onClick=${() => setOffset(offset - PAGE_ROWS)}>Previous</button>
        <button disabled=${end >= Math.min(total, ROWS_MAX)} onClick=${() => setOffset(end)}>Next</button>`
      }
    </div>
  </div>`;
}

/** Returns one queue with its history, or null if the queue is newer than the snapshot. */
export const loadActivity = async (section, queue) => (await loadQueues({ class: section, queue })).queues[0] ?? null;

export function activityStats(row) {
  if (!row) return {};
  const failures = (total, perSecond, tone) =>
    html`${number(total, tone)} ${perSecond > 0 && html`<small class=${tone}>${rounded(perSecond).toLocaleString()}/s</small>`}`;
  return {
    ...(row.fill != null && { Fill: html`<${Fill} ...${row} />` }),
    Consumers: row.consumers,
    "In/s": rounded(row.pushedPerSecond),
    "Out/s": rounded(row.poppedPerSecond),
    Rejected: failures(row.rejected, row.rejectedPerSecond, "bad"),
    Dropped: failures(row.dropped, row.droppedPerSecond, "warning"),
    ...(row.waitMs != null && { "Mean wait": duration(row.waitMs) }),
  };
}

export function History({ activity: { data, error } }) {
  if (data === undefined) return html`<${Pending} error=${error} />`;
  const points = data?.history ?? [];
  if (points.length < 2) return html`<p class="card empty">No recent history.</p>`;
  const rate = (verb) => [verb, (point) => point[`${verb}PerSecond`]];
  const charts = {
    "Messages/s": Object.fromEntries(["pushed", "popped", "rejected", "dropped"].map(rate)),
    Depth: { depth: (point) => point.depth },
    Consumers: { consumers: (point) => point.consumers },
    ...(points.some((point) => point.waitMs != null) && { "Wait for a consumer, ms": { mean: (point) => point.waitMs } }),
  };
  return html`<div class="charts">${Object.entries(charts).map(([title, series]) => html`<${Chart} key=${title} ...${{ title, points, series }} />`)}</div>`;
}
