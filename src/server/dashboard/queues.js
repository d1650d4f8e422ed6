// The listings and pages of durable and ephemeral queues.

import { html } from "./vendor/preact.js";
import { History, QueueList, activityStats, loadActivity } from "./activity.js";
import { call, get, parseJson, url, usePolling, withQuery } from "./api.js";
import {
  Action,
  Header,
  Links,
  Listing,
  Pending,
  Stats,
  ago,
  groupLabel,
  ifCounted,
  time,
  useSearch,
} from "./components.js";
import { DeadLetters, Messages, Timers } from "./data.js";
import { Groups } from "./groups.js";
import { Configure, Purge } from "./options.js";

const countColumns = (field) => ({
  Pending: (row) => row[field].pending,
  Leased: (row) => row[field].processing,
  "Dead letters": (row) => row[field].deadLetter,
  Stored: (row) => row[field].total,
});

/** Pages an array that the broker returns whole. */
const arrayListing = (queue, field, table) => html`<${Listing} byOffset ...${table}
  load=${async ({ offset = 0, limit }) => (await get(url`ephemeral/queues/${queue}/depth`))[field].slice(offset, offset + limit)} />`;

const CLASSES = {
  durable: {
    title: "Durable queues",
    async load(queue) {
      const row = await get(url`resources/queues/${queue}?limit=1`);
      const counts = Object.entries(countColumns("totals")).map(([name, read]) => [name, ifCounted(row, read(row))]);
      return {
        ...Object.fromEntries(counts),
        Bytes: ifCounted(row, row.retainedBytes),
        ...(row.statsAge !== undefined && { "Age of counts (s)": row.statsAge }),
        lastError: row.lastError,
      };
    },
    push: (item) => call("POST", "push", { items: [item] }),
    remove: (queue) => call("DELETE", url`resources/queues/${queue}`),
    tabs: {
      History,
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
    async load(queue) {
      const [row] = (await get(url`ephemeral/queues?limit=1&prefix=${queue}`)).queues;
      if (row?.queue !== queue) throw new Error("The queue does not exist, or was removed while idle.");
      const causes = Object.entries(row.drops).filter(([, count]) => count > 0);
      const drops = causes.map(([cause, count]) => [`Dropped: ${cause}`, count]);
      return { Pending: row.depth, Bytes: row.bytes, ...Object.fromEntries(drops) };
    },
    push: ({ payload, ...target }) => call("POST", "ephemeral/push", { ...target, messages: [{ payload }] }),
    remove: (queue) => call("DELETE", url`ephemeral/queue/${queue}`),
    tabs: {
      History,
      Partitions: ({ queue }) =>
        arrayListing(queue, "partitions", {
          columns: { Partition: "partition", Ready: "pending", Bytes: "bytes" },
          empty: "No partitions.",
        }),
      Groups: ({ queue }) =>
        arrayListing(queue, "groups", {
          columns: { Group: (row) => groupLabel(row.group), Ready: "pending", Skipped: "skipped" },
          actions: ({
            group,
          }) => html`<${Action} label="Delete" destructive run=${() => call("DELETE", url`ephemeral/queues/${queue}/groups/${group}`)}>
          <p>The group <b>${groupLabel(group)}</b> will lose its pending messages.</p><//>`,
          empty: "No consumer groups. A group is created by its first pop.",
        }),
    },
  },
};

/** From a list, it opens the queue's page, because the list shows a new queue only after the next snapshot. */
const Push = ({ section, queue }) => html`<${Action} label="Push message" run=${async (form) => {
  const response = await CLASSES[section].push({ ...form, payload: parseJson(form.payload) });
  if (!queue) location.hash = url`#/${section}/${form.queue}`;
  return response;
}}>
  <label>Queue<input name="queue" required defaultValue=${queue} /></label>
  <label>Partition<input name="partition" required defaultValue="Default" /></label>
  <label>Payload (JSON)<textarea name="payload" rows="5">${'{"test": true}'}</textarea></label>
<//>`;

export function Queues({ section }) {
  const [text, search] = useSearch("Search by name");
  return html`<${Header} title=${CLASSES[section].title}>${search}<${Push} section=${section} /><//>
    <${QueueList} key=${text} section=${section} search=${text} />`;
}

export function Queue({ section, name, tab = "History" }) {
  const { load, remove, tabs } = CLASSES[section];
  const { data, error } = usePolling(() => load(name));
  const activity = usePolling(() => loadActivity(section, name));
  if (!data) return html`<${Header} title=${name} /><${Pending} error=${error} />`;
  const { lastError, ...counts } = data;
  const links = Object.keys(tabs).map((label) => [label, url`#/${section}/${name}/${label}`]);
  return html`<${Header} title=${name}>
      <${Push} section=${section} queue=${name} />
      <${Configure} section=${section} queue=${name} />
      <${Purge} section=${section} queue=${name} />
      <${Action} label="Delete queue" destructive run=${() => remove(name).then(() => (location.hash = `#/${section}`))}>
        <p>The queue <b>${name}</b> will be deleted with all its messages and groups.</p>
      <//>
    <//>
    <${Stats} values=${{ ...counts, ...activityStats(activity.data) }} />
    ${lastError && html`<dl class="card fields"><dt>Last error, ${ago(lastError.timestamp)}</dt><dd class="bad">${lastError.message}</dd></dl>`}
    <${Links} label="Queue" links=${Object.fromEntries(links)} current=${tab} />
    <${Object.hasOwn(tabs, tab) ? tabs[tab] : History} queue=${name} activity=${activity} />`;
}
