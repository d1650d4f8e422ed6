// The subscribers, deliveries and losses of topics, for the whole cluster.

import { html } from "./vendor/preact.js";
import { ActivityList, Unreachable, number, totalAndRate } from "./activity.js";
import { get, url, usePolling, withQuery } from "./api.js";
import { ProblemsOf } from "./attention.js";
import { Charts, rateChart } from "./chart.js";
import { Header, Pending, Stats, useSearch, visible } from "./components.js";

const TABLE = {
  heading: "Topic",
  name: (row) => html`<a href=${url`#/topics/${row.queue}`} title=${row.queue}>${visible(row.queue)}</a>`,
  columns: [
    { heading: "Published/s", sort: "rate", cell: (row) => number(row.publishedPerSecond) },
    { heading: "Lost/s", sort: "lost", cell: (row) => number(row.lostPerSecond, "bad") },
    { heading: "Delivered/s", sort: "rate", cell: (row) => number(row.deliveredPerSecond) },
    { heading: "Gaps/s", cell: (row) => number(row.gapsPerSecond, "warning") },
    { heading: "Subscribers", sort: "subscribers", cell: (row) => number(row.subscribers) },
    { heading: "Total lost", cell: (row) => number(row.lost, "bad") },
  ],
};

const CHARTS = {
  "Messages/s": rateChart(["published", "delivered", "lost"]),
  Subscribers: { series: { subscribers: (point) => point.subscribers } },
};

const loadTopics = (query) => get(withQuery("activity/topics", query));

export function Topics() {
  const [text, search] = useSearch("Search by name");
  return html`<${Header} title="Topics">${search}<//>
    <${ActivityList} key=${text} id="topics" search=${text} load=${loadTopics} field="queues" table=${TABLE}
      empty="No topics yet. A topic appears with its first subscriber on a session." />`;
}

export function Topic({ name }) {
  const { data, error } = usePolling(() => loadTopics({ queue: name }));
  const topic = data?.queues[0];
  if (!topic) {
    const missing = data?.sampledAt && new Error("The topic has no subscribers.");
    return html`<${Header} title=${name} /><${Pending} error=${error ?? missing} />`;
  }
  const stats = {
    Subscribers: topic.subscribers,
    Published: totalAndRate(topic, "published"),
    Delivered: totalAndRate(topic, "delivered"),
    Gaps: totalAndRate(topic, "gaps", "warning"),
    Lost: totalAndRate(topic, "lost", "bad"),
  };
  return html`<${Header} title=${name}>
      <a class="button" href=${url`#/connections/${name}`}>Connections</a>
      <a class="button" href=${url`#/ephemeral/${name}`}>Queue and limits</a>
    <//>
    <${Unreachable} brokers=${data.unreachable} />
    <${ProblemsOf} name=${name} />
    <${Stats} values=${stats} />
    <p class="muted">A message counts as delivered or lost once for each subscriber.</p>
    ${topic.history.length < 2 ? html`<p class="card empty">No recent history.</p>` : html`<${Charts} charts=${CHARTS} points=${topic.history} />`}`;
}
