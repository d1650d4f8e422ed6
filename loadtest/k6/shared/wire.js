// Shared k6 options, and request helpers that validate each response.
import http from 'k6/http';
import { check } from 'k6';
import { Counter } from 'k6/metrics';

const BASE = `${__ENV.BROKER}/api/v1/ephemeral`;
const JSON_BODY = { headers: { 'Content-Type': 'application/json' } };
const FINISHED = new Counter('roles_finished');

// Long-poll timeout for an expected message. It only expires if something has failed.
export const POLL_TIMEOUT_MS = 20000;

// Selects the parameters for a --tiny or a full run.
export function sized(tiny, full) {
  return __ENV.SIZE === 'tiny' ? tiny : full;
}

// A k6 scenario in which each virtual user calls `exec` once. The function runs its own loop, so
// that it can finish its work cleanly.
export function role(exec, users, seconds) {
  return { executor: 'per-vu-iterations', exec, vus: users, iterations: 1, maxDuration: `${seconds + 60}s` };
}

// Builds the k6 options. Finished users are counted because an exception alone does not fail k6.
// The first failed check aborts the run, since other users would wait for lost messages.
export function load(scenarios) {
  const users = Object.values(scenarios).reduce((sum, scenario) => sum + scenario.vus, 0);
  return {
    scenarios,
    thresholds: {
      checks: [{ threshold: 'rate==1', abortOnFail: true }],
      http_req_failed: ['rate==0'],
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
  return response.json();
}

export function get(path) {
  return body(path.split('?')[0], http.get(`${BASE}/${path}`, { tags: { name: path.split('?')[0] } }), 200);
}

// Checks only the status of a route outside the ephemeral API.
export function getPlain(path) {
  expect(`${path} returns 200`, http.get(`${__ENV.BROKER}${path}`).status === 200);
}

function post(verb, content, status) {
  return body(verb, http.post(`${BASE}/${verb}`, JSON.stringify(content), JSON_BODY), status);
}

export function configure(queue, options) {
  const response = post('configure', { queue, options }, 201);
  expect('the queue is declared', response.declared);
}

// Builds the body of a push request or exchange sub-request.
export function pushBody(queue, payloads, partition = null) {
  return { queue, partition, messages: payloads.map((payload) => ({ payload })) };
}

export function push(queue, payloads, partition = null) {
  const response = post('push', pushBody(queue, payloads, partition), 201);
  expect('all messages are stored', response.pushed === payloads.length);
}

// Returns the payload of the reply. Waits for a responder, because one may still be starting.
export function callService(queue, payload) {
  return post('request', { queue, payload, timeoutMs: POLL_TIMEOUT_MS, waitForResponder: true }, 200).payload;
}

// Returns the popped messages. `parameters` become the query string.
export function pop(queue, parameters) {
  const query = Object.entries(parameters).map(([name, value]) => `&${name}=${value}`);
  return get(`pop?queue=${queue}${query.join('')}`).messages;
}

// Builds the body of an ack request or exchange sub-request.
export function ackBody(queue, group, messages, status = 'completed') {
  return { queue, group, acks: messages.map((message) => ({ id: message.id, status })) };
}

export function ack(queue, group, messages, status = 'completed') {
  const response = post('ack', ackBody(queue, group, messages, status), 200);
  expectOutcomes(response, messages, status === 'completed' ? 'acked' : 'redelivered');
}

function expectOutcomes(response, messages, outcome) {
  const isExpected = (result, at) => result.id === messages[at].id && result.outcome === outcome;
  const { results } = response;
  expect('every ack takes effect', results.length === messages.length && results.every(isExpected));
}

// Sends an exchange, checks every sub-request and returns the popped messages, if any.
export function exchange(request) {
  const response = post('exchange', request, 200);
  const { acks = [], pushes = [] } = request;
  const areStored = response.pushes.every(
    (result, at) => result.status === 201 && result.pushed === pushes[at].messages.length,
  );
  expect('all pushes of an exchange are stored', areStored && response.pushes.length === pushes.length);
  expect('all acks of an exchange have results', response.acks.length === acks.length);
  response.acks.forEach((result, at) => expectOutcomes(result, acks[at].acks, 'acked'));
  if (!request.pop) {
    return [];
  }
  expect('the pop of an exchange succeeds', response.pop.status === 200);
  return response.pop.messages;
}
