// Request/reply: requesters push a request and wait for its reply; responders receive requests in
// batches and push the replies.
import exec from "k6/execution";
import { Counter, Trend } from "k6/metrics";
import { CALL, REPLY, WAIT_FLAG, runSession } from "./session.js";
import {
  CONNECTIONS,
  POLL_TIMEOUT_MS,
  SECONDS,
  ack,
  expect,
  finished,
  joinRun,
  partitionFor,
  pop,
  push,
  queueName,
  role,
} from "./wire.js";

const REQUESTERS = CONNECTIONS;
const RESPONDERS = Math.ceil(REQUESTERS / 4);
const REQUESTS = "requests";
const GROUP = "responders";
// Requesters announce completion on this queue. Each responder reads it as a separate group.
const DONE_QUEUE = "requests-done";
const BATCH = 16;
// Idle time after which a responder checks whether the requesters have finished.
const IDLE_MS = 200;
// Only reached if something has failed.
const RUN_TIMEOUT_MS = SECONDS * 1000 + 2 * POLL_TIMEOUT_MS;
const TEXT = "x".repeat(200);

const ROUND_TRIP = new Trend("round_trip", true);
const REPLIES = new Counter("replies");

export function requestReplyRoles(requester, responder) {
  return {
    requesters: role(requester, REQUESTERS),
    responders: role(responder, RESPONDERS),
  };
}

function countDone(responder) {
  return pop(queueName(DONE_QUEUE), { group: `responder-${responder}`, batch: 100, autoAck: true }).length;
}

// Register each group with a first pop, so that it receives all later messages.
export function prepareRequestReply() {
  for (let responder = 0; responder < RESPONDERS; responder += 1) {
    countDone(responder);
  }
}

// Pushes each request, and polls its own inbox for the reply.
export function requestByPushAndPop(run) {
  joinRun(run);
  const inbox = queueName(`inbox-${exec.vu.idInTest}`);
  const end = Date.now() + SECONDS * 1000;
  for (let n = 0; n === 0 || Date.now() < end; n += 1) {
    const sent = Date.now();
    push(queueName(REQUESTS), [{ replyTo: inbox, n, text: TEXT }], partitionFor(n));
    const replies = pop(inbox, { wait: true, timeout: POLL_TIMEOUT_MS, autoAck: true });
    ROUND_TRIP.add(Date.now() - sent);
    const isExpected = replies.length === 1 && replies[0].payload.square === n * n;
    if (!expect("reply matches request", isExpected)) {
      throw new Error(`${inbox}: request ${n}, replies ${JSON.stringify(replies)}`);
    }
    REPLIES.add(1);
  }
  push(queueName(DONE_QUEUE), [inbox]);
  finished();
}

// Calls have no partition, so each responder has a service of its own to spread them over the shards.
function serviceOf(responder) {
  return queueName(`service-${responder}`);
}

function serviceFor(n) {
  return serviceOf((exec.vu.idInTest + n) % RESPONDERS);
}

// Pops a batch, pushes each reply and acks the batch, until all requesters have finished.
export function respondByPushAndPop(run) {
  joinRun(run);
  const queue = queueName(REQUESTS);
  const responder = exec.scenario.iterationInTest;
  const deadline = Date.now() + RUN_TIMEOUT_MS;
  let done = 0;
  while (done < REQUESTERS) {
    const batch = pop(queue, { group: GROUP, batch: BATCH, wait: true, timeout: IDLE_MS });
    if (batch.length === 0) {
      done += countDone(responder);
    } else {
      for (const { payload } of batch) push(payload.replyTo, [{ square: payload.n * payload.n }]);
      ack(queue, GROUP, batch);
    }
    if (Date.now() > deadline) {
      expect("all requesters finish", false);
      return;
    }
  }
  finished();
}

// Makes one call at a time. Its last calls tell each responder that it has finished.
export function requestBySession(run) {
  joinRun(run);
  const end = Date.now() + SECONDS * 1000;
  let n = 0;
  let sent;
  let told = 0;
  const call = (session, name, id, payload) => {
    sent = Date.now();
    session.send({ type: CALL, flags: WAIT_FLAG, name, id, value: POLL_TIMEOUT_MS, payload });
  };
  runSession(RUN_TIMEOUT_MS, [], (frame, session) => {
    if (frame.type === REPLY && told === 0) {
      ROUND_TRIP.add(Date.now() - sent);
      expect("reply matches request", frame.id === n && frame.payload.square === n * n);
      REPLIES.add(1);
      n += 1;
    }
    if (n === 0 || Date.now() < end) {
      call(session, serviceFor(n), n, { n, text: TEXT });
    } else if (told < RESPONDERS) {
      call(session, serviceOf(told), n, { isDone: true });
      told += 1;
    } else {
      session.close();
    }
  });
  finished();
}

export function respondBySession(run) {
  joinRun(run);
  const serve = { op: "serve", id: 1, queue: serviceOf(exec.scenario.iterationInTest), slots: BATCH };
  let done = 0;
  runSession(RUN_TIMEOUT_MS, [serve], ({ type, id, member, payload }, session) => {
    if (type !== CALL) {
      return;
    }
    session.send({ type: REPLY, id, member, payload: payload.isDone ? {} : { square: payload.n * payload.n } });
    done += payload.isDone ? 1 : 0;
    if (done === REQUESTERS) {
      session.close();
    }
  });
  finished();
}
