// Shared k6 options, and request helpers that validate each response.
import exec from "k6/execution";
import http from "k6/http";
import { check, sleep } from "k6";
import { Counter } from "k6/metrics";

const BROKER_URL = (__ENV.QUEEN_URL || "http://127.0.0.1:6632").replace(/\/+$/, "");
if (!/^https?:\/\//.test(BROKER_URL)) {
  throw new Error("QUEEN_URL must be a URL such as http://10.0.0.1:6632");
}
export const BASE = `${BROKER_URL}/api/v1/ephemeral`;
export const HEADERS = {
  ...(__ENV.QUEEN_TOKEN && { Authorization: `Bearer ${__ENV.QUEEN_TOKEN}` }),
  ...(__ENV.QUEEN_TENANT && { "x-queen-tenant": __ENV.QUEEN_TENANT }),
};
const JSON_BODY = { headers: { ...HEADERS, "Content-Type": "application/json" } };
// A hash assigns partitions to shards, so it takes many per shard to spread the load.
const PARTITIONS_PER_SHARD = 32;
const FINISHED = new Counter("roles_finished");

// Brings a payload to about 256 bytes. The broker validates payloads, and one long string would understate that work.
export const RECORDS = [1000, 1001, 1002].map((id) => ({
  id,
  name: "Desk lamp",
  price: 24.5,
  tags: ["office"],
  inStock: true,
}));

function positiveInteger(name, fallback) {
  const text = __ENV[name];
  if (text && !/^[1-9]\d*$/.test(text)) {
    throw new Error(`${name} must be a positive integer`);
  }
  return text ? Number(text) : fallback;
}

export const CONNECTIONS = positiveInteger("LOAD_CONNECTIONS", 16);
export const SECONDS = positiveInteger("LOAD_DURATION_S", 10);

// Long-poll timeout for an expected message. It only expires if something has failed. Thousands of
// virtual users can saturate k6, which then takes seconds for each request.
export const POLL_TIMEOUT_MS = CONNECTIONS > 1000 ? 60000 : 20000;

// The result of `prepareRun`. Each virtual user has its own copy of this module.
let run;

// Reading `exec.instance` builds an object, which takes about 20 µs, and fails while a module loads.
let instance;

// Returns the milliseconds since the start of the test, with a fraction, unlike `Date.now()`.
// All virtual users share this clock.
export function elapsedMs() {
  instance ??= exec.instance;
  return instance.currentTestRunDuration;
}

// Checks the broker and the token. `setup` must call this first, and return the result.
export function prepareRun() {
  const metrics = http.get(`${BROKER_URL}/metrics/prometheus`);
  const shards = (metrics.body || "").split("\nqueen_core_requests_total{").length - 1;
  if (shards === 0) {
    exec.test.abort(`no queen broker at ${BROKER_URL} (${metrics.error || metrics.status}); set QUEEN_URL`);
  }
  run = {
    // A random prefix keeps a run apart from other runs and from the broker's own queues.
    prefix: `k6-${Math.random().toString(16).slice(2, 10)}-`,
    partitions: positiveInteger("LOAD_QUEUES", shards * PARTITIONS_PER_SHARD),
  };
  // Deleting a queue that does not exist checks the token and changes nothing.
  const probe = deleteQueue(queueName("probe"));
  if (probe.status !== 200) {
    exec.test.abort(`the broker returned ${probe.status} ${probe.body}; check QUEEN_TOKEN`);
  }
  return run;
}

// Every virtual user must call this first, with the result of `setup`.
export function joinRun(prepared) {
  run = prepared;
}

export function queueName(name) {
  return run.prefix + name;
}

export function partitionCount() {
  return run.partitions;
}

// Returns the partition for a virtual user's message number `n`. Users start at different ones.
export function partitionFor(n) {
  return `p${(exec.vu.idInTest * PARTITIONS_PER_SHARD + n) % run.partitions}`;
}

function deleteQueue(queue) {
  return http.del(`${BASE}/queue/${queue}`, null, { headers: HEADERS, tags: { name: "delete" } });
}

function deleteQueues() {
  for (const { queue } of get("queues").queues.filter(({ queue }) => queue.startsWith(run.prefix))) {
    expect("the queue is deleted", deleteQueue(queue).status === 200);
  }
}

// Calls `finalChecks`, then deletes the queues of the run even if it has failed.
export function endRun(prepared, finalChecks = () => {}) {
  joinRun(prepared);
  try {
    finalChecks();
  } finally {
    deleteQueues();
    // After an interrupt, the broker may have run an aborted request late, which creates its queue again.
    sleep(0.2);
    deleteQueues();
  }
}

// The default function. k6 calls it only if its flags have replaced the script's scenarios.
export function rejectFlags() {
  exec.test.abort("set LOAD_CONNECTIONS and LOAD_DURATION_S instead of --vus, --duration or --iterations");
}

// A k6 scenario in which each virtual user calls the function `name` once. It runs its own
// loop, so that it can finish its work cleanly.
export function role(name, users) {
  const maxDuration = `${SECONDS * 1000 + 3 * POLL_TIMEOUT_MS}ms`;
  return { executor: "per-vu-iterations", exec: name, vus: users, iterations: 1, maxDuration };
}

// Builds the k6 options. Finished users are counted because an exception alone does not fail k6.
// The first failed check aborts the run, since other users would wait for lost messages.
export function load(scenarios) {
  const users = Object.values(scenarios).reduce((sum, scenario) => sum + scenario.vus, 0);
  return {
    scenarios,
    summaryTrendStats: ["med", "p(95)", "p(99)", "max"],
    thresholds: {
      checks: [{ threshold: "rate==1", abortOnFail: true }],
      http_req_failed: ["rate==0"],
      roles_finished: [`count==${users}`],
    },
  };
}

// Every virtual user must call this when it completes.
export function finished() {
  FINISHED.add(1);
}

// Records a named check and returns its result.
export function expect(label, condition) {
  check(condition, { [label]: (value) => value === true });
  return condition;
}

// Returns the JSON body, or throws if the status is unexpected.
function body(label, response, status) {
  if (!expect(`${label} returns ${status}`, response.status === status)) {
    throw new Error(`${label}: ${response.status} ${response.error} ${response.body}`);
  }
  // Unlike `response.json()`, this keeps the order of keys.
  return JSON.parse(response.body);
}

// The metrics are tagged without the queue, which differs in every run.
export function get(path) {
  const name = path.split("?")[0].replace(run.prefix, "");
  return body(name, http.get(`${BASE}/${path}`, { headers: HEADERS, tags: { name } }), 200);
}

// Checks only the status of a route outside the ephemeral API.
export function getPlain(path) {
  expect(`${path} returns 200`, http.get(`${BROKER_URL}${path}`).status === 200);
}

function post(verb, content, status, query = "") {
  const options = query ? { ...JSON_BODY, tags: { name: verb } } : JSON_BODY;
  return body(verb, http.post(`${BASE}/${verb}${query}`, JSON.stringify(content), options), status);
}

export function configure(queue, options) {
  const response = post("configure", { queue, options }, 201);
  expect("the queue is declared", response.declared);
}

export function push(queue, payloads, partition = null) {
  const response = post("push", { queue, partition, messages: payloads.map((payload) => ({ payload })) }, 201);
  expect("all messages are stored", response.pushed === payloads.length);
}

// Returns the payload of the reply.
export function callService(queue, payload) {
  return post("request", { queue, payload, timeoutMs: POLL_TIMEOUT_MS }, 200).payload;
}

function popQuery(queue, parameters) {
  const query = Object.entries(parameters).map(([name, value]) => `&${name}=${value}`);
  return `?queue=${queue}${query.join("")}`;
}

// Returns the popped messages. `parameters` become the query string.
export function pop(queue, parameters) {
  return get(`pop${popQuery(queue, parameters)}`).messages;
}

// Pushes one message, and in the same request pops from `source` like `pop`.
export function pushNext(queue, payload, partition, source, parameters) {
  const response = post("push/next", { queue, partition, messages: [{ payload }] }, 200, popQuery(source, parameters));
  expect("the message is stored and the pop runs", response.pushed === 1 && !response.popError);
  return response.messages;
}

export function ack(queue, group, messages, status = "completed") {
  const { results } = post("ack", { queue, group, acks: messages.map(({ id }) => ({ id, status })) }, 200);
  const outcome = status === "completed" ? "acked" : "redelivered";
  const isExpected = (result, at) => result.id === messages[at].id && result.outcome === outcome;
  expect("every ack takes effect", results.length === messages.length && results.every(isExpected));
}
