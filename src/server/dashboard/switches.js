// The switches that pause parts of the broker. Their state comes from /health, which needs no role.

import { html } from "./vendor/preact.js";
import { call } from "./api.js";
import { Action, Header, Pending, Table } from "./components.js";

/** `id` is the name in /health. `body` returns the request that pauses or resumes. */
const SWITCHES = [
  {
    id: "pushes",
    label: "Durable pushes",
    effect: "Pushes are spooled to disk and timers do not fire. Replays and transactions that push are rejected.",
    path: "system/maintenance",
    body: (pause) => ({ enabled: pause }),
  },
  {
    id: "pops",
    label: "Durable pops",
    effect: "Pops are rejected. Pushes and acks continue.",
    path: "system/maintenance/pop",
    body: (pause) => ({ enabled: pause }),
  },
  {
    id: "ephemeral",
    label: "Ephemeral queues",
    effect: "Requests to ephemeral queues are rejected.",
    path: "system/ephemeral",
    body: (pause) => ({ enabled: !pause }),
  },
  {
    id: "kv",
    label: "Key-value store",
    effect: "Key-value and lock requests are rejected, also in transactions.",
    path: "system/kv-timers",
    body: (pause) => ({ kvEnabled: !pause }),
  },
  {
    id: "timer-scheduling",
    label: "Timer scheduling",
    effect: "New timers are rejected. Pending timers still fire.",
    path: "system/kv-timers",
    body: (pause) => ({ timersScheduleEnabled: !pause }),
  },
  {
    id: "timer-firing",
    label: "Timer firing",
    effect: "Due timers stay pending.",
    path: "system/kv-timers",
    body: (pause) => ({ timersFireEnabled: !pause }),
  },
];

const switchesOf = ({ data }) =>
  data && SWITCHES.map((one) => ({ ...one, paused: Boolean(data.paused?.includes(one.id)) }));

function Toggle({ label, effect, path, body, paused }) {
  async function run() {
    const { mirrored } = await call("POST", path, body(!paused));
    if (mirrored === false)
      return { warnings: ["The change is not saved in a database, so it applies only to this broker."] };
  }
  return html`<${Action} label=${paused ? "Resume" : "Pause"} destructive=${!paused} run=${run}>
    <p><b>${label}</b> will ${paused ? "resume" : "be paused"} for all tenants, on every broker.</p>
    ${!paused && html`<p>${effect}</p>`}
  <//>`;
}

const COLUMNS = {
  Switch: (row) => html`<b class="name">${row.label}</b>`,
  State: (row) => (row.paused ? html`<b class="warning">paused</b>` : html`<span class="good">running</span>`),
  "While paused": (row) => html`<span class="prose">${row.effect}</span>`,
};

export function Switches({ title, health }) {
  const data = switchesOf(health);
  return html`<${Header} title=${title} />
    ${data ? html`<${Table} rows=${data} columns=${COLUMNS} actions=${Toggle} />` : html`<${Pending} error=${health.error} />`}`;
}

export function PausedBanner({ health }) {
  const labels = switchesOf(health)
    ?.filter((one) => one.paused)
    .map((one) => one.label.toLowerCase());
  if (!labels?.length) return null;
  return html`<div class="banner" role="status"><span><b>Paused:</b> ${labels.join(", ")}</span><a href="#/switches">Resume</a></div>`;
}
