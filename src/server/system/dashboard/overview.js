// The overview: problems that need attention, the busiest queues, charts of this broker, and the cluster.

import { html } from "./vendor/preact.js";
import { BusiestQueues } from "./activity.js";
import { get, url, usePolling } from "./api.js";
import { Chart } from "./chart.js";
import { Header, Pending, Stats, Table } from "./components.js";

/** The route does not wait for the database, so a slow response means that the broker hangs. */
const HEALTH_TIMEOUT_MS = 5000;
/** Few, so that one kind does not push the others off the screen. */
const PROBLEMS_PER_KIND = 2;
const STATUS_TONES = { healthy: "good", paused: "warning" };

const brokersPage = () => "#//Brokers";
const groupPage = (item) => url`#/groups/${item.group}/${item.queue}`;
const queuePage = (item) => url`#/${item.class}/${item.queue}`;
const queueList = (item) => `#/${item.class}`;

/** For each kind of problem: its label, the page with the remedy, and the page that lists further cases. */
const PROBLEMS = {
  degraded: { label: "Degraded", page: brokersPage },
  unreachable_broker: { label: "Unreachable", page: brokersPage },
  paused: { label: "Paused", page: () => "#/switches" },
  stuck_group: { label: "Stuck group", page: groupPage, list: () => "#/groups" },
  full_queue: { label: "Full queue", page: queuePage, list: queueList },
  rejected_pushes: { label: "Rejected pushes", page: queuePage, list: queueList },
  spooled: { label: "Spooled", page: brokersPage },
  late_timers: { label: "Late timers", page: (item) => url`#/timers/${item.queue}`, list: () => "#/timers" },
  lagging_group: { label: "Lagging group", page: groupPage, list: () => "#/groups" },
  dead_letters: { label: "Dead letters", page: (item) => `${queuePage(item)}/Dead%20letters`, list: () => "#/dlq" },
  no_consumers: { label: "No consumers", page: queuePage, list: queueList },
};

/** The series of a point's message rates, or of those of one queue class. */
const rates = (queueClass) =>
  Object.fromEntries(
    ["pushed", "popped", "acked"].map((verb) => [verb, (point) => (point[queueClass] ?? point)[`${verb}PerSecond`]]),
  );

function Problem({ item }) {
  // A newer broker in the cluster may report other kinds.
  const { label, page, list = page } = PROBLEMS[item.kind] ?? { label: item.kind, page: brokersPage };
  return html`<li>
    <span class="badge ${item.severity}" title=${item.severity}>${label}</span>
    <div>
      ${item.queue && html`<b>${item.queue}</b>`} ${item.cause}
      <a class="remedy" href=${page(item)}>${item.remedy}</a>
    </div>
    ${item.more > 0 && html`<a href=${list(item)}>${item.more.toLocaleString()} more</a>`}
  </li>`;
}

function Attention({ data, error }) {
  if (!data?.items.length && !data?.sampledAt) return html`<${Pending} error=${error} />`;
  if (!data.items.length) return html`<p class="card good">Nothing needs attention.</p>`;
  return html`<div class="stack">
    <ul class="card attention" aria-label="Needs attention">${data.items.map((item) => html`<${Problem} item=${item} />`)}</ul>
    ${!data.sampledAt && html`<span class="muted">Durable queues have not been checked yet.</span>`}
  </div>`;
}

/** A token that is bound to a tenant may read only that tenant's series. */
function TenantChart() {
  const { data, error } = usePolling(() => get("status/analytics?interval=second"));
  if (!data) return html`<${Pending} error=${error} />`;
  if (data.dataPoints.length < 2) return html`<p class="card empty">No recent durable traffic.</p>`;
  return html`<div class="charts"><${Chart} title="Durable messages/s" points=${data.dataPoints} series=${rates()} /></div>`;
}

function Charts() {
  const { data, error } = usePolling(() => get("analytics/system-metrics?interval=second"));
  if (error?.status === 403) return html`<${TenantChart} />`;
  const points = data?.replicas[0].timeSeries;
  if (!points?.length) return html`<${Pending} error=${error} />`;
  const charts = {
    "Ephemeral messages/s": rates("ephemeral"),
    "Durable messages/s": rates("durable"),
    "Requests/s": { all: (point) => point.requestsPerSecond, errors: (point) => point.errorsPerSecond },
    "Latency, ms": Object.fromEntries(
      ["p50", "p90", "p99"].map((name) => [name, (point) => point.latencyMs?.[name] ?? null]),
    ),
    "Core load, %": Object.fromEntries(
      points[0].coreLoad.map((_, core) => [`core ${core}`, (point) => 100 * point.coreLoad[core]]),
    ),
    "Memory, MiB": {
      resident: (point) => point.residentBytes / 2 ** 20,
      ephemeral: (point) => point.ephemeralBytes / 2 ** 20,
    },
  };
  return html`<div class="charts">${Object.entries(charts).map(([title, series]) => html`<${Chart} ...${{ title, points, series }} />`)}</div>`;
}

function Members() {
  const { data } = usePolling(() => get("cluster"));
  const columns = {
    Broker: (member) => (member.self ? `${member.id} (this broker)` : member.id),
    Address: "address",
    Version: "version",
    Status: (member) => member.error ?? (member.reachable ? "reachable" : "connecting"),
    "Leads log groups": (member) => member.leads.join(", "),
  };
  return (
    data &&
    html`<h2>Cluster</h2><${Table} rows=${data.members} columns=${columns} empty="This broker is not in a cluster." />`
  );
}

const useHealth = () => usePolling(() => get("/health", HEALTH_TIMEOUT_MS));

function Health({ health }) {
  const stats = {
    Status: html`<span class=${STATUS_TONES[health.status] ?? "bad"}>${health.status}</span>`,
    Database: health.database,
    Role: health.role ?? "standalone",
    "Spooled messages": health.buffered ?? 0,
    Version: health.version,
  };
  return html`<${Stats} values=${stats} />${health.reason && html`<p class="card" role="status">${health.reason}</p>`}`;
}

export function Brokers() {
  const { data, error } = useHealth();
  return html`<${Header} title="Brokers" />
    <section class="stack">${data ? html`<${Health} health=${data} />` : html`<${Pending} error=${error} />`}</section>
    <section class="stack"><${Members} /></section>`;
}

export function Overview() {
  const { data: health, error } = useHealth();
  const attention = usePolling(() => get(`activity/attention?perKind=${PROBLEMS_PER_KIND}`));
  if (error) return html`<${Header} title="Overview" /><${Pending} error=${error} />`;
  // A green badge above a list of problems would mislead.
  const showStatus = health && (health.status !== "healthy" || attention.data?.items.length === 0);
  const status =
    showStatus && html`<a class="badge ${STATUS_TONES[health.status] ?? "critical"}" href=${brokersPage()}>Broker ${health.status}</a>`;
  return html`<${Header} title="Overview">${status}<//>
    <section class="stack"><h2>Needs attention</h2><${Attention} ...${attention} /></section>
    <section class="stack"><h2>Busiest queues</h2><${BusiestQueues} /></section>
    <section class="stack"><h2>This broker</h2><${Charts} /></section>
    <section class="stack">${health && html`<${Health} health=${health} />`}</section>
    <section class="stack"><${Members} /></section>`;
}
