// concurrent request/reply, fan-out, workers with retries, and monitoring
import exec from 'k6/execution';
import { Counter } from 'k6/metrics';
import { ack, expect, finished, get, getPlain, load, pop, push, role, sized } from './shared/wire.js';
import { prepareRequestReply, requestReplyRoles } from './shared/request_reply.js';
import { checkPresence, preparePresence, presenceRoles } from './shared/presence.js';

export { requestByExchange, respondByExchange } from './shared/request_reply.js';
export { pushHeartbeats, receiveHeartbeats } from './shared/presence.js';

const SIZE = sized({ workers: 2, seconds: 1 }, { workers: 8, seconds: 10 });
const JOBS = 'k6-jobs';
const GROUP = 'workers';
const BATCH = 10;
const DONE = new Counter('jobs_done');

export const options = load({
  ...requestReplyRoles('requestByExchange', 'respondByExchange'),
  ...presenceRoles(),
  workers: role('work', SIZE.workers, SIZE.seconds),
  watchers: role('watch', 1, SIZE.seconds),
});

export function setup() {
  prepareRequestReply();
  preparePresence();
}

export function teardown() {
  checkPresence();
  expect('no job is left', get(`queues/${JOBS}/depth?group=${GROUP}`).pending === 0);
}

// Repeats `step` for the duration of the run, at least once.
function repeatUntilDeadline(step) {
  const end = Date.now() + SIZE.seconds * 1000;
  do {
    step();
  } while (Date.now() < end);
  finished();
}

// Processes batches in a per-worker partition, retrying the first job of each batch once.
export function work() {
  const partition = `worker-${exec.vu.idInTest}`;
  const popOptions = { group: GROUP, partition, batch: BATCH };
  repeatUntilDeadline(() => {
    push(JOBS, Array.from({ length: BATCH }, (_, n) => ({ n })), partition);
    const messages = pop(JOBS, popOptions);
    const isExpected = (message, n) => message.payload.n === n && message.attempts === 1;
    if (!expect('batch arrives complete and in order', messages.length === BATCH && messages.every(isExpected))) {
      throw new Error(`${partition}: ${JSON.stringify(messages)}`);
    }
    ack(JOBS, GROUP, messages.slice(0, 1), 'retry');
    ack(JOBS, GROUP, messages.slice(1));
    const again = pop(JOBS, popOptions);
    expect('retried job is redelivered', again.length === 1 && again[0].id === messages[0].id && again[0].attempts === 2);
    ack(JOBS, GROUP, again);
    DONE.add(BATCH);
  });
}

// Polls the monitoring routes.
export function watch() {
  repeatUntilDeadline(() => {
    const { queues, count } = get('queues');
    expect('the list is complete', queues.length === count);
    getPlain('/health');
    getPlain('/metrics/prometheus');
  });
}
