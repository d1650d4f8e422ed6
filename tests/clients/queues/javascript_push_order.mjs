// Checks the order of pushes against a scripted broker. Argument: the name of a case.

import assert from "node:assert/strict";
import { once } from "node:events";
import { mock } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";
import { WebSocketServer } from "ws";
import { FrameWriter, JSON_FLAG, REQUEST, RESPONSE, readFrames } from "../../../clients/javascript/frames.js";
import { Client } from "../../../clients/javascript/index.js";
import { SessionRequest } from "../../../clients/javascript/request_session.js";

const LONG = { timeoutMs: 600_000 };
const [SMALL, LARGE] = ["", "x".repeat(100_000)];
const range = (length) => Array.from({ length }, (_, number) => number);

let nowMs = 0;
performance.now = () => nowMs;

async function until(condition) {
  while (!condition()) await sleep(5);
}

/** Returns a client of a broker that calls `onPushes(pushes, socket)` for each message. */
async function connect(onPushes) {
  const server = new WebSocketServer({ host: "127.0.0.1", port: 0 }).on("connection", (socket) =>
    socket.on("message", (data, isBinary) => {
      const result = { op: "result", status: 200, maxMessageBytes: 1e7, clockMs: 0 };
      if (!isBinary) return socket.send(JSON.stringify([{ id: JSON.parse(data).id, ...result }]));
      const pushes = [];
      readFrames(data, (frame) => {
        // A push that is cancelled loses its response.
        if (frame.type !== REQUEST) return void (socket.cancelledId = frame.id);
        const { queue, messages } = JSON.parse(frame.payloadText());
        pushes.push({ id: frame.id, queue, number: messages[0].payload[0] });
      });
      if (pushes.length) onPushes(pushes, socket);
    }),
  );
  await once(server, "listening");
  return new Client(`http://127.0.0.1:${server.address().port}`);
}

/** Accepts the first `count` of the pushes, and refuses the others. */
function respond(socket, pushes, count = Infinity) {
  const writer = new FrameWriter();
  for (const [index, { id }] of pushes.entries()) {
    const [status, body] = index < count ? [201, { pushed: 1 }] : [429, { code: "rate_limited", error: "slow down" }];
    const content = { flags: JSON_FLAG, headers: "", payload: JSON.stringify(body) };
    if (id !== socket.cancelledId) writer.write(RESPONSE, id, 0, status, "", content);
  }
  if (writer.count) writer.send((bytes) => socket.send(bytes));
}

function repeatAtOnce() {
  const { repeatAfter } = SessionRequest.prototype;
  SessionRequest.prototype.repeatAfter = function () {
    repeatAfter.call(this, 0);
  };
}

/** The broker accepts five pushes of each message. The others start once the first ten have met that limit. */
async function checkRounds(padding) {
  repeatAtOnce();
  const [stored, pushes] = [[], []];
  const start = (count) => {
    while (pushes.length < count) pushes.push(client.ephemeral.push("q", [pushes.length, padding], LONG));
  };
  const client = await connect((arrived, socket) => {
    if (stored.length) start(300);
    stored.push(...arrived.slice(0, 5).map(({ number }) => number));
    respond(socket, arrived, 5);
  });
  start(10);
  for (const push of pushes) await push;
  assert.deepEqual(stored, range(300));
}

/** Only the first push is refused. Rounds are full, and end `elapsedMs` later at the earliest. */
async function checkMessageSizes(elapsedMs, expected) {
  const [sizes, pushes] = [[], []];
  const client = await connect((arrived, socket) => {
    if (sizes.push(arrived.length) === 2) {
      nowMs += elapsedMs;
      pushes.push(...range(100).map((number) => client.ephemeral.push("q", [number], LONG)));
    }
    respond(socket, arrived, sizes.length === 1 ? 0 : Infinity);
  });
  await client.ephemeral.push("q", [0], LONG);
  await Promise.all(pushes);
  assert.deepEqual(sizes.slice(2), expected);
}

/** Three pushes are given up after they were sent, and a later one belongs on the other session. */
async function checkAbandoned(first, later, { timesOut = false, losesSession = false } = {}) {
  const [stored, slow] = [[], []];
  let slowSocket;
  const client = await connect((arrived, socket) => {
    if (socket === (slowSocket ??= socket)) return slow.push(...arrived);
    stored.push(...arrived.map(({ queue }) => queue));
    respond(socket, arrived);
  });
  const [controller, writes] = [new AbortController(), mock.method(SessionRequest.prototype, "write")];
  const options = { ...LONG, signal: controller.signal };
  const pushes = range(3).map((number) => assert.rejects(client.ephemeral.push("q", [number, first], options)));
  await until(() => slow.length === 3);
  const requests = writes.mock.calls.map((call) => call.this);
  const { session } = requests[0];
  if (timesOut) for (const request of requests) request.onTimeout();
  else controller.abort();
  await Promise.all(pushes);
  const push = client.ephemeral.push("q", [3, later], LONG);
  respond(slowSocket, slow.slice(0, 2));
  await session.execute({ op: "ping" });
  await client.ephemeral.push("other", [0, later], LONG);
  assert.deepEqual(stored, ["other"]);
  assert.equal(session.operations().filter((operation) => operation.number).length, 1);
  if (losesSession) slowSocket.terminate();
  else respond(slowSocket, slow.slice(2));
  await push;
}

const cases = {
  smallPushesLeaveInRounds: () => checkRounds(SMALL),
  longerPushesLeaveInRounds: () => checkRounds("\u20ac".repeat(700)),
  roundIsOneMessage: () => checkMessageSizes(0, [96, 4]),
  roundsEnd: () => checkMessageSizes(60_000, [32, 32, 32, 4]),
  smallFollowsAbortedLarge: () => checkAbandoned(LARGE, SMALL),
  largeFollowsAbortedSmall: () => checkAbandoned(SMALL, LARGE),
  smallFollowsTimedOutLarge: () => checkAbandoned(LARGE, SMALL, { timesOut: true }),
  largeFollowsTimedOutSmall: () => checkAbandoned(SMALL, LARGE, { timesOut: true }),
  endOfTheSessionReleasesTheQueue: () => checkAbandoned(LARGE, SMALL, { losesSession: true }),
};

await cases[process.argv[2]]();
process.exit();
