// The listings and pages of durable and ephemeral queues.

import { html, useRef } from "./vendor/preact.js";
import { History, QueueList, activityStats, loadActivity } from "./activity.js";
import { call, get, url, usePolling, withQuery } from "./api.js";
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
  warningsOf,
} from "./components.js";
import { DeadLetters, Messages, Timers } from "./data.js";
import { DeleteQueue } from "./deletion.js";
import { Field, checkNewName, fieldError } from "./fields.js";
import { Groups } from "./groups.js";
import { JsonText } from "./json.js";
import { Configure, Declare, Purge, optionFields } from "./options.js";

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
        ...(row.totals.purged > 0 && { "Purged but stored": row.totals.purged }),
        Bytes: ifCounted(row, row.retainedBytes),
        ...(row.statsAge !== undefined && { "Age of counts (s)": row.statsAge }),
        lastError: row.lastError,
      };
    },
    push: (item, transactionId) => call("POST", "push", { items: [{ ...item, transactionId }] }),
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
      if (row?.queue !== queue) {
        throw Object.assign(new Error("The queue does not exist, or was removed while idle."), { status: 404 });
      }
      const causes = Object.entries(row.drops).filter(([, count]) => count > 0);
      const drops = causes.map(([cause, count]) => [`Dropped: ${cause}`, count]);
      return { Pending: row.depth, Bytes: row.bytes, ...Object.fromEntries(drops) };
    },
    push: ({ payload, ...target }) => call("POST", "ephemeral/push", { ...target, messages: [{ payload }] }),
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

const PUSH_FIELDS = [
  { name: "queue", label: "Queue", required: true },
  { name: "partition", label: "Partition", required: true },
  { name: "payload", label: "Payload (JSON)", rows: 5 },
];

const SPOOLED =
  "The message is spooled on the broker's disk, and is not in the queue yet. It will be added once the database is available and pushes are not paused.";

function readPayload(text) {
  try {
    JSON.parse(text);
  } catch (error) {
    throw fieldError("payload", `The payload is not valid JSON: ${error.message}`);
  }
  return new JsonText(text);
}

function Push({ section, queue }) {
  async function run(form, { requestId }) {
    if (form.queue !== queue) checkNewName(PUSH_FIELDS[0], form);
    // With the id, a second click after a lost response does not store the message twice.
    const response = await CLASSES[section].push({ ...form, payload: readPayload(form.payload) }, requestId);
    if (response[0]?.status === "buffered") return { summary: SPOOLED, warnings: warningsOf(response) };
    // A list shows a new queue only after the next snapshot.
    if (!queue) location.hash = url`#/${section}/${form.queue}`;
    return response[0]?.status === "duplicate" ? { toast: "The earlier attempt had stored the message" } : response;
  }
  const values = { queue, partition: "Default", payload: '{"test": true}' };
  return html`<${Action} label="Push message" fields=${[...PUSH_FIELDS, ...optionFields(section)]} run=${run}>
    ${PUSH_FIELDS.map((field) => html`<${Field} field=${field} value=${values[field.name]} />`)}
  <//>`;
}

export function Queues({ section }) {
  const [text, search] = useSearch("Search by name");
  return html`<${Header} title=${CLASSES[section].title}>${search}<${Declare} section=${section} /><${Push} section=${section} /><//>
    <${QueueList} key=${text} section=${section} search=${text} />`;
}

export function Queue({ section, name, tab = "History" }) {
  const { load, tabs } = CLASSES[section];
  const { data, error } = usePolling(() => load(name));
  const activity = usePolling(() => loadActivity(section, name));
  // The tabs outlast a failed request, because they hold the filters that their actions use.
  const exists = useRef(false);
  if (data || error?.status === 404) exists.current = Boolean(data);
  if (!exists.current) return html`<${Header} title=${name} /><${Pending} error=${error} />`;
  const { lastError, ...counts } = data ?? {};
  const links = Object.keys(tabs).map((label) => [label, url`#/${section}/${name}/${label}`]);
  return html`<${Header} title=${name}>
      <${Push} section=${section} queue=${name} />
      <${Configure} section=${section} queue=${name} />
      <${Purge} section=${section} queue=${name} />
      <${DeleteQueue} section=${section} queue=${name} />
    <//>
    <div class="stack">
      ${data ? html`<${Stats} values=${{ ...counts, ...activityStats(activity.data) }} />` : html`<${Pending} error=${error} />`}
      ${lastError && html`<dl class="card fields"><dt>Last error, ${ago(lastError.timestamp)}</dt><dd class="bad">${lastError.message}</dd></dl>`}
    </div>
    <${Links} label="Queue" links=${Object.fromEntries(links)} current=${tab} />
    <${Object.hasOwn(tabs, tab) ? tabs[tab] : History} queue=${name} activity=${activity} />`;
}
