// Request/reply: requesters push a request and wait for its reply; responders receive requests in
// batches and push the replies.
import exec from "k6/execution";
import { Counter, Trend } from "k6/metrics";
import { CALL, REPLY, WAIT_FLAG, runSession } from "./session.js";
import {
  CONNECTIONS,
  POLL_TIMEOUT_MS,
  RECORDS,
  SECONDS,
  ack,
  configure,
  elapsedMs,
  expect,
  finished,
  get,
  joinRun,
  partitionFor,
  pop,
  push,
  pushNext,
  queueName,
  role,
} from "./wire.js";

const REQUESTERS = CONNECTIONS;
const RESPONDERS = Math.ceil(REQUESTERS / 4);
const REQUESTS = "requests";
const GROUP = "responders";
// Requesters announce completion on this queue. Responders read its depth.
const DONE_QUEUE = "requests-done";
const BATCH = 16;
// Idle time after which a responder checks whether the requesters have finished.
const IDLE_MS = 200;
// Only reached if something has failed.
const RUN_TIMEOUT_MS = SECONDS * 1000 + 2 * POLL_TIMEOUT_MS;

const AWAIT_REPLY = { wait: true, timeout: POLL_TIMEOUT_MS, autoAck: true };

const ROUND_TRIP = new Trend("round_trip", true);
const REPLIES = new Counter("replies");

export function requestReplyRoles(requester, responder) {
  return {
    requesters: role(requester, REQUESTERS),
    responders: role(responder, RESPONDERS),
  };
}

function countDone() {
  return get(`queues/${queueName(DONE_QUEUE)}/depth`).pending;
}

export function prepareRequestReply() {
  configure(queueName(DONE_QUEUE), {});
  // A lease must not expire while its requester is still waiting.
  configure(queueName(REQUESTS), { leaseSeconds: (2 * POLL_TIMEOUT_MS) / 1000 });
}

// Sends one request at a time with `exchange`, which returns the messages in the requester's inbox.
function requestWith(run, exchange) {
  joinRun(run);
  const inbox = queueName(`inbox-${exec.vu.idInTest}`);
  const end = Date.now() + SECONDS * 1000;
  for (let n = 0; n === 0 || Date.now() < end; n += 1) {
    const sent = elapsedMs();
    const replies = exchange({ replyTo: inbox, n, records: RECORDS }, partitionFor(n));
    ROUND_TRIP.add(elapsedMs() - sent);
    const isExpected = replies.length === 1 && replies[0].payload.square === n * n;
    if (!expect("reply matches request", isExpected)) {
      throw new Error(`${inbox}: request ${n}, replies ${JSON.stringify(replies)}`);
    }
    REPLIES.add(1);
  }
  push(queueName(DONE_QUEUE), [inbox]);
  finished();
}

export function requestByPushAndPop(run) {
  requestWith(run, (request, partition) => {
    push(queueName(REQUESTS), [request], partition);
    return pop(request.replyTo, AWAIT_REPLY);
  });
}

export function requestByPushNext(run) {
  requestWith(run, (request, partition) =>
    pushNext(queueName(REQUESTS), request, partition, request.replyTo, AWAIT_REPLY),
  );
}

// Calls have no partition, so each responder has a service of its own to spread them over the shards.
function serviceOf(responder) {
  return queueName(`service-${responder}`);
}

// Calls `step`, which returns whether it found a request, until all requesters have finished.
function respondWith(run, step) {
  joinRun(run);
  const deadline = Date.now() + RUN_TIMEOUT_MS;
  while (step(queueName(REQUESTS)) || countDone() < REQUESTERS) {
    if (Date.now() > deadline) {
      expect("all requesters finish", false);
      return;
    }
  }
  finished();
}

// Pops a batch, pushes each reply and acks the batch.
export function respondByPushAndPop(run) {
  respondWith(run, (queue) => {
    const batch = pop(queue, { group: GROUP, batch: BATCH, wait: true, timeout: IDLE_MS });
    for (const { payload } of batch) push(payload.replyTo, [{ square: payload.n * payload.n }]);
    if (batch.length > 0) ack(queue, GROUP, batch);
    return batch.length > 0;
  });
}

// Takes each request with the reply to the previous one.
export function respondByPushNext(run) {
  const next = { group: GROUP, autoAck: true, wait: true, timeout: IDLE_MS };
  let request;
  respondWith(run, (queue) => {
    const messages = request
      ? pushNext(request.replyTo, { square: request.n * request.n }, null, queue, next)
      : pop(queue, next);
    request = messages[0]?.payload;
    return request !== undefined;
  });
}

// Makes one call at a time. Its last call tells its responder that it has finished.
export function requestBySession(run) {
  joinRun(run);
  const end = Date.now() + SECONDS * 1000;
  let n = 0;
  let sent;
  let isDone = false;
  const name = serviceOf(exec.scenario.iterationInTest % RESPONDERS);
  const call = (session, id, payload) => {
    sent = elapsedMs();
    session.send({ type: CALL, flags: WAIT_FLAG, name, id, value: POLL_TIMEOUT_MS, payload });
  };
  runSession(RUN_TIMEOUT_MS, [], (frame, session) => {
    if (frame.type === REPLY && !isDone) {
      ROUND_TRIP.add(elapsedMs() - sent);
      expect("reply matches request", frame.id === n && frame.payload.square === n * n);
      REPLIES.add(1);
      n += 1;
    }
    if (n === 0 || Date.now() < end) {
      call(session, n, { n, records: RECORDS });
    } else if (!isDone) {
      isDone = true;
      call(session, n, { isDone });
    } else {
      session.close();
    }
  });
  finished();
}

export function respondBySession(run) {
  joinRun(run);
  const responder = exec.scenario.iterationInTest;
  const requesters = Math.ceil((REQUESTERS - responder) / RESPONDERS);
  const serve = { op: "serve", id: 1, queue: serviceOf(responder), slots: BATCH };
  let done = 0;
  runSession(RUN_TIMEOUT_MS, [serve], ({ type, id, member, payload }, session) => {
    if (type !== CALL) {
      return;
    }
    session.send({ type: REPLY, id, member, payload: payload.isDone ? {} : { square: payload.n * payload.n } });
    done += payload.isDone ? 1 : 0;
    if (done === requesters) {
      session.close();
    }
  });
  finished();
}
