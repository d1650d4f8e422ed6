// The problems that need attention.

import { html } from "./vendor/preact.js";
import { get, url, usePolling } from "./api.js";
import { Pending, visible, withCode } from "./components.js";

const PER_KIND_MAX = 100;

export const brokersPage = () => "#//Brokers";
const groupPage = (item) => url`#/groups/${item.group}/${item.queue}`;
const queuePage = (item) => url`#/${item.class}/${item.queue}`;
const servicePage = (item) => url`#/services/${item.queue}`;
const serviceList = () => "#/services";
const queueList = (item) => `#/${item.class}`;

/** For each kind of problem: its label, the page with the remedy, and the page that lists further cases. */
const PROBLEMS = {
  degraded: { label: "Degraded", page: brokersPage },
  unreachable_broker: { label: "Unreachable", page: brokersPage },
  stopping: { label: "Stopping", page: brokersPage },
  paused: { label: "Paused", page: () => "#/switches" },
  low_disk_space: { label: "Disk space", page: brokersPage },
  full_budget: { label: "Broker limit", page: brokersPage },
  no_workers: { label: "No workers", page: servicePage, list: serviceList },
  failing_service: { label: "Failing service", page: servicePage, list: serviceList },
  service_timeouts: { label: "Timeouts", page: servicePage, list: serviceList },
  overloaded_service: { label: "Overloaded", page: servicePage, list: serviceList },
  lost_messages: { label: "Lost messages", page: (item) => url`#/topics/${item.queue}`, list: () => "#/topics" },
  stuck_group: { label: "Stuck group", page: groupPage, list: () => "#/groups" },
  failing_group: { label: "Failing jobs", page: queuePage, list: () => "#/groups" },
  full_queue: { label: "Full queue", page: queuePage, list: queueList },
  rejected_pushes: { label: "Rejected pushes", page: queuePage, list: queueList },
  dropped_messages: { label: "Dropped messages", page: queuePage, list: queueList },
  full_dedup_cache: { label: "Full dedup cache", page: queuePage, list: queueList },
  spooled: { label: "Spooled", page: brokersPage },
  unpinned_threads: { label: "Unpinned threads", page: brokersPage },
  missing_sample: { label: "Missing sample", page: queuePage, list: queueList },
  late_timers: { label: "Late timers", page: (item) => url`#/timers/${item.queue}`, list: () => "#/timers" },
  lagging_group: { label: "Lagging group", page: groupPage, list: () => "#/groups" },
  dead_letters: { label: "Dead letters", page: (item) => `${queuePage(item)}/Dead%20letters`, list: () => "#/dlq" },
  no_consumers: { label: "No consumers", page: queuePage, list: queueList },
  capped_statistics: { label: "Capped statistics", page: () => "#/durable" },
};

function Problem({ item }) {
  // A newer broker in the cluster may report other kinds.
  const { label, page, list = page } = PROBLEMS[item.kind] ?? { label: item.kind, page: brokersPage };
  return html`<li>
    <span class="badge ${item.severity}" title=${item.severity}>${label}</span>
    <div>
      ${item.queue && html`<b>${visible(item.queue)}</b>`} ${item.queue ? item.cause : withCode(item.cause)}
      <a class="remedy" href=${page(item)}>${withCode(item.remedy)}</a>
    </div>
    ${item.more > 0 && html`<a href=${list(item)}>${item.more.toLocaleString()} more</a>`}
  </li>`;
}

const Problems = ({ items }) =>
  html`<ul class="card attention" aria-label="Needs attention">${items.map((item) => html`<${Problem} item=${item} />`)}</ul>`;

export const useAttention = (perKind) => usePolling(() => get(`activity/attention?perKind=${perKind}`));

export function Attention({ data, error }) {
  if (!data?.items.length && !data?.sampledAt) return html`<${Pending} error=${error} />`;
  if (!data.items.length) return html`<p class="card good">Nothing needs attention.</p>`;
  return html`<div class="stack">
    <${Problems} items=${data.items} />
    ${!data.sampledAt && html`<span class="muted">Durable queues have not been checked yet.</span>`}
  </div>`;
}

/** The problems of one service or topic. */
export function ProblemsOf({ name }) {
  const { data } = useAttention(PER_KIND_MAX);
  const items = data?.items.filter((item) => item.class === "ephemeral" && item.queue === name) ?? [];
  return html`<div class="stack">${items.length > 0 && html`<${Problems} items=${items} />`}</div>`;
}
