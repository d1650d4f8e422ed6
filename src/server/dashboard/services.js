// The calls of services: outcomes, latency and workers, for the whole cluster.

import { html, useState } from "./vendor/preact.js";
import { ActivityList, ActivityTable, Bar, Unreachable, number } from "./activity.js";
import { get, url, usePolling, withQuery } from "./api.js";
import { ProblemsOf } from "./attention.js";
import { Charts, percentileChart, rateChart, useRange } from "./chart.js";
import { Header, Payload, Pending, Stats, Table, ago, duration, useSearch, visible } from "./components.js";

const DEFAULT_URL = "http://127.0.0.1:6632";
const BUSIEST_ROWS = 5;
const WORKER_ROWS = 10;
/** The shares of failed and cancelled calls from which a success rate is marked. */
const FAILURES_WARNING = 0.05;
const FAILURES_CRITICAL = 0.5;
/** A worker is marked if its handlers take this many times as long as those of the median worker, plus the margin. */
const SLOW_WORKER_FACTOR = 2;
const SLOW_WORKER_MARGIN_MS = 1;

const OUTCOMES = {
  ok: { meaning: "The handler returned a reply" },
  application_error: { meaning: "The handler returned an error on purpose" },
  handler_error: { tone: "bad", meaning: "The handler threw an exception" },
  timeout: { tone: "bad", meaning: "The call ran out of time" },
  worker_lost: { tone: "bad", meaning: "The worker disconnected during the call" },
  overloaded: { tone: "bad", meaning: "No slot became free in time" },
  no_responders: { tone: "bad", meaning: "The service had no worker" },
  rejected: { tone: "bad", meaning: "Too many calls were waiting, or the service was paused or reset" },
  cancelled: { tone: "warning", meaning: "The caller cancelled the call or left before any reply" },
  stream_cancelled: { meaning: "The caller stopped reading a stream" },
};
const AVOIDED = "Gets fewer calls, because its recent calls failed or timed out";

const RATE_CHARTS = { "Calls/s": rateChart(["calls", "failures", "cancelled"]) };
const SERVICE_CHARTS = { ...RATE_CHARTS, "Call latency": percentileChart("durationMs") };

const loadServices = (query) => get(withQuery("activity/services", query));

/** The share of recent calls that have succeeded, apart from cancelled streams. It is rounded down, so that 100% means all. */
function success({ successesPerSecond, applicationErrorsPerSecond, failuresPerSecond, cancelledPerSecond }) {
  const total = successesPerSecond + applicationErrorsPerSecond + failuresPerSecond + cancelledPerSecond;
  if (!total) return null;
  const share = successesPerSecond / total;
  // Application errors are marked only if no call succeeds.
  const failed = share ? (failuresPerSecond + cancelledPerSecond) / total : 1;
  const normal = share > 1 - FAILURES_WARNING ? "good" : null;
  const tone = (failed >= FAILURES_CRITICAL && "critical") || (failed >= FAILURES_WARNING && "warning") || normal;
  return html`<span class=${tone}>${Math.floor(1000 * share) / 10}%</span>`;
}

const applicationErrors = ({ applicationErrorsPerSecond, callsPerSecond }) =>
  callsPerSecond ? `${Math.round(1000 * (applicationErrorsPerSecond / callsPerSecond)) / 10}%` : null;

const slotCount = ({ running, slots }) => `${running.toLocaleString()}/${slots.toLocaleString()}`;
const slotUsage = (row) =>
  row.slots > 0 ? html`<${Bar} share=${row.running / row.slots}>${slotCount(row)}<//>` : null;

const workerState = ({ avoided }) =>
  avoided ? html`<span><span class="bad">Avoided</span><small class="muted block">${AVOIDED}</small></span>` : null;

const errorCode = (error) =>
  error &&
  html`<span class="clipped ${OUTCOMES[error.outcome]?.tone}" title="${error.code ?? error.outcome}, ${new Date(error.timestamp).toLocaleString()}">${error.code ?? error.outcome}</span>`;

const TABLE = {
  heading: "Service",
  name: (row) => html`<a href=${url`#/services/${row.service}`} title=${row.service}>${visible(row.service)}</a>`,
  columns: [
    { heading: "Calls/s", sort: "rate", cell: (row) => number(row.callsPerSecond) },
    { heading: "Failures/s", sort: "failures", cell: (row) => number(row.failuresPerSecond, "bad") },
    { heading: "Success", cell: (row) => success(row) },
    { heading: "App errors", cell: applicationErrors },
    { heading: "p99", sort: "latency", cell: (row) => duration(row.durationMs?.p99) },
    { heading: "Waiting", cell: (row) => number(row.waiting) },
    {
      heading: "Workers",
      cell: (row) => html`<span class=${row.workers ? null : "bad"}>${row.workers.toLocaleString()}</span>`,
    },
    { heading: "Slots in use", cell: slotUsage },
    { heading: "Last error", cell: (row) => errorCode(row.lastError) },
  ],
};

/** Polls the busiest services, or only `service`, with the history of `range`. */
export const useCalls = (range, service) =>
  usePolling(
    async () => ({ ...(await loadServices({ service, limit: BUSIEST_ROWS, interval: range.interval })), range }),
    [range],
  );

export const callStats = (row) => ({
  "Calls/s": number(row.callsPerSecond),
  "Failures/s": number(row.failuresPerSecond, "bad"),
  "Cancelled/s": number(row.cancelledPerSecond, "warning"),
  Success: success(row),
  "App errors": applicationErrors(row),
});

/** Adds the buckets without calls, which the broker leaves out. The newest may only be incomplete, and are not added. */
function withIdleBuckets({ history, range, sampledAt }) {
  const byTime = new Map(history.map((point) => [Date.parse(point.timestamp), point]));
  const times = [...byTime.keys()];
  const endMs = Math.max(times.at(-1), Date.parse(sampledAt) - 2 * range.stepMs);
  const idle = { callsPerSecond: 0, failuresPerSecond: 0, cancelledPerSecond: 0 };
  const points = [];
  for (let ms = times[0]; ms <= endMs; ms += range.stepMs) {
    points.push(byTime.get(ms) ?? { timestamp: new Date(ms).toISOString(), ...idle });
  }
  return points;
}

export function CallCharts({ data, charts = RATE_CHARTS }) {
  if (!data.history?.length) return html`<p class="card empty">No history of calls in this time range.</p>`;
  return html`<${Charts} charts=${charts} points=${withIdleBuckets(data)} range=${data.range} end=${data.sampledAt} />`;
}

export const ServiceTable = ({ rows }) => html`<${ActivityTable} ...${TABLE} rows=${rows} />`;

/** The commands that the startup log and the README show. They have no token or tenant. */
export function FirstCall() {
  if (sessionStorage.token || sessionStorage.tenant) return null;
  const base = new URL(".", location).href.slice(0, -1);
  const quote = (word) => (/^[\w/:.-]+$/.test(word) ? word : `'${word.replaceAll("'", "%27")}'`);
  const commands = [
    `queen reply greet '"Hello!"'${base === DEFAULT_URL ? "" : ` --url ${quote(base)}`} &`,
    `curl -s ${quote(`${base}/api/v1/ephemeral/request`)} -d '{"queue":"greet","payload":"Ada","waitForResponder":true}'`,
  ];
  return html`<h2>Make a first call</h2>
    <pre class="card">${commands.join("\n")}</pre>
    <p class="muted">After <code>./run.sh</code>, the program is <code>target/release/queen</code>.</p>`;
}

export function Services() {
  const [text, search] = useSearch("Search by name");
  return html`<${Header} title="Services">${search}<//>
    <${ActivityList} key=${text} id="services" search=${text} load=${loadServices} field="services" table=${TABLE}
      empty="No services yet. A service appears with its first worker or call." />`;
}

function Outcomes({ service }) {
  const rows = Object.keys(service.outcomes).filter((outcome) => service.outcomes[outcome] > 0);
  const columns = {
    Outcome: (outcome) =>
      html`<span class=${OUTCOMES[outcome]?.tone}>${outcome}</span><small class="muted block">${OUTCOMES[outcome]?.meaning}</small>`,
    "Calls/s": (outcome) => number(service.outcomesPerSecond[outcome], OUTCOMES[outcome]?.tone),
    Total: (outcome) => service.outcomes[outcome],
  };
  return html`<${Table} rows=${rows} columns=${columns} numeric=${["Calls/s"]} empty="No calls have ended yet." />`;
}

const HandlerError = ({ message, timestamp }) =>
  html`<h2>Last handler error <small class="muted">${ago(timestamp)}</small></h2><pre class="card">${message}</pre>`;

function Latency({ service }) {
  const rows = [
    { name: "Wait", meaning: "Until a worker takes the call", values: service.waitMs },
    { name: "Handler", meaning: "From then until the handler ends", values: service.handlerMs },
    { name: "Total", meaning: "Both, for calls whose handler has ended", values: service.durationMs },
  ];
  if (service.firstPartMs) {
    rows.push({ name: "First part", meaning: "Until a stream's first part", values: service.firstPartMs });
  }
  const percentiles = ["p50", "p90", "p99"];
  const columns = {
    Time: (row) => html`${row.name}<small class="muted block">${row.meaning}</small>`,
    ...Object.fromEntries(percentiles.map((name) => [name, (row) => duration(row.values?.[name])])),
  };
  return html`<${Table} rows=${rows} columns=${columns} numeric=${percentiles} />`;
}

/** `client` is an address, or a name with the address in parentheses. */
function clientLink(client) {
  const address = client.match(/\(([^()]*)\)$/)?.[1] ?? client;
  return html`<span><a class="name" title=${client} href=${url`#/connections/${address}`}>${client}</a></span>`;
}

function OldestCalls({ service }) {
  const rows = service.oldestCalls;
  if (!rows?.length) return null;
  const columns = {
    Worker: (row) => (row.workerClient ? clientLink(row.workerClient) : row.worker),
    Caller: (row) => (row.caller && row.caller !== "HTTP" ? clientLink(row.caller) : row.caller),
    ...(rows.some((row) => row.subject) && { Subject: "subject" }),
    State: (row) => (row.cancelled ? html`<span class="warning">Cancelled</span>` : "Running"),
    "Parts sent": "parts",
    Age: (row) => duration(row.ageMs),
  };
  return html`<section class="stack">
    <h2>Oldest running calls</h2>
    <${Table} rows=${rows} columns=${columns} numeric=${["Parts sent", "Age"]} />
  </section>`;
}

function Workers({ service }) {
  const [shown, setShown] = useState(WORKER_ROWS);
  const rows = service.workerList;
  const means = rows.flatMap((row) => row.handlerMeanMs ?? []).sort((a, b) => a - b);
  const slowMs = SLOW_WORKER_FACTOR * means[(means.length - 1) >> 1] + SLOW_WORKER_MARGIN_MS;
  const numbers = {
    "Calls/s": (row) => number(row.callsPerSecond),
    Success: success,
    "App errors": applicationErrors,
    Failures: (row) => number(row.failures, "bad"),
    "Mean handler time": (row) =>
      html`<span class=${row.handlerMeanMs > slowMs ? "warning" : null}>${duration(row.handlerMeanMs) ?? "–"}</span>`,
    "Slots in use": slotUsage,
  };
  const columns = {
    Worker: (row) => (row.client ? clientLink(row.client) : row.id),
    ...(rows.some(workerState) && { State: workerState }),
    ...(rows.some((row) => row.label != null) && {
      Label: (row) => (row.label == null ? null : html`<${Payload} value=${row.label} />`),
    }),
    ...(rows.some((row) => row.subject) && { Subject: "subject" }),
    ...numbers,
  };
  return html`<section class="stack">
    <h2>Workers (${service.workers.toLocaleString()})</h2>
    <${Table} rows=${rows.slice(0, shown)} columns=${columns} numeric=${Object.keys(numbers)} empty="No worker is connected on a session." />
    ${rows.length > shown && html`<button onClick=${() => setShown(Infinity)}>Show ${rows.length - shown} more</button>`}
  </section>`;
}

export function Service({ name }) {
  const [range, rangeControl] = useRange();
  const { data, error } = useCalls(range, name);
  const service = data?.services[0];
  if (!service) {
    const missing = data && new Error("The service has no workers and no recent calls.");
    return html`<${Header} title=${name} /><${Pending} error=${error ?? missing} />`;
  }
  const { lastError, lastHandlerError } = service;
  const stats = {
    ...callStats(service),
    "Latency p99": duration(service.durationMs?.p99),
    "Slots in use": slotCount(service),
    Waiting: service.waiting,
  };
  return html`<${Header} title=${name}>
      <a class="button" href=${url`#/ephemeral/${name}`}>Queue and limits</a>${rangeControl}
    <//>
    <${Unreachable} brokers=${data.unreachable} />
    <${ProblemsOf} name=${name} />
    <${Stats} values=${stats} />
    <section class="stack">${lastHandlerError && html`<${HandlerError} ...${lastHandlerError} />`}</section>
    <${Workers} service=${service} />
    <div class="columns">
      <section class="stack">
        <h2>Outcomes</h2><${Outcomes} service=${service} />
        ${lastError && html`<span class="muted">Last error: ${errorCode(lastError)}, ${ago(lastError.timestamp)}</span>`}
      </section>
      <section class="stack"><h2>Latency</h2><${Latency} service=${service} /></section>
    </div>
    <${OldestCalls} service=${service} />
    <section class="stack"><h2>History</h2><${CallCharts} data=${data} charts=${SERVICE_CHARTS} /></section>`;
}
