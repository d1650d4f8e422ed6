// Policies, which set options on the queues whose names match a pattern.

import { html } from "./vendor/preact.js";
import { call, get, url, usePolling } from "./api.js";
import { Action, Header, Pending, Table } from "./components.js";
import { COUNT, Field, MILLISECONDS, SECONDS, TTL_MS_MAX, fieldError, formatAmount, readField } from "./fields.js";

const CLASSES = { all: "All queues", ephemeral: "Ephemeral queues", durable: "Durable queues" };
const NAME = { name: "name", label: "Name", required: true };
const DURATION = { units: MILLISECONDS, max: TTL_MS_MAX, empty: "No limit" };
const IN_SECONDS = { units: SECONDS, max: TTL_MS_MAX / 1000 };
const DURABLE_DEFAULTS = [
  { name: "leaseTime", label: "Lease", min: 1, ...IN_SECONDS },
  { name: "retryLimit", label: "Retries after a failure", units: COUNT, max: 1_000_000 },
  { name: "retryDelay", label: "Pause after a failure", units: MILLISECONDS, max: MILLISECONDS.days },
  { name: "maxDeliveries", label: "Maximum deliveries", units: COUNT, max: 1_000_000 },
  { name: "dedupWindowSeconds", label: "Deduplication window", ...IN_SECONDS },
  { name: "retentionSeconds", label: "Keep consumed messages for", ...IN_SECONDS },
].map((field) => ({ ...field, empty: "Not set", hint: "Durable queues only." }));
const FIELDS = [
  {
    name: "pattern",
    label: "Pattern",
    required: true,
    empty: "^inbox[.]",
    hint: "A regular expression. Without ^ and $ it matches anywhere in a name.",
  },
  { name: "class", label: "Applies to", choices: CLASSES },
  { name: "priority", label: "Priority", units: COUNT, min: -(2 ** 31), empty: "0" },
  { name: "message-ttl", label: "Message TTL", ...DURATION },
  { name: "expires", label: "Delete a queue if unused for", min: 1, ...DURATION },
  { name: "groupExpiresMs", label: "Delete an ephemeral group if unused for", min: 1, ...DURATION },
  ...DURABLE_DEFAULTS,
];

function save(name, form) {
  const {
    pattern,
    class: queueClass,
    priority,
    ...limits
  } = Object.fromEntries(FIELDS.map((field) => [field.name, readField(field, form)]));
  const definition = Object.fromEntries(Object.entries(limits).filter(([, value]) => value !== null));
  const misplaced = queueClass === "ephemeral" && DURABLE_DEFAULTS.find(({ name }) => name in definition);
  if (misplaced) {
    const remedy = 'Clear it, or change "Applies to".';
    throw fieldError(misplaced.name, `${misplaced.label} does not apply to ephemeral queues. ${remedy}`);
  }
  return call("PUT", url`policies/${name}`, { pattern, class: queueClass, priority: priority ?? 0, definition });
}

/** The route would silently replace a policy of the same name. */
async function create(form) {
  const { policies } = await get("policies");
  if (policies.some(({ name }) => name === form.name)) {
    throw fieldError("name", `The policy ${form.name} already exists. Edit it, or choose another name.`);
  }
  return save(form.name, form);
}

const Fields = ({ values }) => html`
  ${FIELDS.map((field) => html`<${Field} field=${field} value=${values[field.name]} />`)}
  <p class="warning">The options apply at once to existing queues and their stored messages.</p>`;

const actions = (policy) => html`
  <${Action} label="Edit" confirm="Save" fields=${FIELDS} run=${(form) => save(policy.name, form)}>
    <p>The policy <b>${policy.name}</b></p>
    <${Fields} values=${{ ...policy, ...policy.definition }} />
  <//>
  <${Action} label="Delete" destructive run=${() => call("DELETE", url`policies/${policy.name}`)}>
    <p>The queues that match <b>${policy.name}</b> will follow the next matching policy, or their own options.</p>
  <//>`;

const limit =
  (key) =>
  ({ definition }) =>
    definition[key] == null ? null : formatAmount(definition[key], MILLISECONDS);

const durableDefaults = ({ definition }) =>
  DURABLE_DEFAULTS.filter(({ name }) => name in definition)
    .map(({ name, label, units }) => `${label}: ${formatAmount(definition[name], units)}`)
    .join(", ") || null;

const COLUMNS = {
  Policy: "name",
  Pattern: (policy) => html`<code>${policy.pattern}</code>`,
  "Applies to": (policy) => CLASSES[policy.class],
  Priority: "priority",
  "Message TTL": limit("message-ttl"),
  "Queue expiry": limit("expires"),
  "Group expiry": limit("groupExpiresMs"),
  "Durable defaults": durableDefaults,
};

export function Policies({ title }) {
  const { data, error } = usePolling(() => get("policies"));
  return html`<${Header} title=${title}>
      <${Action} label="Create policy" fields=${[NAME, ...FIELDS]} run=${create}><${Field} field=${NAME} /><${Fields} values=${{}} /><//>
    <//>
    <p class="muted">A policy sets options on the queues whose names match. Only the match with the highest priority applies. A queue's own TTL or expiry applies if it is lower, and its other options always do.</p>
    ${data ? html`<${Table} rows=${data.policies} columns=${COLUMNS} actions=${actions} empty="No policies." />` : html`<${Pending} error=${error} />`}`;
}
