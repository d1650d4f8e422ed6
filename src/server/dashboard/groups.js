// The listing and pages of the consumer groups of durable queues.

import { html } from "./vendor/preact.js";
import { call, get, url, usePolling, withQuery } from "./api.js";
import {
  Action,
  Header,
  Listing,
  Payload,
  Pending,
  Stats,
  ago,
  duration,
  groupLabel,
  groupName,
  ifCounted,
  time,
  useSearch,
  visible,
} from "./components.js";
import { Seek } from "./seek.js";
import { Retry, Skip } from "./unblock.js";

const STATES = {
  Stuck: {
    tone: "critical",
    meaning: "Messages are delivered but not acknowledged. Fix the worker and retry, or skip the blocking message.",
  },
  Failing: { tone: "warning", meaning: "Most of the recent jobs have failed. The queue's page has the last error." },
  Idle: {
    tone: "warning",
    meaning: "Messages are pending, but no worker pops them. Start a worker, or delete the group if it is unused.",
  },
  Lagging: {
    tone: "warning",
    meaning: "The group receives messages, but its oldest pending one is old. Add workers.",
  },
  Stable: { tone: "good", meaning: "No message is overdue." },
};

/** A first delivery may use all of its lease, so until then a job that hangs cannot be told from a long one. */
function meaningOf({ state, blocking }) {
  if (state !== "Stable" || !blocking?.leasedUntil) return STATES[state]?.meaning;
  return html`A worker holds the oldest pending message, and its lease lasts until ${time(blocking.leasedUntil)}. If the worker hangs, retry or skip the message.`;
}

const state = (row) =>
  ifCounted(
    row,
    html`<span class="badge ${STATES[row.state]?.tone}" title=${STATES[row.state]?.meaning}>${row.state}</span>`,
  );
const sampleAge = (row) => figure(row, "statsAge") > 0 && `${duration(row.statsAge * 1000)} ago`;
/** Null until the queue has been counted. */
const figure = (row, field) => (row.partial ? null : row[field]);
const queueLink = (row) => html`<a href=${url`#/durable/${row.queueName}/Groups`}>${visible(row.queueName)}</a>`;
const whileLagging = (row, seconds) =>
  figure(row, "totalLag") > 0 ? (seconds ? duration(seconds * 1000) : "< 1 s") : null;

function Delete({ queueName, name }) {
  async function run() {
    await call("DELETE", url`consumer-groups/${name}/queues/${queueName}`);
    if (location.hash.startsWith("#/groups/")) location.hash = "#/groups";
  }
  return html`<${Action} label="Delete" destructive run=${run}>
    <p>The group <b>${groupLabel(name)}</b> will lose its position in <b>${queueName}</b>, and will no longer delay retention.</p>
    <p class="muted">Stop its workers first, because a pop creates the group again.</p>
  <//>`;
}

export function Groups({ queue }) {
  const [text, box] = useSearch("Filter by name");
  const search = groupName(text.trim());
  return html`<div class="stack"><div class="toolbar">${box}</div><${GroupListing} key=${search} queue=${queue} search=${search} /></div>`;
}

const GroupListing = ({ queue, search }) => html`<${Listing} byOffset
  load=${(page) => get(withQuery("consumer-groups", { queue, search, sort: "state", ...page }))}
  columns=${{
    Group: (row) => html`<a href=${url`#/groups/${row.name}/${row.queueName}`}>${groupLabel(row.name)}</a>`,
    ...(!queue && { Queue: queueLink }),
    State: (row) => html`${state(row)} <span class="muted">${sampleAge(row)}</span>`,
    Pending: (row) => figure(row, "totalLag"),
    Leases: (row) => figure(row, "members"),
    "Oldest pending": (row) => whileLagging(row, row.maxTimeLag),
    "Last ack": (row) => time(row.lastAckAt),
  }}
  numeric=${["Pending", "Leases"]}
  actions=${(row) => html`<${Seek} ...${row} /><${Delete} ...${row} />`}
  empty=${search ? "No group or queue has such a name." : "No consumer groups. A group is created by its first pop."} />`;

function Blocking({ group }) {
  const { blocking } = group;
  const payload = "data" in blocking ? html`<${Payload} value=${blocking.data} />` : "unavailable";
  const fields = {
    Attempts: blocking.attempts.toLocaleString(),
    "Last error": blocking.lastError ? html`<span class="bad">${blocking.lastError}</span>` : "None reported",
    "Leased until": time(blocking.leasedUntil) ?? "Not leased",
    Created: time(blocking.createdAt),
    Partition: blocking.partition,
    Offset: blocking.offset,
    "Transaction id": blocking.transactionId,
    Payload: blocking.transactionId === null ? "The stored message is damaged." : payload,
  };
  return html`<div class="toolbar"><h2>${group.state === "Stuck" ? "Blocking message" : "Oldest pending message"}</h2>${blocking.attempts > 0 && html`<${Retry} ...${group} />`}<${Skip} ...${group} /></div>
    <dl class="card fields">${Object.entries(fields).map(([name, value]) => html`<dt>${name}</dt><dd>${value}</dd>`)}</dl>`;
}

export function Group({ name, tab: queue }) {
  const { data, error } = usePolling(() => get(url`consumer-groups/${name}/queues/${queue}`), [queue]);
  if (!data) return html`<${Header} title=${groupLabel(name)} /><${Pending} error=${error} />`;
  const stats = {
    State: state(data),
    Pending: figure(data, "totalLag"),
    "Oldest pending": whileLagging(data, data.maxTimeLag),
    ...(["Stuck", "Idle"].includes(data.state) && { "No progress for": whileLagging(data, data.noProgressSeconds) }),
    "Last ack": ago(data.lastAckAt),
    Leases: figure(data, "members"),
  };
  return html`<${Header} title=${html`${groupLabel(name)} <span class="muted">on</span> ${queueLink(data)}`}><${Seek} ...${data} /><${Delete} ...${data} /><//>
    <${Stats} values=${stats} />
    ${!data.partial && html`<p class="card">${meaningOf(data)}</p>`}
    <section class="stack">${data.blocking && html`<${Blocking} group=${data} />`}</section>`;
}
