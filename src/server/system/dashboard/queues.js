// The listings and pages of durable and ephemeral queues.

import { html } from "./vendor/preact.js";
import { call, get, parseJson, url, usePolling, withQuery } from "./api.js";
import { Action, Header, Links, Listing, Payload, Pending, Stats, time, useSearch } from "./components.js";
import { DeadLetters, Groups, Messages, Timers } from "./data.js";

const countColumns = (field) => ({
  Pending: (row) => row[field].pending,
  Leased: (row) => row[field].processing,
  "Dead letters": (row) => row[field].deadLetter,
  Stored: (row) => row[field].total,
});

/** Pages an array that the broker returns whole. */
const arrayListing = (queue, field, table) => html`<${Listing} byOffset ...${table}
  load=${async ({ offset = 0, limit }) => (await get(url`ephemeral/queues/${queue}/depth`))[field].slice(offset, offset + limit)} />`;

const pick = (object, keep) =>
  Object.fromEntries(Object.entries(object).filter(([name, value]) => keep(name, value)));

/** The options of an implicit queue, as `configure` accepts them. */
const undeclared = ({ policy, ttlSeconds, ...rest }) => ({
  ...Object.fromEntries(Object.keys(rest).map((name) => [name, null])),
  policy,
});

const CLASSES = {
  durable: {
    title: "Durable queues",
    listPath: "resources/queues",
    columns: { Partitions: "partitions", ...countColumns("messages") },
    async load(queue) {
      const { options, totals, retainedBytes } = await get(url`resources/queues/${queue}?limit=1`);
      return {
        options,
        stats: {
          Pending: totals.pending,
          Leased: totals.processing,
          "Dead letters": totals.deadLetter,
          Stored: totals.total,
          Bytes: retainedBytes,
        },
      };
    },
    push: (item) => call("POST", "push", { items: [item] }),
    configure: (queue, options, before) =>
      call("POST", "configure", {
        queue,
        options: pick(options, (name, value) => value !== before[name] || /expired/i.test(name)),
      }),
    remove: (queue) => call("DELETE", url`resources/queues/${queue}`),
    tabs: {
      Partitions: ({ queue }) => html`<${Listing} field="partitions"
        load=${(page) => get(withQuery(url`resources/queues/${queue}`, page))}
        columns=${{ Partition: "name", "Last push": (row) => time(row.newestMessage), ...countColumns("stats") }}
        empty="No partitions. A partition is created by its first push." />`,
      Groups,
      Messages,
      "Dead letters": DeadLetters,
      Timers,
    },
  },
  ephemeral: {
    title: "Ephemeral queues",
    listPath: "ephemeral/queues",
    columns: {
      Tier: "tier",
      Depth: "depth",
      Bytes: "bytes",
      Groups: "groups",
      Dropped: ({ drops }) => drops.bounds + drops.ttl + drops.retry,
    },
    async load(queue) {
      const [row] = (await get(url`ephemeral/queues?limit=1&prefix=${queue}`)).queues;
      if (row?.queue !== queue) throw new Error("The queue does not exist, or was removed while idle.");
      const { options, declaredOptions, depth, bytes, drops } = row;
      return {
        // Saving the effective options would copy defaults and policies into the queue.
        options: declaredOptions ?? undeclared(options),
        effective: options,
        stats: {
          Depth: depth,
          Bytes: bytes,
          "Dropped: full": drops.bounds,
          "Dropped: TTL": drops.ttl,
          "Dropped: retries": drops.retry,
        },
      };
    },
    push: ({ payload, ...target }) => call("POST", "ephemeral/push", { ...target, messages: [{ payload }] }),
    configure: (queue, options) => call("POST", "ephemeral/configure", { queue, options }),
    remove: (queue) => call("DELETE", url`ephemeral/queue/${queue}`),
    tabs: {
      Partitions: ({ queue }) =>
        arrayListing(queue, "partitions", {
          columns: { Partition: "partition", Pending: "pending", Bytes: "bytes" },
          empty: "No partitions.",
        }),
      Groups: ({ queue }) =>
        arrayListing(queue, "groups", {
          columns: { Group: "group", Pending: "pending", Skipped: "skipped" },
          actions: ({
            group,
          }) => html`<${Action} label="Delete" destructive run=${() => call("DELETE", url`ephemeral/queues/${queue}/groups/${group}`)}>
          <p>The group <b>${group}</b> will lose its pending messages.</p><//>`,
          empty: "No consumer groups. A group is created by its first pop.",
        }),
    },
  },
};

const Push = ({
  section,
  queue,
}) => html`<${Action} label="Push message" run=${(form) => CLASSES[section].push({ ...form, payload: parseJson(form.payload) })}>
  <label>Queue<input name="queue" required defaultValue=${queue} /></label>
  <label>Partition<input name="partition" required defaultValue="Default" /></label>
  <label>Payload (JSON)<textarea name="payload" rows="5">${'{"test": true}'}</textarea></label>
<//>`;

export function Queues({ section }) {
  const { title, listPath, columns } = CLASSES[section];
  const [prefix, search] = useSearch("Name starts with");
  const link = (name) => html`<a href=${url`#/${section}/${name}`}>${name}</a>`;
  return html`<${Header} title=${title}>${search}<${Push} section=${section} /><//>
    <${Listing} key=${prefix} field="queues"
      load=${(page) => get(withQuery(listPath, { prefix, ...page }))}
      columns=${{ Queue: (row) => link(row.name ?? row.queue), ...columns }}
      empty=${prefix ? "No matching queues." : "No queues yet. Push a message to create one."} />`;
}

export function Queue({ section, name, tab = "Partitions" }) {
  const { load, configure, remove, tabs } = CLASSES[section];
  const { data, error } = usePolling(() => load(name));
  if (!data) return html`<${Header} title=${name} /><${Pending} error=${error} />`;
  // `ttlMs` has the same value, and a request may name only one of the two.
  const options = pick(data.options, (option) => option !== "ttlSeconds");
  const links = Object.keys(tabs).map((label) => [label, url`#/${section}/${name}/${label}`]);
  return html`<${Header} title=${name}>
      <${Push} section=${section} queue=${name} />
      <${Action} label="Configure" run=${(form) => configure(name, parseJson(form.options), options)}>
        <label>Options (JSON)<textarea name="options" rows="18">${JSON.stringify(options, null, 2)}</textarea></label>
        ${data.effective && html`<div class="muted">Null selects the default. In effect, with policies: <${Payload} value=${data.effective} /></div>`}
        <p class="muted">A shorter TTL also applies to stored messages.</p>
      <//>
      <${Action} label="Delete queue" destructive run=${() => remove(name).then(() => (location.hash = `#/${section}`))}>
        <p>The queue <b>${name}</b> will be deleted with all its messages and groups.</p>
      <//>
    <//>
    <${Stats} values=${data.stats} />
    <${Links} label="Queue" links=${Object.fromEntries(links)} current=${tab} />
    <${Object.hasOwn(tabs, tab) ? tabs[tab] : tabs.Partitions} queue=${name} />`;
}
