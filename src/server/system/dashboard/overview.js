// The overview: health, live charts of this broker, and the cluster.

import { html, useLayoutEffect, useRef } from "./vendor/preact.js";
import { get, usePolling } from "./api.js";
import { Header, Pending, Stats, Table } from "./components.js";

const COLORS = ["#3b82f6", "#10b981", "#f59e0b", "#ef4444", "#8b5cf6", "#06b6d4"];
const CHART_HEIGHT = 170;
/** The route does not wait for the database, so a slow response means that the broker hangs. */
const HEALTH_TIMEOUT_MS = 5000;
const AXIS = { stroke: "#7b8494", grid: { stroke: "#7b849422", width: 1 }, ticks: { show: false } };
const compact = new Intl.NumberFormat("en", { notation: "compact", maximumSignificantDigits: 3 });

/** The series of a point's message rates, or of those of one queue class. */
const rates = (queueClass) =>
  Object.fromEntries(
    ["pushed", "popped", "acked"].map((verb) => [verb, (point) => (point[queueClass] ?? point)[`${verb}PerSecond`]]),
  );

/** `series` maps labels to functions of a point. */
function Chart({ title, points, series }) {
  const container = useRef();
  const plot = useRef();
  useLayoutEffect(() => {
    const size = () => ({ width: container.current.clientWidth, height: CHART_HEIGHT });
    const value = (chart, hovered, index, position) => {
      const shown = position == null ? chart.data[index]?.at(-1) : hovered;
      return shown == null ? "–" : compact.format(shown);
    };
    const lines = Object.keys(series).map((label, index) => ({
      label,
      value,
      stroke: COLORS[index % COLORS.length],
      width: 1.5,
      points: { show: false },
    }));
    const options = {
      ...size(),
      series: [{ class: "hidden" }, ...lines],
      scales: { y: { range: (_chart, _min, max) => [0, max * 1.1 || 1] } },
      axes: [
        { ...AXIS, size: 24, space: 80, values: "{HH}:{mm}:{ss}" },
        { ...AXIS, values: (_, ticks) => ticks.map(compact.format) },
      ],
    };
    plot.current = new uPlot(options, [], container.current);
    const observer = new ResizeObserver(() => plot.current.setSize(size()));
    observer.observe(container.current);
    return () => {
      observer.disconnect();
      plot.current.destroy();
    };
  }, []);
  useLayoutEffect(() => {
    const seconds = points.map((point) => Date.parse(point.timestamp) / 1000);
    plot.current.setData([seconds, ...Object.values(series).map((read) => points.map(read))]);
  }, [points]);
  return html`<section class="card"><h3>${title}</h3><div ref=${container} /></section>`;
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

export function Overview() {
  const { data: health, error } = usePolling(() => get("/health", HEALTH_TIMEOUT_MS));
  if (error) return html`<${Header} title="Overview" /><${Pending} error=${error} />`;
  const stats = health && {
    Status: html`<span class=${health.status === "healthy" ? "good" : "bad"}>${health.status}</span>`,
    Database: health.database,
    Role: health.role ?? "standalone",
    "Spooled messages": health.buffered ?? 0,
    Version: health.version,
  };
  return html`<${Header} title="Overview" />${stats && html`<${Stats} values=${stats} />`}
    ${health?.reason && html`<p class="card" role="status">${health.reason}</p>`}<${Charts} /><${Members} />`;
}
