// Rates, consumers and history of queues, from a snapshot that the broker takes every few seconds.
// Services and topics use the same tables.

import { html, useEffect, useState } from "./vendor/preact.js";
import { get, url, usePolling, withQuery } from "./api.js";
import { Charts, chartDuration, rateChart } from "./chart.js";
import { Pending, duration, ifCounted, visible } from "./components.js";

const PAGE_ROWS = 50;
const BUSIEST_ROWS = 5;
/** The broker returns only this many queues in each order. */
const ROWS_MAX = 1000;
const NO_QUEUES = "No queues yet. Declare one, or push a message.";
const FILL_WARNING = 0.75;
const FILL_CRITICAL = 0.9;

const rounded = (value) => Number(value.toFixed(value < 10 ? 1 : 0));

/** Zeros are muted, so that other values stand out. */
export const number = (value, tone) =>
  value == null ? null : html`<span class=${rounded(value) ? tone : "muted"}>${rounded(value).toLocaleString()}</span>`;

/** Shows a counter of `row`, and its recent rate. */
export function totalAndRate(row, field, tone) {
  const perSecond = row[`${field}PerSecond`];
  return html`${number(row[field], tone)} ${perSecond > 0 && html`<small class=${tone}>${rounded(perSecond).toLocaleString()}/s</small>`}`;
}

export function Bar({ share, title, children }) {
  const tone = (share >= FILL_CRITICAL && "critical") || (share >= FILL_WARNING && "warning") || "";
  return html`<span class="fill ${tone}" title=${title}>
    <span class="bar"><span style=${{ width: `${100 * share}%` }} /></span><span>${children}</span>
  </span>`;
}

function Fill({ fill, maxLength, maxBytes }) {
  if (fill == null) return html`<span class="muted" title="No limit">–</span>`;
  const limits = [
    maxLength && `${maxLength.toLocaleString()} messages`,
    maxBytes && `${maxBytes.toLocaleString()} bytes`,
  ];
  return html`<${Bar} share=${fill} title="Limit: ${limits.filter(Boolean).join(", ")}">${Math.min(Math.round(100 * fill), 100)}%<//>`;
}

export const Unreachable = ({ brokers }) =>
  html`<div class="stack">${brokers.length > 0 && html`<p class="card" role="alert">The data of unreachable brokers is missing: ${brokers.join(", ")}</p>`}</div>`;

/** `sort` is the order that a click on the heading selects, and `only` the class that has the value. */
const COLUMNS = [
  // The row of the inboxes has only `depth`, which equals `lag` in ephemeral queues.
  { heading: "Pending", sort: "lag", cell: (row) => ifCounted(row, number(row.lag ?? row.depth)) },
  { heading: "Pushed/s", sort: "rate", cell: (row) => number(row.pushedPerSecond) },
  { heading: "Popped/s", sort: "rate", cell: (row) => number(row.poppedPerSecond) },
  { heading: "Rejected/s", cell: (row) => number(row.rejectedPerSecond, "bad") },
  { heading: "Dropped/s", cell: (row) => number(row.droppedPerSecond, "warning") },
  { heading: "Consumers", sort: "consumers", cell: (row) => number(row.consumers) },
  { heading: "Dead letters", sort: "deadLetters", only: "durable", cell: (row) => number(row.deadLetters, "bad") },
  { heading: "Stored", sort: "depth", only: "durable", cell: (row) => ifCounted(row, number(row.depth)) },
  { heading: "Mean wait", only: "ephemeral", cell: (row) => duration(row.waitMs) },
  { heading: "Fill", sort: "fill", cell: (row) => row.queue && !row.partial && html`<${Fill} ...${row} />` },
];

/** Without `section`, the table shows both classes. */
const queueTable = (section) => ({
  heading: "Queue",
  name: (row) =>
    html`<a href=${url`#/${row.class}/${row.queue}`} title=${row.queue}>${visible(row.queue)}</a> ${!section && html`<small class="muted">${row.class}</small>`}`,
  columns: COLUMNS.filter(({ only }) => !only || only === (section ?? "durable")),
});

/** `heading` and `name` describe the first column. Without `onSort`, the order is fixed. */
export function ActivityTable({ heading, name, columns, rows, inboxes, sort, onSort }) {
  const header = (column) => {
    const direction = column.sort === "name" ? "ascending" : "descending";
    return html`<th class=${column.cell && "number"} aria-sort=${sort && column.sort === sort ? direction : null}>
      ${onSort && column.sort ? html`<button onClick=${() => onSort(column.sort)}>${column.heading}</button>` : column.heading}
    </th>`;
  };
  const cells = (row) => columns.map(({ cell }) => html`<td class="number">${cell(row)}</td>`);
  return html`<div class="card"><table class="queues">
    <thead><tr>${[{ heading, sort: "name" }, ...columns].map(header)}</tr></thead>
    <tbody>
      ${inboxes?.count > 0 && html`<tr class="inboxes"><td title="Reply queues. Search to list them.">Inboxes (${inboxes.count.toLocaleString()})</td>${cells(inboxes)}</tr>`}
      ${rows.map((row) => html`<tr key="${row.class}/${row.queue ?? row.service}"><td>${name(row)}</td>${cells(row)}</tr>`)}
    </tbody>
  </table></div>`;
}

const loadQueues = (query) => get(withQuery("activity/queues", query));

/** Until the first snapshot is complete, a response may lack durable queues. */
const isLoading = (data, field) => !data?.sampledAt && !data?.[field].length;

export const useBusiestQueues = () => usePolling(() => loadQueues({ limit: BUSIEST_ROWS }));

/** Whether a listing is known to be empty. */
export const hasNoQueues = (data) => Boolean(data?.sampledAt) && !data.total && !data.unreachable.length;

export function BusiestQueues({ data, error }) {
  if (isLoading(data, "queues") && !data?.durableUnavailable) return html`<${Pending} error=${error} />`;
  if (hasNoQueues(data)) return html`<p class="card empty">${NO_QUEUES}</p>`;
  return html`<div class="stack">
    <${Unreachable} brokers=${data.unreachable} />
    ${data.durableUnavailable && html`<p class="card" role="alert">Durable queues are missing, because they cannot be read now.</p>`}
    ${data.queues.length > 0 && html`<${ActivityTable} ...${queueTable()} rows=${data.queues} />`}
  </div>`;
}

export const QueueList = ({ section, search }) =>
  html`<${ActivityList} id=${section} search=${search} field="queues" table=${queueTable(section)}
    load=${(query) => loadQueues({ class: section, ...query })} empty=${NO_QUEUES} />`;

const Capped = ({ search }) => html`<p class="muted">
  Statistics are capped, so quiet queues with small backlogs are not listed.
  ${search ? html` <a href=${url`#/durable/${search}`}>Open the queue ${search}</a>` : " Enter the full name of one to open it."}
</p>`;

/** Sorts and pages the array `field` of `load`'s result. `table` has the columns of an `ActivityTable`. */
export function ActivityList({ id, search, load, field, table, empty }) {
  // The order is kept for the return from a row's page.
  const [sort, setSort] = useState(sessionStorage[`sort-${id}`] ?? "rate");
  const [offset, setOffset] = useState(0);
  const { data, error } = usePolling(() => load({ sort, search, offset, limit: PAGE_ROWS }), [sort, offset]);
  // Runs once for each result, so it goes back a page at a time until one has rows.
  useEffect(() => {
    if (offset && data?.[field].length === 0) setOffset(offset - PAGE_ROWS);
  }, [data]);
  if (isLoading(data, field)) return html`<${Pending} error=${error} />`;
  function onSort(order) {
    sessionStorage[`sort-${id}`] = order;
    setSort(order);
    setOffset(0);
  }
  const { [field]: rows, total, unreachable } = data;
  const inboxes = !search && id === "ephemeral" ? data.inboxes : null;
  const end = offset + PAGE_ROWS;
  const none = search ? "No matching names." : empty;
  return html`<div class="stack">
    <${Unreachable} brokers=${unreachable} />
    ${total || inboxes?.count ? html`<${ActivityTable} ...${{ ...table, rows, inboxes, sort, onSort }} />` : html`<p class="card empty">${unreachable.length ? "The other brokers have none." : none}</p>`}
    ${id === "durable" && data.capped && html`<${Capped} search=${search} />`}
    <div class="toolbar end">
      <span class="muted">
        ${rows.length > 0 && `${offset + 1}–${(offset + rows.length).toLocaleString()} of ${total.toLocaleString()}. `}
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
  return {
    ...(row.fill != null && !row.partial && { Fill: html`<${Fill} ...${row} />` }),
    Consumers: row.consumers,
    "Pushed/s": rounded(row.pushedPerSecond),
    "Popped/s": rounded(row.poppedPerSecond),
    ...(row.class === "durable" && {
      "Completed/s": number(row.completedPerSecond),
      "Failed/s": number(row.failedPerSecond, "bad"),
    }),
    Rejected: totalAndRate(row, "rejected", "bad"),
    Dropped: totalAndRate(row, "dropped", "warning"),
    ...(row.waitMs != null && { "Mean wait": duration(row.waitMs) }),
  };
}

export function History({ activity: { data, error } }) {
  if (data === undefined) return html`<${Pending} error=${error} />`;
  const points = data?.history ?? [];
  if (points.length < 2) return html`<p class="card empty">No recent history.</p>`;
  const wait = { series: { mean: (point) => point.waitMs }, format: chartDuration };
  const charts = {
    "Pending messages": { series: { pending: (point) => point.lag } },
    "Messages/s": rateChart(["pushed", "popped", "rejected", "dropped"]),
    ...(data.class === "durable" && { "Jobs/s": rateChart(["completed", "failed"]) }),
    Consumers: { series: { consumers: (point) => point.consumers } },
    ...(points.some((point) => point.waitMs != null) && { "Mean wait for a consumer": wait }),
  };
  return html`<${Charts} charts=${charts} points=${points} />`;
}
