// The overview: calls, problems that need attention, the busiest services and queues, charts of this broker, and the cluster.

import { html } from "./vendor/preact.js";
import { BusiestQueues, hasNoQueues, useBusiestQueues } from "./activity.js";
import { get, usePolling } from "./api.js";
import { Attention, brokersPage, useAttention } from "./attention.js";
import { Charts, percentileChart, rateChart, useRange } from "./chart.js";
import { Header, Pending, Stats, Table, bytes, withCode } from "./components.js";
import { CallCharts, FirstCall, ServiceTable, callStats, useCalls } from "./services.js";

/** Few, so that one kind does not push the others off the screen. */
const PROBLEMS_PER_KIND = 2;
const STATUS_TONES = { healthy: "good", paused: "warning", stopping: "warning" };
const MIB = 2 ** 20;
const VERBS = ["pushed", "popped", "acked"];

/** A token that is bound to a tenant may read only that tenant's series. */
function TenantChart({ range }) {
  const { data, error } = usePolling(() => get(`status/analytics?interval=${range.interval}`), [range]);
  if (!data) return html`<${Pending} error=${error} />`;
  if (data.dataPoints.length < 2) return html`<p class="card empty">No recent durable traffic.</p>`;
  return html`<${Charts} charts=${{ "Durable messages/s": rateChart(VERBS) }} points=${data.dataPoints} range=${range} end=${data.to} />`;
}

function BrokerCharts({ range }) {
  const { data, error } = usePolling(() => get(`analytics/system-metrics?interval=${range.interval}`), [range]);
  if (error?.status === 403) return html`<${TenantChart} range=${range} />`;
  const points = data?.replicas[0].timeSeries;
  if (!points?.length) return html`<${Pending} error=${error} />`;
  const cores = points[0].coreLoad.map((_, core) => [`core ${core}`, (point) => 100 * point.coreLoad[core]]);
  const charts = {
    "Ephemeral messages/s": rateChart(VERBS, "ephemeral"),
    "Durable messages/s": rateChart(VERBS, "durable"),
    "Requests/s": rateChart(["requests", "errors"]),
    "HTTP latency": percentileChart("latencyMs"),
    "Core load": { series: Object.fromEntries(cores), format: (percent) => `${Number(percent.toPrecision(3))}%` },
    // In MiB, so that the ticks are round numbers.
    Memory: {
      series: { resident: (point) => point.residentBytes / MIB, ephemeral: (point) => point.ephemeralBytes / MIB },
      format: (mib) => bytes(mib * MIB, 3),
    },
  };
  return html`<${Charts} charts=${charts} points=${points} range=${range} end=${data.timeRange.to} />`;
}

function Members() {
  const { data } = usePolling(() => get("cluster"));
  const columns = {
    Broker: (member) => (member.self ? `${member.id} (this broker)` : member.id),
    Address: "address",
    Version: "version",
    Status: (member) => {
      const link = member.error ?? (member.reachable ? "reachable" : "connecting");
      if (member.stopping) return "stopping";
      return member.excluded ? `excluded; ${link}` : link;
    },
    "Leads log groups": (member) => member.leads.join(", "),
  };
  return (
    data &&
    html`<h2>Cluster</h2><${Table} rows=${data.members} columns=${columns} empty="This broker is not in a cluster." />`
  );
}

function Health({ health }) {
  const stats = {
    Status: html`<span class=${STATUS_TONES[health.status] ?? "bad"}>${health.status}</span>`,
    Database: health.database,
    Role: health.role ?? "standalone",
    "Spooled messages": health.buffered ?? 0,
    Version: health.version,
  };
  return html`<${Stats} values=${stats} />${health.reason && html`<p class="card" role="status">${withCode(health.reason)}</p>`}`;
}

export function Brokers({ health: { data, error } }) {
  return html`<${Header} title="Brokers" />
    <section class="stack">${data ? html`<${Health} health=${data} />` : html`<${Pending} error=${error} />`}</section>
    <section class="stack"><${Members} /></section>`;
}

export function Overview({ health: { data: health } }) {
  const attention = useAttention(PROBLEMS_PER_KIND);
  const [range, rangeControl] = useRange();
  const { data: calls } = useCalls(range);
  const queues = useBusiestQueues();
  const isUnused = calls?.total === 0 && hasNoQueues(queues.data) && attention.data?.items.length === 0;
  // A green badge above a list of problems would mislead.
  const showStatus = health && (health.status !== "healthy" || attention.data?.items.length === 0);
  const status =
    showStatus &&
    html`<a class="badge ${STATUS_TONES[health.status] ?? "critical"}" href=${brokersPage()}>Broker ${health.status}</a>`;
  return html`<${Header} title="Overview">${status}${rangeControl}<//>
    <section class="stack">${isUnused && html`<${FirstCall} />`}</section>
    <section class="stack">${calls && html`<${Stats} values=${callStats(calls.totals)} />`}</section>
    <section class="stack"><h2>Needs attention</h2><${Attention} ...${attention} /></section>
    <section class="stack">${calls?.history?.length > 0 && html`<${CallCharts} data=${calls} />`}</section>
    <section class="stack">${calls?.total > 0 && html`<h2>Busiest services</h2><${ServiceTable} rows=${calls.services} />`}</section>
    <section class="stack"><h2>Busiest queues</h2><${BusiestQueues} ...${queues} /></section>
    <section class="stack"><h2>This broker</h2><${BrokerCharts} range=${range} /></section>
    <section class="stack">${health && html`<${Health} health=${health} />`}</section>
    <section class="stack"><${Members} /></section>`;
}
