// The actions that declare, configure and purge a queue. The form omits options that have no effect.

import { html } from "./vendor/preact.js";
import { call, get, url } from "./api.js";
import { Action, counted, warningsOf } from "./components.js";
import {
  BYTES,
  COUNT,
  Field,
  MILLISECONDS,
  SECONDS,
  TTL_FIELD,
  TTL_MS_MAX,
  checkNewName,
  fieldError,
  formatValue,
  readField,
} from "./fields.js";
import { losses } from "./losses.js";

const SECONDS_MAX = TTL_MS_MAX / 1000;
const WHEN_FULL = { reject: "Reject pushes", dropOldest: "Drop the oldest messages" };

const seconds = (name, label, rest) => ({ name, label, units: SECONDS, max: SECONDS_MAX, ...rest });
const milliseconds = (name, label, rest) => ({ name, label, units: MILLISECONDS, max: TTL_MS_MAX, ...rest });
const count = (name, label, rest) => ({ name, label, units: COUNT, ...rest });

const TTL = { name: "ttlMs", ...TTL_FIELD };
const QUEUE_EXPIRY = milliseconds("queueExpiresMs", "Delete the queue if unused for", { empty: "Not set", min: 1 });

/** `write` returns the options that set a value, if they are not just `{[name]: value}`. */
const DURABLE_FIELDS = {
  Limits: [
    count("maxSize", "Maximum length", { empty: "Unlimited", hint: "Messages that some group has not consumed." }),
    { name: "overflow", label: "At the maximum length", choices: WHEN_FULL },
  ],
  Delivery: [
    seconds("leaseTime", "Lease", { empty: "Default", min: 1 }),
    count("retryLimit", "Retries after a failure", {
      empty: "Default: 3 or 20",
      max: 1_000_000,
      hint: "If unset, queen-rpc workers retry 20 times, and other consumers 3 times.",
    }),
    milliseconds("retryDelay", "Pause after a failure", {
      empty: "Growing",
      max: MILLISECONDS.days,
      hint: "An unset pause grows with each retry. Enter 0 for none.",
    }),
    count("maxDeliveries", "Maximum deliveries", {
      empty: "Unlimited",
      max: 1_000_000,
      hint: "Includes expired leases.",
    }),
    {
      name: "deadLetterQueue",
      label: "After the last retry",
      choices: { true: "Keep a dead letter", false: "Skip the message" },
      write: (value) => ({ deadLetterQueue: value === "true", dlqAfterMaxRetries: value === "true" }),
    },
    seconds("delayedProcessing", "Delivery delay", { empty: "None" }),
  ],
  Expiry: [
    { ...TTL, write: (ttlMs) => ({ ttlMs, maxWaitTimeSeconds: null }) },
    seconds("retentionSeconds", "Keep consumed messages for", {
      empty: "Forever",
      hint: "0 keeps them forever, even under a policy.",
      write: (value) => ({
        retentionEnabled: value === null ? null : value > 0,
        retentionSeconds: value || null,
        completedRetentionSeconds: null,
      }),
    }),
    {
      name: "onExpired",
      label: "When a message expires",
      choices: { dlq: "Keep a dead letter", drop: "Drop it", forward: "Forward it" },
      write: (_, values) => expiryAction(values),
    },
    { name: "expiredQueue", label: "Forward to queue", write: (_, values) => expiryAction(values) },
    QUEUE_EXPIRY,
  ],
  Batching: [
    seconds("windowBuffer", "Collect messages for", { empty: "Off" }),
    milliseconds("minPopWaitTime", "Wait for a full batch for", { empty: "Off", max: 60_000 }),
  ],
  Other: [
    seconds("dedupWindowSeconds", "Deduplication window", { empty: "Default: 1 h", hint: "0 turns it off." }),
    {
      name: "encryptionEnabled",
      label: "Encrypt new payloads",
      choices: { false: "No", true: "Yes" },
      write: (value) => ({ encryptionEnabled: value === "true" }),
    },
    { name: "namespace", label: "Namespace" },
    { name: "task", label: "Task" },
  ],
};

const EPHEMERAL_FIELDS = {
  Limits: [
    count("maxLength", "Maximum length", {
      empty: "The broker's limit",
      min: 1,
      hint: "Messages, up to the broker's limit.",
    }),
    {
      name: "maxBytes",
      label: "Maximum size",
      units: BYTES,
      empty: "The broker's limit",
      min: 1,
      hint: "Payloads, up to the broker's limit.",
    },
    { name: "policy", label: "When full", choices: WHEN_FULL },
  ],
  Delivery: [
    seconds("leaseSeconds", "Lease", { empty: "Default", min: 1, max: SECONDS.days }),
    count("retryLimit", "Maximum deliveries", { empty: "Default", max: 1000 }),
  ],
  Expiry: [
    TTL,
    QUEUE_EXPIRY,
    milliseconds("groupExpiresMs", "Delete a group if unused for", { empty: "Default", min: 1 }),
  ],
  Batching: [
    milliseconds("windowMs", "Collect messages for", { apiName: "windowBuffer.ms", empty: "Off", max: 60_000 }),
    count("windowCount", "Or until this many are ready", { apiName: "windowBuffer.count", empty: "Off", max: 10_000 }),
  ],
};

/** The broker accepts these two options only together. */
const expiryAction = ({ onExpired, expiredQueue }) => ({ onExpired, ...(onExpired === "forward" && { expiredQueue }) });

async function loadDurable(queue) {
  const detail = await get(url`resources/queues/${queue}?limit=1`);
  const { options, unsetOptions, ownOptions, policyOptions, namespace, task } = detail;
  const retentions = [options.retentionSeconds, options.completedRetentionSeconds].filter(Boolean);
  const zeroIsOff = ["maxSize", "maxDeliveries", "delayedProcessing", "windowBuffer", "minPopWaitTime"];
  const effective = {
    ...options,
    ...Object.fromEntries(zeroIsOff.map((name) => [name, options[name] || null])),
    ...Object.fromEntries(unsetOptions.map((name) => [name, null])),
    retentionSeconds: options.retentionEnabled && retentions.length ? Math.min(...retentions) : null,
    deadLetterQueue: String(options.deadLetterQueue || options.dlqAfterMaxRetries),
    encryptionEnabled: String(options.encryptionEnabled),
    expiredQueue: options.expiredQueue ?? "",
    namespace: namespace ?? "",
    task: task ?? "",
  };
  const inherited = Object.keys(policyOptions).filter(
    (name) =>
      policyOptions[name] !== null && policyOptions[name] === options[name] && ownOptions[name] !== options[name],
  );
  const pending = detail.partial ? null : detail.totals.pending;
  return { values: { ...effective, ...ownOptions }, effective, inherited, policyOptions, pending };
}

/** Clearing the queue's own retention selects that of its policy. */
const durableLimits = (options, { policyOptions }) => ({
  ...options,
  retentionSeconds:
    options.retentionEnabled === false ? null : (options.retentionSeconds ?? policyOptions.retentionSeconds) || null,
  evictionLength: (options.overflow === "dropOldest" && options.maxSize) || null,
});

/** A size that is cleared keeps its value here, because the broker's limit is no lower. */
const ephemeralLimits = (options, { effective }) => ({
  ...options,
  ...(options.policy === "dropOldest" && {
    evictionLength: options.maxLength ?? effective.maxLength,
    evictionBytes: options.maxBytes ?? effective.maxBytes,
  }),
});

async function saveDurable(queue, options, { mustExist }) {
  const response = await call("POST", "configure", { queue, options, mustExist });
  return { response, effective: response.options };
}

const flattenWindow = ({ windowBuffer, ...options }) => ({
  ...options,
  windowMs: windowBuffer?.ms || null,
  windowCount: windowBuffer?.count || null,
});

async function loadEphemeral(queue) {
  const [row] = (await get(url`ephemeral/queues?limit=1&prefix=${queue}`)).queues;
  if (row?.queue !== queue) {
    throw Object.assign(new Error("The queue does not exist, or was removed while idle."), { status: 404 });
  }
  return {
    // Saving the effective options would copy defaults and policies into the queue.
    values: flattenWindow(row.declaredOptions ?? { policy: row.options.policy }),
    effective: flattenWindow(row.options),
    isImplicit: !row.declaredOptions,
    pending: row.depth,
  };
}

/** The route replaces all options, so the changes are applied to the latest declaration. */
async function saveEphemeral(queue, changes, { mustExist }) {
  const { values } = mustExist ? await loadEphemeral(queue) : {};
  const { windowMs, windowCount, ...options } = { ...values, ...changes };
  const windowBuffer = { ms: windowMs, count: windowCount };
  const response = await call("POST", "ephemeral/configure", {
    queue,
    options: { ...options, windowBuffer },
    mustExist,
  });
  return { response, effective: response.effective };
}

const CLASSES = {
  durable: {
    groups: DURABLE_FIELDS,
    load: loadDurable,
    limits: durableLimits,
    save: saveDurable,
    purge: async (queue) => (await call("POST", url`resources/queues/${queue}/purge`)).purged,
  },
  ephemeral: {
    groups: EPHEMERAL_FIELDS,
    load: loadEphemeral,
    limits: ephemeralLimits,
    save: saveEphemeral,
    purge: async (queue) => (await call("POST", "ephemeral/reset", { queue })).dropped,
  },
};

/** Names the changes that a lower value overrides. */
const overridden = (changes, effective) =>
  [TTL, QUEUE_EXPIRY]
    .filter(({ name }) => name in changes && effective[name] != null && effective[name] < (changes[name] ?? Infinity))
    .map(
      (field) => `${field.label}: a policy or the broker limits this to ${formatValue(effective[field.name], field)}.`,
    );

export const optionFields = (section) => Object.values(CLASSES[section].groups).flat();

/** Returns the options for the fields of `form` that differ from `before`. */
function readChanges(section, form, before) {
  const fields = optionFields(section);
  const values = Object.fromEntries(fields.map((field) => [field.name, readField(field, form)]));
  const changes = {};
  for (const { name, write } of fields) {
    if (values[name] === (before[name] ?? null)) continue;
    Object.assign(changes, write ? write(values[name], values) : { [name]: values[name] });
  }
  return changes;
}

async function saveChanges(section, queue, changes, condition) {
  const saved = await CLASSES[section].save(queue, changes, condition);
  return { warnings: [...warningsOf(saved.response), ...overridden(changes, saved.effective)] };
}

const fieldsets = (section, { values, effective = {}, inherited = [] }) =>
  Object.entries(CLASSES[section].groups).map(
    ([legend, members]) => html`<fieldset><legend>${legend}</legend>
      ${members.map((field) => html`<${Field} field=${field} value=${values[field.name]} effective=${effective[field.name]} isInherited=${inherited.includes(field.name)} />`)}
    </fieldset>`,
  );

async function optionsForm(section, queue) {
  const { load, limits } = CLASSES[section];
  const current = await load(queue);
  async function save(form, { askFirst }) {
    const changes = readChanges(section, form, current.values);
    // The queue may have been changed or deleted while the dialog was open.
    const latest = await load(queue);
    if (!Object.keys(changes).length && !current.isImplicit) return { toast: "Nothing was changed" };
    const backlog = latest.pending == null ? "" : `The queue has ${counted(latest.pending, "pending message")}.`;
    await askFirst(
      backlog,
      losses(limits(latest.effective, latest), limits({ ...latest.effective, ...changes }, latest)),
    );
    return saveChanges(section, queue, changes, { mustExist: true });
  }
  const deleted = new Error("The queue no longer exists, so nothing was saved. To create it again, declare it.");
  const run = (form, control) =>
    save(form, control).catch((error) => Promise.reject(error.status === 404 ? deleted : error));
  const note = current.isImplicit && "Saving declares this queue, so it is no longer removed automatically while idle.";
  const children = html`<p class="muted">The options of <b>${queue}</b>. Only the fields that you change are saved. ${note}</p>
    ${fieldsets(section, current)}`;
  return { run, children };
}

export const Configure = ({ section, queue }) =>
  html`<${Action} label="Configure" confirm="Save" wide fields=${optionFields(section)} prepare=${() => optionsForm(section, queue)} />`;

const QUEUE_NAME = { name: "queue", label: "Queue", required: true };

/** The value of a field that the user has not touched. */
const blank = ({ choices, units }) => (choices ? Object.keys(choices)[0] : units ? null : "");

export function Declare({ section }) {
  const fields = optionFields(section);
  const values = Object.fromEntries(fields.map((field) => [field.name, blank(field)]));
  async function run({ queue, ...form }) {
    checkNewName(QUEUE_NAME, { queue });
    const changes = readChanges(section, form, values);
    // The route would silently change a queue of the same name. It reports an invalid name itself.
    const isAbsent = (error) => [400, 404].includes(error.status);
    const existing = await CLASSES[section]
      .load(queue)
      .catch((error) => (isAbsent(error) ? null : Promise.reject(error)));
    if (existing) throw fieldError("queue", `The queue ${queue} already exists. Configure it, or choose another name.`);
    const result = await saveChanges(section, queue, changes, { mustExist: false });
    location.hash = url`#/${section}/${queue}`;
    return result;
  }
  return html`<${Action} label="Declare queue" wide fields=${[QUEUE_NAME, ...fields]} run=${run}>
    <${Field} field=${QUEUE_NAME} />${fieldsets(section, { values })}
  <//>`;
}

export const Purge = ({ section, queue }) => html`<${Action} label="Purge" destructive
  run=${async () => ({ toast: `Purged ${counted(await CLASSES[section].purge(queue), "message")}` })}>
  <p>All messages of <b>${queue}</b> will be discarded, for every group. The queue keeps its options.</p>
  ${section === "durable" && html`<p class="muted">Dead letters and timers are kept. Purged messages are deleted from disk once they have left the deduplication window.</p>`}
<//>`;
