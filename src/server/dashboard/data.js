// Stored messages, dead letters, timers and keys. Viewing them consumes nothing.

import { html, useEffect, useState } from "./vendor/preact.js";
import { call, get, url, useEvent, withQuery } from "./api.js";
import { DELETE, MatchingAction, REPLAY, SelectedAction } from "./bulk.js";
import {
  Action,
  Header,
  Listing,
  Payload,
  counted,
  groupLabel,
  groupName,
  time,
  useSearch,
  visible,
} from "./components.js";
import { TimerPayload } from "./timer-payload.js";

/** The broker lists only this many of the newest messages. */
const MESSAGES_MAX = 2000;
/** The broker stops counting a queue's timers here. */
const TIMER_COUNT_MAX = 10_000;
const LATE_MS = 60_000;

const payload = (row) => (row.payloadAvailable ? html`<${Payload} value=${row.data} />` : "unavailable");

export function Messages({ queue }) {
  const [partition, search] = useSearch("Partition");
  const from = new Date(0).toISOString();
  const load = ({ offset = 0, limit }) =>
    get(withQuery("messages", { queue, partition, from, offset, limit: Math.min(limit, MESSAGES_MAX - offset) }));
  return html`<div class="toolbar">${search}<span class="muted">Up to ${MESSAGES_MAX.toLocaleString()} messages, newest first</span></div>
    <${Listing} key=${partition} byOffset field="messages"
      load=${load}
      columns=${{ Created: (row) => time(row.createdAt), Partition: "partition", "Transaction id": "transactionId", Status: "status", Payload: payload }}
      empty="No stored messages." />`;
}

/** Returns the API's filter for dead letters, and its inputs. */
function useDeadLetterFilter(fixedQueue) {
  const exactName = { placeholder: "Exact name" };
  const localTime = { type: "datetime-local" };
  const [queue, queueInput] = useSearch("Queue", exactName);
  const [group, groupInput] = useSearch("Group", exactName);
  const [partition, partitionInput] = useSearch("Partition", exactName);
  const [from, fromInput] = useSearch("Failed from", localTime);
  const [to, toInput] = useSearch("Failed before", localTime);
  // The inputs accept years that `Date` cannot parse. The broker rejects those.
  const iso = (local) => new Date(local).toJSON() ?? local;
  return [
    { queue: fixedQueue ?? queue, consumerGroup: groupName(group), partition, from: iso(from), to: iso(to) },
    html`<div class="filters">
      ${!fixedQueue && html`<label>Queue${queueInput}</label>`}
      <label>Group${groupInput}</label><label>Partition${partitionInput}</label>
      <label class="time">Failed from${fromInput}</label><label class="time">Failed before${toInput}</label>
    </div>`,
  ];
}

const replayEffect = (row) =>
  row.orphaned
    ? html`<p class="notice">The group <b>${groupLabel(row.consumerGroup)}</b> has been deleted. Every group of the queue will receive this message, even one that has completed it.</p>`
    : html`<p>${REPLAY.effect}</p><p class="muted">${REPLAY.rowNote}</p>`;

const deadLetterActions = (row) => html`
  <${Action} label="Replay" run=${() => REPLAY.one(row)}>
    ${replayEffect(row)}
  <//>
  <${Action} label="Delete" destructive run=${() => DELETE.one(row)}>
    <p>This dead letter of <b>${row.transactionId}</b> will be deleted. ${DELETE.effect}</p>
  <//>`;

const source = (
  row,
) => html`<a href=${url`#/durable/${row.queue}/Dead letters`} title=${row.queue}>${visible(row.queue)}</a>
  <div><small class="name muted" title=${`Partition ${row.partition}`}>${row.partition}</small></div>`;

const failure = (row) =>
  html`<div class="prose failure">${row.errorMessage} <small class="muted">(${row.reason})</small></div>${payload(row)}`;

export function DeadLetters({ queue }) {
  const [filter, inputs] = useDeadLetterFilter(queue);
  const [selected, setSelected] = useState(new Map());
  const key = JSON.stringify(filter);
  useEffect(() => setSelected(new Map()), [key]);
  useEvent("action-done", () => setSelected(new Map()));
  const rows = [...selected.values()];
  const bulkAction = (operation) =>
    rows.length
      ? html`<${SelectedAction} ...${{ operation, rows }} />`
      : html`<${MatchingAction} ...${{ operation, filter }} />`;
  const toolbar = ({ total }) =>
    total > 0 &&
    html`<div class="toolbar">
    <span class="grow">${counted(total, "dead letter")}${rows.length > 0 && `, ${rows.length} selected`}</span>
    ${rows.length > 0 && html`<button onClick=${() => setSelected(new Map())}>Deselect</button>`}
    ${[REPLAY, DELETE].map(bulkAction)}
  </div>`;
  const isFiltered = Object.values(filter).some((value) => value && value !== queue);
  return html`${inputs}<${Listing} key=${key} byOffset field="messages"
    load=${(page) => get(withQuery("dlq", { ...filter, ...page }))}
    above=${toolbar}
    selection=${{ rows: selected, set: setSelected }}
    columns=${{ Failed: (row) => time(row.failedAt), ...(queue ? { Partition: "partition" } : { "Queue and partition": source }), Group: (row) => groupLabel(row.consumerGroup), "Error and payload": failure }}
    actions=${deadLetterActions}
    empty=${isFiltered ? "No dead letters match the filters." : "No dead letters."} />`;
}

/** The key discards a payload once its row has another timer. */
const timerPayload = (row) => html`<${TimerPayload} key=${`${row.timerKey} ${row.updatedAt}`} ...${row} />`;

export const Timers = ({ queue }) => html`<${Listing} field="rows"
  load=${(page) => get(withQuery(url`timers/${queue}`, page))}
  columns=${{ Key: "timerKey", Partition: "partition", Due: (row) => time(row.deliverAt), Payload: timerPayload, "Last error": "lastError" }}
  actions=${(row) =>
    html`<${Action} label="Cancel timer" destructive run=${async () => {
      const { ok } = await call("DELETE", url`timers/${queue}/${row.timerKey}`);
      if (!ok) throw new Error("The timer has already fired or been cancelled.");
    }}><p>The timer <b>${row.timerKey}</b> will not fire.</p><//>`}
  empty="No pending timers." />`;

/** A timer's queue need not exist yet, so it may have no page of its own. */
export const QueueTimers = ({ name }) => html`<${Header} title=${`Timers of ${name}`} /><${Timers} queue=${name} />`;

const timerCount = ({ timers }) => `${timers.toLocaleString()}${timers < TIMER_COUNT_MAX ? "" : "+"}`;

const nextDue = ({ nextDueAt }) =>
  Date.now() - Date.parse(nextDueAt) > LATE_MS
    ? html`<span class="bad">${time(nextDueAt)} (late)</span>`
    : time(nextDueAt);

export const TimersPage = () => html`<${Header} title="Timers" />
  <${Listing} field="queues"
    load=${(page) => get(withQuery("resources/timers", page))}
    columns=${{ Queue: (row) => html`<a href=${url`#/timers/${row.queue}`}>${visible(row.queue)}</a>`, Timers: timerCount, "Next due": nextDue }}
    empty="No pending timers." />`;

export const Namespaces = () => html`<${Header} title="Key-value store" />
  <${Listing} field="namespaces"
    load=${({ after }) => get(withQuery("resources/kv/namespaces", { after }))}
    columns=${{ Namespace: (row) => html`<a href=${url`#/kv/${row.namespace}`}>${row.namespace}</a>`, Keys: "rows" }}
    empty="No keys. Write one with: queen kv put NAMESPACE KEY VALUE" />`;

export function Keys({ name }) {
  const [prefix, search] = useSearch("Key starts with");
  return html`<${Header} title=${name}>${search}<//>
    <${Listing} key=${prefix} field="rows"
      load=${(page) => call("POST", "resources/kv/list", { namespace: name, prefix: prefix || undefined, ...page })}
      columns=${{ Key: "key", Value: (row) => html`<${Payload} value=${row.value} />`, Updated: (row) => time(row.updatedAt), Expires: (row) => time(row.expiresAt) ?? "never", Version: "version" }}
      empty="No matching keys." />`;
}
