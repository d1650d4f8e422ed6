// Presence fan-out: one producer sends heartbeats, and every consumer group receives all of them.
import exec from "k6/execution";
import { sleep } from "k6";
import { Counter, Trend } from "k6/metrics";
import {
  CONNECTIONS,
  POLL_TIMEOUT_MS,
  SECONDS,
  configure,
  elapsedMs,
  expect,
  finished,
  get,
  joinRun,
  partitionCount,
  pop,
  push,
  queueName,
  role,
} from "./wire.js";

const GROUPS = CONNECTIONS;
// With thousands of groups, k6 could not receive 100 heartbeats/s in each before the run times out.
const DELIVERIES_PER_S_MAX = 10000;
const HEARTBEATS_PER_S = Math.min(100, Math.ceil(DELIVERIES_PER_S_MAX / GROUPS));
const HEARTBEATS = SECONDS * HEARTBEATS_PER_S;
const QUEUE = "presence";

const DELIVERY = new Trend("heartbeat_delivery", true);
const RECEIVED = new Counter("heartbeats_received");

export function presenceRoles() {
  return {
    pusher: role("pushHeartbeats", 1),
    subscribers: role("receiveHeartbeats", GROUPS),
  };
}

function groupName(number) {
  return `widget-${number}`;
}

// Register each group with a first pop, so that it receives all later messages.
export function preparePresence() {
  // The queue holds at least 100 s of heartbeats, so any dropped heartbeat is an error.
  configure(queueName(QUEUE), { policy: "dropOldest", maxLength: 10000, ttlSeconds: 600 });
  for (let number = 0; number < GROUPS; number += 1) {
    expect("queue starts empty", pop(queueName(QUEUE), { group: groupName(number) }).length === 0);
  }
}

// Pushes on a fixed schedule, catching up without sleeping after a delay.
export function pushHeartbeats(run) {
  joinRun(run);
  const rooms = partitionCount();
  const begin = Date.now();
  for (let n = 0; n < HEARTBEATS; n += 1) {
    const early = begin + (n * 1000) / HEARTBEATS_PER_S - Date.now();
    if (early > 0) {
      sleep(early / 1000);
    }
    push(queueName(QUEUE), [{ n, at: elapsedMs(), user: `user-${n % 100}` }], `room-${n % rooms}`);
  }
  finished();
}

// Checks that the heartbeats of each chat room arrive exactly once and in order.
export function receiveHeartbeats(run) {
  joinRun(run);
  const rooms = partitionCount();
  const group = groupName(exec.scenario.iterationInTest);
  const next = Array.from({ length: rooms }, (_, room) => room);
  let count = 0;
  while (count < HEARTBEATS) {
    const messages = pop(queueName(QUEUE), { group, batch: 100, wait: true, timeout: POLL_TIMEOUT_MS, autoAck: true });
    if (!expect("heartbeats arrive before the timeout", messages.length > 0)) {
      throw new Error(`${group}: ${count} of ${HEARTBEATS} heartbeats`);
    }
    for (const { payload, partition } of messages) {
      const room = payload.n % rooms;
      expect("heartbeats arrive in order", partition === `room-${room}` && payload.n === next[room]);
      next[room] = payload.n + rooms;
      DELIVERY.add(elapsedMs() - payload.at);
    }
    count += messages.length;
  }
  RECEIVED.add(count);
  finished();
}

export function checkPresence() {
  const depth = get(`queues/${queueName(QUEUE)}/depth`);
  expect("all groups are registered", depth.groups.length === GROUPS);
  expect(
    "no group has pending or skipped messages",
    depth.groups.every((group) => group.pending === 0 && group.skipped === 0),
  );
}
