// Stored messages, dead letters, timers and keys. Viewing them consumes nothing.

import { html } from "./vendor/preact.js";
import { call, get, url, withQuery } from "./api.js";
import { Action, Header, Listing, Payload, time, useSearch } from "./components.js";

/** The broker lists only this many of the newest messages. */
const MESSAGES_MAX = 2000;

const payload = (row) => (row.payloadAvailable ? html`<${Payload} value=${row.data} />` : "unavailable");

/** A column that links to each row's queue, unless the table is about one queue. */
const queueColumn = (queue, field, tab) =>
  !queue && { Queue: (row) => html`<a href=${url`#/durable/${row[field]}/${tab}`}>${row[field]}</a>` };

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

export const DeadLetters = ({ queue }) => html`<${Listing} byOffset field="messages"
  load=${(page) => get(withQuery("dlq", { queue, ...page }))}
  columns=${{ Failed: (row) => time(row.failedAt), ...queueColumn(queue, "queue", "Dead letters"), Group: "consumerGroup", Reason: "reason", Error: "errorMessage", Payload: payload }}
  actions=${(row) => html`
    <${Action} label="Replay" run=${() => call("POST", url`dlq/${row.id}/replay`, {})}>
      <p>Every group of <b>${row.queue}</b> will receive this message again.</p>
    <//>
    <${Action} label="Delete" destructive run=${() => call("DELETE", url`messages/${row.partitionId}/${row.transactionId}`)}>
      <p>The dead letters of <b>${row.transactionId}</b> will be deleted for all groups.</p>
    <//>`}
  empty="No dead letters." />`;

export const Timers = ({ queue }) => html`<${Listing} field="rows"
  load=${(page) => get(withQuery(url`timers/${queue}`, page))}
  columns=${{ Key: "timerKey", Partition: "partition", Due: (row) => time(row.deliverAt), "Last error": "lastError" }}
  actions=${(row) =>
    html`<${Action} label="Cancel timer" destructive run=${async () => {
      const { ok } = await call("DELETE", url`timers/${queue}/${row.timerKey}`);
      if (!ok) throw new Error("The timer has already fired or been cancelled.");
    }}><p>The timer <b>${row.timerKey}</b> will not fire.</p><//>`}
  empty="No pending timers." />`;

/** A timer's queue need not exist yet, so it may have no page of its own. */
export function TimersPage() {
  const [queue, search] = useSearch("Queue name");
  return html`<${Header} title="Timers">${search}<//>
    ${queue ? html`<${Timers} key=${queue} queue=${queue} />` : html`<p class="card empty">Enter a queue name to see its pending timers.</p>`}`;
}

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
