// concurrent request/reply, fan-out, workers with retries, and monitoring
import exec from "k6/execution";
import { Counter } from "k6/metrics";
import {
  CONNECTIONS,
  SECONDS,
  ack,
  endRun,
  expect,
  finished,
  get,
  getPlain,
  joinRun,
  load,
  pop,
  prepareRun,
  push,
  queueName,
  role,
} from "./shared/wire.js";
import { prepareRequestReply, requestReplyRoles } from "./shared/request_reply.js";
import { checkPresence, preparePresence, presenceRoles } from "./shared/presence.js";

export { rejectFlags as default } from "./shared/wire.js";
export { requestByPushAndPop, respondByPushAndPop } from "./shared/request_reply.js";
export { pushHeartbeats, receiveHeartbeats } from "./shared/presence.js";

// The batches of all workers must fit in one queue, which holds 10,000 messages by default.
const WORKERS = Math.min(Math.ceil(CONNECTIONS / 2), 256);
const JOBS = "jobs";
const GROUP = "workers";
const BATCH = 10;
const DONE = new Counter("jobs_done");

export const options = load({
  ...requestReplyRoles("requestByPushAndPop", "respondByPushAndPop"),
  ...presenceRoles(),
  workers: role("work", WORKERS),
  watchers: role("watch", 1),
});

export function setup() {
  const run = prepareRun();
  prepareRequestReply();
  preparePresence();
  return run;
}

export function teardown(run) {
  endRun(run, () => {
    checkPresence();
    expect("no job is left", get(`queues/${queueName(JOBS)}/depth?group=${GROUP}`).pending === 0);
  });
}

// Repeats `step` for the duration of the run, at least once.
function repeatUntilDeadline(step) {
  const end = Date.now() + SECONDS * 1000;
  do {
    step();
  } while (Date.now() < end);
  finished();
}

// Processes batches in a per-worker partition, retrying the first job of each batch once.
export function work(run) {
  joinRun(run);
  const queue = queueName(JOBS);
  const partition = `worker-${exec.vu.idInTest}`;
  const popOptions = { group: GROUP, partition, batch: BATCH };
  repeatUntilDeadline(() => {
    push(
      queue,
      Array.from({ length: BATCH }, (_, n) => ({ n })),
      partition,
    );
    const messages = pop(queue, popOptions);
    const isExpected = (message, n) => message.payload.n === n && message.attempts === 1;
    if (!expect("batch arrives complete and in order", messages.length === BATCH && messages.every(isExpected))) {
      throw new Error(`${partition}: ${JSON.stringify(messages)}`);
    }
    ack(queue, GROUP, messages.slice(0, 1), "retry");
    ack(queue, GROUP, messages.slice(1));
    const again = pop(queue, popOptions);
    expect(
      "retried job is redelivered",
      again.length === 1 && again[0].id === messages[0].id && again[0].attempts === 2,
    );
    ack(queue, GROUP, again);
    DONE.add(BATCH);
  });
}

// Polls the monitoring routes.
export function watch(run) {
  joinRun(run);
  repeatUntilDeadline(() => {
    const { queues, count } = get("queues");
    expect("the list is complete", queues.length === count);
    getPlain("/health");
    getPlain("/metrics/prometheus");
  });
}
