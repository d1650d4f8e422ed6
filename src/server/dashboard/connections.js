// The sessions of the whole cluster.

import { html } from "./vendor/preact.js";
import { Unreachable } from "./activity.js";
import { call, get, url, withQuery } from "./api.js";
import { Action, Header, Listing, bytes, counted, duration, useSearch } from "./components.js";

const NAMES_SHOWN = 5;

function Members({ serves, subscribes, memberCount }) {
  const line = (verb, section, names) =>
    names.length > 0 &&
    html`<div><span class="muted">${verb}</span>${names.slice(0, NAMES_SHOWN).map((name, index) => html`${index ? ", " : " "}<a class="clipped" title=${name} href=${url`#/${section}/${name}`}>${name}</a>`)}</div>`;
  const shown = Math.min(serves.length, NAMES_SHOWN) + Math.min(subscribes.length, NAMES_SHOWN);
  return html`<div class="prose">
    ${line("Serves", "services", serves)}${line("Subscribes to", "topics", subscribes)}
    ${memberCount > shown && html`<small class="muted" title=${[...serves, ...subscribes].join(", ")}>${memberCount.toLocaleString()} in all</small>`}
  </div>`;
}

const withDetail = (value, detail) =>
  html`<span class="clipped" title=${value}>${value ?? "–"}</span><small class="muted block">${detail}</small>`;

const COLUMNS = {
  Client: (row) =>
    html`<span title="Broker ${row.broker}">${row.name ? withDetail(row.name, row.address) : row.address}</span>`,
  Subject: (row) => withDetail(row.subject, row.role),
  Library: (row) => withDetail(row.library, row.version),
  "Services and topics": (row) => (row.memberCount ? html`<${Members} ...${row} />` : null),
  Age: (row) => duration(row.ageMs),
  "Open calls": "calls",
  Unsent: (row) => html`<span class=${row.unsentBytes ? "warning" : "muted"}>${bytes(row.unsentBytes)}</span>`,
};

const close = (
  row,
) => html`<${Action} label="Disconnect" destructive run=${() => call("DELETE", url`activity/connections/${row.id}`)}>
  <p>The connection of <b>${row.name ?? row.subject ?? "the client"}</b> at ${row.address} will be closed. Its running calls will fail, and its subscribers will get a gap.</p>
  <p class="muted">The libraries reconnect by themselves.</p>
<//>`;

/** `name` is the initial search. */
export function Connections({ name }) {
  const [text, search] = useSearch("Search connections", { defaultValue: name });
  async function load(page) {
    const data = await get(withQuery("activity/connections", { ...page, search: text }));
    return { ...data, nextAfter: data.next };
  }
  const summary = ({ total, unreachable }) =>
    html`<${Unreachable} brokers=${unreachable} /><span class="muted">${counted(total, "connection")}</span>`;
  return html`<${Header} title="Connections">${search}<//>
    <${Listing} key=${text} load=${load} field="connections" above=${summary} columns=${COLUMNS} numeric=${["Age", "Unsent"]} actions=${close}
      empty=${text ? "No matching connections." : "No sessions are open. HTTP clients are not listed."} />`;
}
