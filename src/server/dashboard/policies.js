// Policies, which set options on the queues whose names match a pattern.

import { html } from "./vendor/preact.js";
import { call, get, url, usePolling } from "./api.js";
import { Action, Header, Pending, Table, visible } from "./components.js";
import {
  COUNT,
  Field,
  MILLISECONDS,
  SECONDS,
  TTL_FIELD,
  TTL_MS_MAX,
  checkNewName,
  fieldError,
  formatAmount,
  formatValue,
  readField,
} from "./fields.js";
import { fallbackLosses, policyLosses } from "./losses.js";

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
  { name: "priority", label: "Priority", units: COUNT, min: -(2 ** 31), max: 2 ** 31 - 1, empty: "0" },
  { name: "message-ttl", ...TTL_FIELD },
  { name: "expires", label: "Delete a queue if unused for", min: 1, ...DURATION },
  { name: "groupExpiresMs", label: "Delete an ephemeral group if unused for", min: 1, ...DURATION },
  ...DURABLE_DEFAULTS,
];

function readPolicy(name, form) {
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
  return { name, pattern, class: queueClass, priority: priority ?? 0, definition };
}

const loadPolicies = async () => (await get("policies")).policies;

/** Replaces `expected`, or without it creates the policy. The broker refuses if another one is stored. */
async function save(policy, expected, askFirst) {
  const scope = `The policy covers ${CLASSES[policy.class].toLowerCase()} whose names match ${policy.pattern}`;
  await askFirst(scope, policyLosses(expected, policy, await loadPolicies()));
  return call("PUT", url`policies/${policy.name}`, { ...policy, expected, mustNotExist: !expected });
}

async function create(form, { askFirst }) {
  checkNewName(NAME, form);
  const exists = fieldError("name", `The policy ${form.name} already exists. Edit it, or choose another name.`);
  return save(readPolicy(form.name, form), undefined, askFirst).catch((error) =>
    Promise.reject(error.code === "policy_conflict" ? exists : error),
  );
}

const EDIT_ERRORS = {
  policy_not_found: "The policy has been deleted, so nothing was saved. To have it again, create it.",
  policy_conflict: "Someone else has changed the policy, so nothing was saved. Close this dialog and edit it again.",
};

/** The row may be a few seconds old, so the form starts from the stored policy. */
async function editForm(name) {
  const explain = (error) => Promise.reject(error.code in EDIT_ERRORS ? new Error(EDIT_ERRORS[error.code]) : error);
  const policy = await get(url`policies/${name}`);
  return {
    run: (form, { askFirst }) => save(readPolicy(name, form), policy, askFirst).catch(explain),
    children: html`<p>The policy <b>${visible(name)}</b></p><${Fields} values=${{ ...policy, ...policy.definition }} />`,
  };
}

async function deleteForm(name) {
  const policies = await loadPolicies();
  const policy = policies.find((one) => one.name === name);
  if (!policy) throw new Error("The policy has already been deleted.");
  return {
    run: () => call("DELETE", url`policies/${name}`),
    children: html`<p>The queues that match <b>${visible(name)}</b> will follow the next matching policy, or their own options.</p>
      ${fallbackLosses(policy, policies).map((loss) => html`<p class="notice">${loss}</p>`)}`,
  };
}

const Fields = ({ values }) => html`
  ${FIELDS.map((field) => html`<${Field} field=${field} value=${values[field.name]} />`)}
  <p class="warning">The options apply at once to existing queues and their stored messages.</p>`;

const actions = ({ name }) => html`
  <${Action} label="Edit" confirm="Save" fields=${FIELDS} prepare=${() => editForm(name)} />
  <${Action} label="Delete" destructive prepare=${() => deleteForm(name)} />`;

const limit =
  (key, field = DURATION) =>
  ({ definition }) =>
    definition[key] == null ? null : formatValue(definition[key], field);

const durableDefaults = ({ definition }) =>
  DURABLE_DEFAULTS.filter(({ name }) => name in definition)
    .map(({ name, label, units }) => `${label}: ${formatAmount(definition[name], units)}`)
    .join(", ") || null;

const COLUMNS = {
  Policy: "name",
  Pattern: (policy) => html`<code class="long">${policy.pattern}</code>`,
  "Applies to": (policy) => CLASSES[policy.class],
  Priority: "priority",
  "Message TTL": limit("message-ttl", TTL_FIELD),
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
