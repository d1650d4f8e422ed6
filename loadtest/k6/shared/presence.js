// Presence fan-out: one producer sends heartbeats, and every consumer group receives all of them.
import exec from 'k6/execution';
import { sleep } from 'k6';
import { Counter, Trend } from 'k6/metrics';
import { POLL_TIMEOUT_MS, configure, expect, finished, get, pop, push, role, sized } from './wire.js';

// The queue is large enough for a whole run, so any dropped heartbeat is an error.
const SIZE = sized(
  { groups: 3, heartbeats: 100, perSecond: 100 },
  { groups: 10, heartbeats: 1000, perSecond: 100 },
);
const SECONDS = SIZE.heartbeats / SIZE.perSecond;
const QUEUE = 'k6-presence';
const ROOMS = 4;

const DELIVERY = new Trend('heartbeat_delivery', true);
const RECEIVED = new Counter('heartbeats_received');

export function presenceRoles() {
  return {
    pusher: role('pushHeartbeats', 1, SECONDS),
    subscribers: role('receiveHeartbeats', SIZE.groups, SECONDS),
  };
}

function groupName(number) {
  return `widget-${number}`;
}

// Register each group with a first pop, so that it receives all later messages.
export function preparePresence() {
  configure(QUEUE, { policy: 'dropOldest', maxLength: 10000, ttlSeconds: 600 });
  for (let number = 0; number < SIZE.groups; number += 1) {
    expect('queue starts empty', pop(QUEUE, { group: groupName(number) }).length === 0);
  }
}

// Pushes on a fixed schedule, catching up without sleeping after a delay.
export function pushHeartbeats() {
  const begin = Date.now();
  for (let n = 0; n < SIZE.heartbeats; n += 1) {
    const early = begin + (n * 1000) / SIZE.perSecond - Date.now();
    if (early > 0) {
      sleep(early / 1000);
    }
    push(QUEUE, [{ n, at: Date.now(), user: `user-${n % 100}` }], `room-${n % ROOMS}`);
  }
  finished();
}

// Checks that the heartbeats of each chat room arrive exactly once and in order.
export function receiveHeartbeats() {
  const group = groupName(exec.scenario.iterationInTest);
  const next = Array.from({ length: ROOMS }, (_, room) => room);
  let count = 0;
  while (count < SIZE.heartbeats) {
    const messages = pop(QUEUE, { group, batch: 100, wait: true, timeout: POLL_TIMEOUT_MS, autoAck: true });
    if (!expect('heartbeats arrive before the timeout', messages.length > 0)) {
      throw new Error(`${group}: ${count} of ${SIZE.heartbeats} heartbeats`);
    }
    for (const { payload, partition } of messages) {
      const room = payload.n % ROOMS;
      expect('heartbeats arrive in order', partition === `room-${room}` && payload.n === next[room]);
      next[room] = payload.n + ROOMS;
      DELIVERY.add(Date.now() - payload.at);
    }
    count += messages.length;
  }
  RECEIVED.add(count);
  finished();
}

export function checkPresence() {
  const depth = get(`queues/${QUEUE}/depth`);
  expect('all groups are registered', depth.groups.length === SIZE.groups);
  expect('no group has pending or skipped messages', depth.groups.every((group) => group.pending === 0 && group.skipped === 0));
}
