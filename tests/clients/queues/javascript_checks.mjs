// Checks the behavior of queues that is specific to JavaScript. Arguments: URL HTTPS_URL CERTIFICATE NAME.

import assert from "node:assert/strict";
import { AsyncLocalStorage } from "node:async_hooks";
import { execFileSync } from "node:child_process";
import { subscribe, unsubscribe } from "node:diagnostics_channel";
import { getEventListeners, once, setMaxListeners } from "node:events";
import { cpSync, createReadStream, readFileSync } from "node:fs";
import { createServer } from "node:http";
import { createSecureServer } from "node:http2";
import { connect } from "node:net";
import { dirname, join } from "node:path";
import { pipeline } from "node:stream";
import { mock } from "node:test";
import { setTimeout as setRealTimeout } from "node:timers";
import { setTimeout as sleep } from "node:timers/promises";
import { WebSocketServer } from "ws";
import {
  FrameWriter,
  JSON_FLAG,
  NEEDS_RECEIPT,
  REQUEST,
  RESPONSE,
  readFrames,
} from "../../../clients/javascript/frames.js";
import { ID_MAX, IdMap } from "../../../clients/javascript/id_map.js";
import { Client, GapError, Job, QueenError, Transaction } from "../../../clients/javascript/index.js";
import { SessionRequest } from "../../../clients/javascript/request_session.js";

const [url, secureUrl, certificate, prefix] = process.argv.slice(2);
const LONG = { timeoutMs: 600_000 };
const REQUESTS_MAX = 128;

async function until(condition) {
  while (!(await condition())) await sleep(5);
}

async function listen(server) {
  await once(server.listen(0, "127.0.0.1").unref(), "listening");
  return `127.0.0.1:${server.address().port}`;
}

/** Runs a module that has a `client`, and returns its output. This process reads no input meanwhile. */
function runBlocking(code) {
  const library = JSON.stringify(new URL("../../../clients/javascript/index.js", import.meta.url));
  const script = `import { Client } from ${library}; const client = new Client("${url}"); ${code}`;
  return execFileSync(process.execPath, ["--input-type=module", "--eval", script], { encoding: "utf8" });
}

/**
 * Returns the URL of a broker whose response to each request is any status, body and flags from `respond(body, socket)`.
 * `resultOf(frame, socket)` returns further fields for the result of a control frame, or null for no result.
 */
async function scriptedBroker(respond, resultOf = () => ({})) {
  const server = createServer();
  new WebSocketServer({ server }).on("connection", (socket) =>
    socket.on("message", (data, isBinary) => {
      if (!isBinary) {
        const [frame, success] = [JSON.parse(data), { op: "result", status: 200, maxMessageBytes: 1e7 }];
        const fields = resultOf(frame, socket);
        return fields && socket.send(JSON.stringify([{ id: frame.id, clockMs: 0, ...success, ...fields }]));
      }
      const writer = new FrameWriter(() => writer.send((bytes) => socket.send(bytes)));
      readFrames(data, (frame) => {
        if (frame.type !== REQUEST || socket.readyState !== socket.OPEN) return;
        socket.lastId = frame.id;
        const [status, body, flags = 0] = respond(JSON.parse(frame.payloadText() || "null"), socket) ?? [];
        if (!status) return;
        writer.write(RESPONSE, frame.id, 0, status, "", {
          flags: JSON_FLAG | flags,
          headers: "",
          payload: JSON.stringify(body),
        });
      });
      if (writer.count) writer.send((bytes) => socket.send(bytes));
    }),
  );
  return `http://${await listen(server)}`;
}

/** Returns a function that lets the decoding of the pop's response continue. */
async function pauseAfterFirstSlice(pop) {
  const [paused, realSetImmediate] = [Promise.withResolvers(), setImmediate];
  const clock = mock.method(performance, "now", Number.bind(null, performance.now()));
  const turns = mock.method(globalThis, "setImmediate", (callback, pausedAt) => {
    if (turns.mock.callCount()) paused.resolve(() => callback(pausedAt));
    else realSetImmediate(callback, pausedAt);
  });
  const resume = await Promise.race([paused.promise, pop.then(() => assert.fail("it was decoded in one turn"))]);
  for (const each of [clock, turns]) each.mock.restore();
  return resume;
}

const range = (length) => Array.from({ length }, (_, number) => number);
/** About 1.2 MB together, which the library decodes in slices. */
const LARGE_BATCH = range(500).map((number) => ({ number, text: "\u20ac".repeat(800) }));
const payloadsAndAttempts = (messages) => messages.map(({ payload, attempts }) => [payload, attempts]);

const checks = {
  async onlyRequestsInProgressKeepTheProcessRunning(client, queue) {
    const output = runBlocking(`
      await client.ephemeral.push("${queue}", 1, { timeoutMs: 600_000 });
      await client.ephemeral.pop("${queue}.empty", { waitMs: 50, timeoutMs: 600_000 });
      await new Promise(setImmediate);
      console.log(process.getActiveResourcesInfo().filter((name) => /TCP|Timeout/.test(name)).join());
      client.ephemeral.push("${queue}", 2, { timeoutMs: 600_000 }).then(({ pushed }) => console.log(pushed));`);
    assert.equal(output, "\n1\n");
    assert.equal((await client.ephemeral.depth(queue, LONG)).pending, 2);
  },

  async pushesKeepTheirOrderThroughRejectionsWhileOtherQueuesContinue() {
    const [stored, attempts] = [{ limited: [], other: [] }, new Map()];
    const target = await scriptedBroker(({ queue, messages: [{ payload }] }) => {
      attempts.set(payload, (attempts.get(payload) ?? 0) + 1);
      const hasRecovered = stored.limited.length || (payload === 0 && attempts.get(0) > 3 && stored.other.length);
      if (queue === "limited" && !hasRecovered) return [429, { code: "rate_limited", error: "slow down" }];
      return [201, { pushed: stored[queue].push(payload) }];
    });
    await using client = new Client(target);
    const pushes = range(300).map((number) => client.ephemeral.push("limited", number, LONG));
    await client.ephemeral.push("other", "passes", LONG);
    await Promise.all([...pushes, client.ephemeral.push("limited", 300, LONG)]);
    assert.deepEqual(stored.limited, range(301));
  },

  async retriesDoNotVisitThePushesThatWait() {
    const [count, stored, refused] = [3000, [], new Set()];
    // Each 30th push is refused once, and so are those that follow it before its repeat.
    const target = await scriptedBroker(({ messages: [{ payload }] }) => {
      const isRefused = payload !== stored.length || (payload % 30 === 0 && !refused.has(payload));
      if (!isRefused) return [201, { pushed: stored.push(payload) }];
      if (payload === stored.length) refused.add(payload);
      return [429, { code: "rate_limited", error: "slow down" }];
    });
    await using client = new Client(target);
    const { repeatAfter, holdBack } = SessionRequest.prototype;
    let visitsOfLast = 0;
    mock.method(SessionRequest.prototype, "repeatAfter", function () {
      repeatAfter.call(this, 0);
    });
    mock.method(SessionRequest.prototype, "holdBack", function () {
      if (this.payload.includes(`:${count - 1}}`)) visitsOfLast++;
      return holdBack.call(this);
    });
    await Promise.all(range(count).map((number) => client.ephemeral.push("q", number, LONG)));
    mock.reset();
    assert.deepEqual(stored, range(count));
    // It is among the requests in progress at the last five refusals.
    assert.ok(visitsOfLast <= 12, `${visitsOfLast} visits for ${refused.size} refusals`);
  },

  async oneRefusalOfTheTokenFailsAllRequestsThatWait() {
    let attempts = 0;
    const refusal = { status: 401, code: "unauthorized", error: "invalid token" };
    const target = await scriptedBroker(assert.fail, () => (++attempts === 1 ? refusal : { ...refusal, code: "late" }));
    await using client = new Client(target, { token: "invalid" });
    const pushes = range(3 * REQUESTS_MAX).map((number) => client.ephemeral.push("q", number, LONG));
    await Promise.all(pushes.map((push) => assert.rejects(push, { code: "unauthorized" })));
  },

  async brokerWithoutRequestFramesIsSkippedOrNamedForAnUpgrade(_client, queue) {
    const old = await scriptedBroker(
      (_body, socket) => socket.close(1007, "a data frame is cut short or has an unknown type"),
      () => ({ clockMs: undefined }),
    );
    await using client = new Client(old);
    const error = { code: "unsupported_version", message: /^127\.0\.0\.1:\d+ is too old .*; upgrade the broker$/ };
    await assert.rejects(client.ephemeral.push(queue, 1, LONG), error);
    await assert.rejects(client.kv.get(prefix, "key", LONG), error);
    await assert.rejects(client.work(queue, assert.fail, { concurrency: 1 }), error);
    await client.serve(queue, assert.fail, { concurrency: 1 });
    await using withBoth = new Client([old, url], { shuffleUrls: false });
    assert.equal((await withBoth.ephemeral.push(queue, 1, LONG)).pushed, 1);
  },

  async largeUploadGetsTimeForEachOfItsBytes() {
    const queues = [];
    const target = await scriptedBroker(({ items: [{ queue }] }) => {
      if (queues.push(queue) > 2) return [201, [{ status: "queued" }]];
    });
    const client = new Client(target);
    // Its 9 MB get 140 s, and its 3 million characters would get 47 s.
    client.push("large", "\u20ac".repeat(3e6), LONG).catch(() => {});
    const small = client.push("small", 1, LONG);
    await until(() => queues.length >= 2);
    const now = performance.now.bind(performance);
    const clock = mock.method(performance, "now", () => now() + 51_000);
    await small;
    // This follows any repeat of the large push.
    await client.push("large", 1, LONG);
    clock.mock.restore();
    await client.close({ timeoutMs: 0 });
    assert.equal(queues.filter((queue) => queue === "large").length, 2, "it was resent");
  },

  async durablePushesKeepTheirOrderWhenSessionsAreLost() {
    const [stored, losses] = [new Set(), [200, 70, 70, 70]];
    const target = await scriptedBroker(({ items: [{ payload }] }, socket) => {
      if (payload !== losses.at(-1)) stored.add(payload);
      else {
        losses.pop();
        socket.terminate();
      }
      return [201, [{ status: "queued" }]];
    });
    await using client = new Client(target);
    await Promise.all(range(300).map((number) => client.push("q", number, LONG)));
    assert.deepEqual([[...stored], losses], [range(300), []]);
  },

  async requestThatMeetsAnExpiredTokenIsRepeatedInAnotherSession() {
    const sockets = new Set();
    const expired = [401, { code: "unauthorized", error: "token has expired" }];
    const target = await scriptedBroker((_body, socket) =>
      sockets.add(socket).size === 2 ? [201, { pushed: 1 }] : expired,
    );
    await using client = new Client(target, { token: () => "token" });
    assert.deepEqual(await client.ephemeral.push("q", 1, LONG), { pushed: 1 });
    sockets.add(null);
    await assert.rejects(client.ephemeral.push("q", 1, LONG), { code: "unauthorized" });
  },

  async requestsThatADrainedSessionHasNotExecutedAreResentInOrder() {
    const [stored, drains] = [[], [200, 70, 70, 0]];
    const target = await scriptedBroker(({ messages: [{ payload }] }, socket) => {
      if (!socket.isDrained && payload === drains.at(-1)) {
        drains.pop();
        socket.isDrained = true;
        // After the responses to the earlier requests of this message.
        setImmediate(() => socket.send('[{"op":"drained"}]', () => socket.close(1013)));
      }
      if (!socket.isDrained) return [201, { pushed: stored.push(payload) }];
    });
    await using client = new Client(target);
    await Promise.all(range(300).map((number) => client.ephemeral.push("q", number, LONG)));
    assert.deepEqual([stored, drains], [range(300), []]);
  },

  async rejectedTokenLeavesAWaitingPopAlone() {
    let pops = 0;
    const target = await scriptedBroker(
      () => void pops++,
      ({ token }) => (token === "invalid" ? { status: 401, code: "unauthorized", error: "invalid token" } : {}),
    );
    await using client = new Client(target, { token: "valid" });
    const pop = client.ephemeral.pop("q", { waitMs: 300_000 }).catch(({ code }) => code);
    await until(() => pops);
    client.setToken("invalid");
    await assert.rejects(client.ephemeral.push("q", 1, LONG), { code: "unauthorized" });
    // Longer than a pop stays on the session of a stopping broker.
    await sleep(700);
    await client.close();
    assert.deepEqual([await pop, pops], ["closed", 1]);
  },

  async newRequestDoesNotWaitForTheBackoffOfEarlierOnes() {
    let [isDown, attempts] = [true, 0];
    const unavailable = { status: 503, code: "unavailable", error: "starting" };
    const target = await scriptedBroker(
      () => [201, { pushed: 1 }],
      ({ op }) => (op === "connect" && isDown && ++attempts ? unavailable : {}),
    );
    await using client = new Client(target);
    // The delay after the third attempt does not end by itself.
    const timers = mock.method(globalThis, "setTimeout", (callback, delayMs) => {
      const isBackoff = attempts === 3 && isDown && delayMs <= 1000;
      if (isBackoff) isDown = false;
      return setRealTimeout(callback, isBackoff ? 600_000 : delayMs);
    });
    const first = client.ephemeral.push("q", 1, LONG);
    await until(() => !isDown);
    timers.mock.restore();
    await Promise.all([first, client.ephemeral.push("q", 2)]);
  },

  async silentSessionStaysOpenForItsPushWhileOtherQueuesContinue() {
    const stored = [];
    let frozen;
    const target = await scriptedBroker(
      ({ messages: [{ payload }] }, socket) => {
        if (socket !== (frozen ??= socket)) return [201, { pushed: stored.push(payload) }];
      },
      (_frame, socket) => (socket === frozen ? null : {}),
    );
    await using client = new Client(target);
    // The session counts the ticks of this timer.
    const timers = mock.method(globalThis, "setInterval");
    const first = client.ephemeral.push("q", "first", LONG);
    await until(() => frozen);
    const [tick] = timers.mock.calls[0].arguments;
    timers.mock.restore();
    for (let second = 0; second < 12; second++) tick();
    const later = client.ephemeral.push("q", "later", LONG);
    await Promise.race([first, client.ephemeral.push("other", "other", LONG)]);
    assert.deepEqual(stored, ["other"]);
    const writer = new FrameWriter();
    writer.write(RESPONSE, frozen.lastId, 0, 201, "", { flags: JSON_FLAG, headers: "", payload: '{"pushed":1}' });
    writer.send((bytes) => frozen.send(bytes));
    assert.deepEqual(await Promise.all([first, later]), [{ pushed: 1 }, { pushed: 2 }]);
  },

  idMapKeepsItsOrderAcrossCollisionsAndTheLargestId() {
    const [map, ids] = [new IdMap(), [...range(1500).map((number) => ID_MAX - 1499 + number), 1, 2, 3]];
    for (const id of ids) map.set(id, { id });
    for (const id of [0, 4, ...ids.filter((id) => id % 2)]) map.delete(id);
    const expected = ids.filter((id) => id % 2 === 0).map((id) => ({ id }));
    assert.deepEqual([[...map.values(3)], map.size, map.get(1)], [expected, expected.length, undefined]);
  },

  async textOfEverySizeClassArrivesIntact(client, queue) {
    // The library copies or masks in place, and estimates or measures, by these sizes.
    const texts = [10_000, 30_000, 70_000, 300_000].flatMap((length) =>
      ["x", "\u20ac"].map((unit) => unit.repeat(length)),
    );
    await Promise.all(texts.map((text) => client.ephemeral.push(queue, text, LONG)));
    for (const text of texts) await client.ephemeral.push(queue, text, LONG);
    for (const text of [...texts, ...texts]) {
      const [{ payload }] = await client.ephemeral.pop(queue, { ...LONG, autoAck: true });
      assert.ok(payload === text, `${text.length} times ${text[0]}`);
    }
  },

  async largeBatchArrivesIntactWhateverItsPayloadsResemble(client, queue) {
    const lookalike = { messages: range(2000).map((number) => ({ id: `e:${number}` })), text: '},{"id":"e:' };
    const large = "x".repeat(1_100_000);
    for (const payloads of [LARGE_BATCH, [...LARGE_BATCH, lookalike, 1], [lookalike, large], [large], [large, 1]]) {
      await client.ephemeral.pushMany(queue, payloads, LONG);
      const messages = await client.ephemeral.pop(queue, { ...LONG, batch: 1000, autoAck: true });
      assert.deepEqual(
        messages.map(({ payload }) => payload),
        payloads,
      );
    }
    await client.ephemeral.pushMany(queue, LARGE_BATCH, LONG);
    const body = `{"queue":"${queue}","messages":[{"payload":${2n ** 60n}}]}`;
    await fetch(`${url}/api/v1/ephemeral/push`, { method: "POST", body });
    await client.ephemeral.pushMany(queue, LARGE_BATCH, LONG);
    await assert.rejects(client.ephemeral.pop(queue, { ...LONG, batch: 2000, autoAck: true }), TypeError);
  },

  async popThatIsAbortedBetweenSlicesReturnsItsMessages(client, queue) {
    await client.ephemeral.pushMany(queue, LARGE_BATCH, LONG);
    const [controller, options] = [new AbortController(), { ...LONG, batch: 1000, autoAck: true }];
    const pop = client.ephemeral.pop(queue, { ...options, signal: controller.signal });
    const resume = await pauseAfterFirstSlice(pop);
    controller.abort();
    resume();
    await assert.rejects(pop, { name: "AbortError" });
    await until(async () => (await client.ephemeral.depth(queue, LONG)).pending === LARGE_BATCH.length);
    const messages = await client.ephemeral.pop(queue, options);
    assert.deepEqual(
      payloadsAndAttempts(messages),
      LARGE_BATCH.map((payload) => [payload, 1]),
    );
  },

  async popKeepsItsMessagesIfItsSessionIsDrainedBetweenSlices() {
    const [messages, sockets] = [LARGE_BATCH.map((payload) => ({ id: "e:1", payload })), []];
    const target = await scriptedBroker((_body, socket) =>
      sockets.push(socket) === 1 ? [200, { queue: "q", messages }, NEEDS_RECEIPT] : [200, { messages: [] }],
    );
    await using client = new Client(target);
    const pop = client.ephemeral.pop("q", LONG);
    const resume = await pauseAfterFirstSlice(pop);
    sockets[0].send('[{"op":"drained"}]');
    sockets[0].close(1008);
    await once(sockets[0], "close");
    await client.ephemeral.depth("q", LONG);
    resume();
    assert.deepEqual(await pop, messages);
  },

  async messageStaysDeliveredIfItsProcessEndsBeforeTheReceipt(client, queue) {
    await client.ephemeral.push(queue, 1, LONG);
    const pop = `client.ephemeral.pop("${queue}", { autoAck: true, timeoutMs: 600_000 })`;
    assert.equal(runBlocking(`console.log((await ${pop}).length);`), "1\n");
    assert.deepEqual(await client.ephemeral.pop(queue, { ...LONG, waitMs: 100 }), []);
  },

  async pushesThatAreAbortedWhileTheyWaitAreNotSent(client, queue) {
    await client.ephemeral.configure(queue, {}, LONG);
    const controller = new AbortController();
    setMaxListeners(0, controller.signal);
    const pushes = range(1000).map((number) => client.ephemeral.push(queue, number, { signal: controller.signal }));
    controller.abort();
    await Promise.all(pushes.map((push) => assert.rejects(push, { name: "AbortError" })));
    await client.ephemeral.push(queue, "last", LONG);
    const { pending } = await client.ephemeral.depth(queue, LONG);
    assert.ok(pending <= REQUESTS_MAX + 1, `${pending} were sent`);
  },

  async eachPushHasItsOwnResult(client, queue) {
    for (const count of [1, 1, 1, 2, 2, 1]) {
      const result = await client.ephemeral.pushMany(queue, range(count), LONG);
      assert.equal(result.pushed, count);
      result.pushed = "changed";
    }
  },

  async abortedPopReturnsTheMessageThatIsOnItsWay(client, name) {
    for (const autoAck of [false, true]) {
      const [queue, controller] = [`${name}.${autoAck}`, new AbortController()];
      await client.ephemeral.configure(queue, { leaseSeconds: 3600 }, LONG);
      const pop = client.ephemeral.pop(queue, { autoAck, waitMs: 300_000, signal: controller.signal });
      await until(async () => (await client.ephemeral.depth(queue, LONG)).waiting);
      runBlocking(`await client.ephemeral.push("${queue}", "crossing", { timeoutMs: 600_000 });`);
      controller.abort();
      await assert.rejects(pop, { name: "AbortError" });
      const messages = await client.ephemeral.pop(queue, { ...LONG, waitMs: 20_000 });
      assert.deepEqual(payloadsAndAttempts(messages), [["crossing", 1]]);
    }
  },

  async closingWorkerReturnsTheMessageThatItsLastAckHasPopped(client, queue) {
    await client.ephemeral.configure(queue, { leaseSeconds: 3600 }, LONG);
    await client.ephemeral.pushMany(queue, ["first", "second"], LONG);
    const [handled, started] = [[], Promise.withResolvers()];
    const handler = ({ payload }) => started.resolve(handled.push(payload));
    const worker = await client.ephemeral.work(queue, handler, { concurrency: 1 });
    await started.promise;
    // The ack is written during these steps, and no response is read.
    for (let step = 0; step < 10; step++) await new Promise(process.nextTick);
    await worker.close(LONG);
    assert.deepEqual(handled, ["first"]);
    const messages = await client.ephemeral.pop(queue, { ...LONG, batch: 2, waitMs: 20_000 });
    assert.deepEqual(payloadsAndAttempts(messages), [["second", 1]]);
  },

  async signalOfAnEphemeralJobIsCopiedAndAbortedEvenIfReadLate(_client, queue) {
    const codes = [];
    const client = new Client(url, { onError: ({ code }) => codes.push(code) });
    const copied = Promise.withResolvers();
    async function handler(job) {
      await until(() => codes.includes("timeout"));
      copied.resolve({ ...job });
    }
    await client.ephemeral.configure(queue, { retryLimit: 1 }, LONG);
    await client.ephemeral.push(queue, 1, LONG);
    await client.ephemeral.work(queue, handler, { concurrency: 1, timeoutMs: 1 });
    const { signal, ...fields } = await copied.promise;
    assert.equal(signal.reason.code, "timeout");
    assert.deepEqual(Object.keys(fields), ["payload", "partition", "key", "attempt"]);
    await client.close();
  },

  async requestsThatFailTogetherHaveTheirOwnErrors() {
    const server = createServer((_request, response) => response.writeHead(403).end('{"code":"no","error":"refused"}'));
    const client = new Client(`http://${await listen(server)}`);
    const requests = [client.kv.get("a", "b", LONG), client.kv.delete("a", "b", LONG)];
    const [read, write] = await Promise.all(requests.map((request) => request.catch((error) => error)));
    // A job that fails with the error of a read spends no retry.
    assert.deepEqual([read.code, read.read.op, write.code, write.read], ["no", "get", "no", undefined]);
    await client.close();
  },

  async requestsUseTheTlsOptionsAndTheProxy(_client, queue) {
    const tunnels = new Set();
    const proxy = createServer().on("connect", ({ url: target, headers }, socket) => {
      assert.equal(headers["proxy-authorization"], `Basic ${btoa("ada:p@ss")}`);
      tunnels.add(target);
      socket.write("HTTP/1.1 200 OK\r\n\r\n");
      pipeline(socket, connect(target.split(":")[1], "127.0.0.1"), socket, () => {});
    });
    const tls = { ca: `\ufeff${readFileSync(certificate)}`, servername: "queen.test" };
    for (const variable of [`ada:p%40ss@${await listen(proxy)}`, ""]) {
      process.env.all_proxy = variable;
      for (const target of [url, secureUrl]) {
        const client = new Client(target, { tls });
        for (const send of [
          () => client.ephemeral.push(queue, 1, LONG),
          () => client.http("GET", "/livez", null, LONG),
        ]) {
          await send();
          assert.equal(tunnels.delete(new URL(target).host), Boolean(variable));
        }
        await client.close();
      }
    }
  },

  async requestsAvoidHttp2() {
    const [cert, key] = [certificate, join(dirname(certificate), "key")].map((path) => readFileSync(path));
    const versions = [];
    const server = createSecureServer({ cert, key, allowHTTP1: true }, ({ httpVersion }, response) => {
      versions.push(httpVersion);
      response.writeHead(201, { "content-type": "application/json" }).end('{"pushed":1}');
    });
    const client = new Client(`https://${await listen(server)}`, { tls: { ca: cert, servername: "queen.test" } });
    await client.http("POST", "/", null, LONG);
    await client.close();
    assert.deepEqual(versions, ["1.1"]);
  },

  async rejectedTokenIsReplacedOnceForAllRequests() {
    let [issued, valid] = [0, 1];
    const server = createServer(({ headers }, response) => {
      response.writeHead(headers.authorization === `Bearer ${valid}` ? 200 : 401).end();
    });
    let token = () => sleep(1, String(++issued));
    const client = new Client(`http://${await listen(server)}`, { token: () => token() });
    for (valid of [1, 2]) await Promise.all(Array.from({ length: 20 }, () => client.http("POST", "/", null, LONG)));
    assert.equal(issued, 2);

    // A request that times out while it waits for the renewal has not run.
    let endRenewal, error;
    token = () => new Promise((resolve) => (endRenewal = resolve));
    valid = 3;
    for (let timeoutMs = 50; !endRenewal; timeoutMs *= 2) {
      error = await client.http("POST", "/", null, { timeoutMs }).catch((error) => error);
    }
    assert.match(`${error.code}: ${error.message}`, /^unavailable: cannot get a token/);
    endRenewal("3");
    await client.close();
  },

  async unusualRequestsAndResponsesAreHandledAsByFetch() {
    const server = createServer(({ method, url: path, headers }, response) => {
      if (path === "/redirect") return response.writeHead(307, { location: "/" }).end();
      if (path === "/truncated") return response.writeHead(200).write("{", () => response.destroy());
      response.writeHead(200, { "content-type": ["application/json", "application/json"] });
      response.end(`\ufeff${JSON.stringify({ method, ...headers })}`);
    });
    const target = `http://${await listen(server)}`;
    const client = new Client(target, { token: "secret", tenant: "acme" });
    const sent = await client.http("post", "/", null, LONG);
    assert.deepEqual([sent.method, sent.authorization, sent["x-queen-tenant"]], ["POST", "Bearer secret", "acme"]);
    assert.deepEqual([sent["user-agent"], sent["accept-encoding"]], ["queen-rpc", "identity"]);
    await assert.rejects(client.http("POST", "/redirect", null, LONG), { code: "invalid_reply", status: 307 });
    await assert.rejects(client.http("POST", "/truncated", null, LONG), { code: "outcome_unknown" });
    await assert.rejects(client.http("NOT VALID", "/", null, LONG), TypeError);
    await assert.rejects(new Client(target, { token: "\u{1f41d}" }).http("GET", "/", null, LONG), TypeError);
    await client.close();
  },

  async signalEndsARequestOrAWorkerAndKeepsNoListeners(client, queue) {
    const controller = new AbortController();
    const { signal } = controller;
    await client.push(queue, 1, { ...LONG, signal });
    assert.deepEqual(getEventListeners(signal, "abort"), []);
    await client.ephemeral.work(queue, () => {}, { concurrency: 1, signal });
    const pop = client.ephemeral.pop(queue, { waitMs: 300_000, signal });
    await until(async () => (await client.ephemeral.depth(queue, LONG)).waiting === 2);
    controller.abort();
    await assert.rejects(pop, { name: "AbortError" });
    await assert.rejects(client.push(queue, 2, { signal }), { name: "AbortError" });
    await until(async () => (await client.ephemeral.depth(queue, LONG)).waiting === 0);
  },

  async closedConnectionsAreFreed() {
    const sockets = [];
    const onSocket = ({ socket }) => sockets.push(new WeakRef(socket));
    subscribe("net.client.socket", onSocket);
    const server = createServer((_request, response) => response.writeHead(204, { connection: "close" }).end());
    const client = new Client(`http://${await listen(server)}`);
    for (let count = 0; count < 20; count++) await client.http("GET", "/", null, LONG);
    server.close();
    for (let count = 0; count < 20; count++) await assert.rejects(client.http("GET", "/", null, { timeoutMs: 200 }));
    unsubscribe("net.client.socket", onSocket);
    await sleep(1);
    globalThis.gc();
    const retained = sockets.filter((socket) => socket.deref()).length;
    assert.ok(retained < 10 && sockets.length >= 20, `${retained} of ${sockets.length} sockets are retained`);
    await client.close();
  },

  async closeFinishesWritesAndEndsReads(client, queue) {
    const pushed = client.push(queue, 1, LONG);
    const popped = assert.rejects(client.ephemeral.pop(queue, { waitMs: 300_000 }), { code: "closed" });
    await Promise.all([client.close(), pushed, popped]);
    await assert.rejects(client.push(queue, 2), { code: "closed" });
  },

  async handlerHasAnEmptyContextAndCanCloseItsWorker(client, queue) {
    const storage = new AsyncLocalStorage();
    let ended;
    async function handler(job) {
      const { close } = worker;
      await sleep(1);
      await close(LONG);
      job.put(prefix, "store", storage.getStore() ?? "empty", { ttlMs: Infinity });
      ended = job;
    }
    await client.push(queue, 1, LONG);
    const worker = await storage.run("caller", () => client.work(queue, handler, { concurrency: 1 }));
    await until(() => ended);
    await worker.close(LONG);
    assert.equal(await client.kv.get(prefix, "store", LONG), "empty");
    assert.throws(() => ended.push(queue, 2), { code: "closed" });
  },

  async writeOfAJobFailsInsideALock(_client, queue) {
    const errors = [];
    const client = new Client(url, { onError: ({ cause }) => errors.push(cause) });
    const options = { ...LONG, ttlMs: 3_600_000 };
    const put = (target, key) => target.put(prefix, key, 1, { ttlMs: Infinity });
    async function handler(job) {
      put(job, "before");
      const block = async (lock) => {
        const transaction = new Transaction();
        put(transaction, "guarded");
        await lock.commit(transaction);
        if (job.payload === "inside") put(job, "inside");
      };
      await client.kv.lock(queue, block, options);
      put(job, "after");
    }
    await client.configure(queue, { retryLimit: 0 }, LONG);
    for (const payload of ["inside", "outside"]) await client.push(queue, payload, { ...LONG, partition: "a" });
    const runWorker = async () => {
      await client.work(queue, handler, { concurrency: 1 });
      await until(() => client.kv.get(prefix, "after", LONG));
    };
    await client.kv.lock(`${queue}.worker`, runWorker, options);
    const values = await Promise.all(["inside", "before", "guarded"].map((key) => client.kv.get(prefix, key, LONG)));
    assert.deepEqual(values, [undefined, 1, 1]);
    assert.equal(errors.length, 1);
    assert.match(errors[0].message, /lock\.commit.*job\.incr/);
    await client.close();
  },

  async lockRejectsOnlyTheWritesThatItsCallbackEncloses(client, name) {
    const job = new Job(null);
    const [isHeld, mayEnd, hasEnded] = Array.from({ length: 3 }, () => Promise.withResolvers());
    let late;
    const block = async () => {
      assert.throws(() => job.push(name, "inside"), TypeError);
      new Job(null).push(name, "a younger job");
      late = hasEnded.promise.then(() => job.push(name, "outlives the block"));
      isHeld.resolve();
      await mayEnd.promise;
      throw new RangeError();
    };
    const holder = client.kv.lock(name, block, { ...LONG, ttlMs: 3_600_000 });
    await Promise.race([isHeld.promise, holder]);
    job.push(name, "beside");
    mayEnd.resolve();
    await assert.rejects(holder, RangeError);
    hasEnded.resolve();
    await late;
    assert.equal(job.writes.length, 2);
  },

  async streamThatAHandlerReturnsFailsItsJobAndIsClosed(_client, queue) {
    let stream, error;
    const client = new Client(url, { onError: ({ cause }) => (error ??= cause) });
    await client.push(queue, 1, LONG);
    await client.work(queue, () => (stream = createReadStream(`${certificate}.missing`)), { concurrency: 1 });
    await until(() => error && stream.closed);
    assert.match(error.message, /must not be a generator/);
    await client.close();
  },

  async classesOfAnotherCopyOfTheModuleAreRecognized(_client, queue) {
    const directory = join(dirname(certificate), "copy");
    const filter = (path) => !path.endsWith("node_modules");
    cpSync(new URL("../../../clients/javascript", import.meta.url), directory, { recursive: true, filter });
    const copy = await import(join(directory, "client.js"));
    const client = new Client(url, { onError() {} });
    const end = (how, error) => (how === "throw" ? Promise.reject(error) : error);

    let attempts = 0;
    function handler(job) {
      attempts++;
      job.put(prefix, "declined", 1, { ttlMs: Infinity });
      return end(job.payload, new copy.PermanentError("declined"));
    }
    for (const how of ["return", "throw", "last"]) await client.push(queue, how, { ...LONG, partition: "one" });
    await client.configure(queue, { retryDelay: 0, retryLimit: 1 }, LONG);
    let isDone = false;
    await client.work(queue, (job) => (job.payload === "last" ? (isDone = true) : handler(job)), { concurrency: 1 });
    await until(() => isDone);
    assert.deepEqual([attempts, await client.kv.get(prefix, "declined", LONG)], [2, undefined]);

    await client.serve(queue, (how) => end(how, new copy.ApplicationError("sold_out", "no tea")), { concurrency: 1 });
    for (const how of ["return", "throw"]) {
      const error = await client.request(queue, how, LONG).catch((error) => error);
      assert.equal(error.handlerCode, "sold_out");
      assert.ok(error instanceof copy.QueenError && !(error instanceof copy.GapError));
    }
    await assert.rejects(client.commit(new copy.Job(null)), TypeError);
    assert.ok(new copy.GapError("news") instanceof GapError && new copy.GapError("news") instanceof QueenError);
    class Declined extends copy.PermanentError {}
    assert.ok(new Declined() instanceof Declined && !(new copy.PermanentError() instanceof Declined));
    await client.close();
  },

  async readDuringAPauseSpendsNoRetry(operator, queue) {
    const codes = [];
    const client = new Client(url, { onError: ({ code }) => codes.push(code) });
    const setEnabled = (kvEnabled) => operator.http("POST", "/api/v1/system/kv-timers", { kvEnabled }, LONG);
    await client.configure(queue, { retryLimit: 0 }, LONG);
    await client.push(queue, 1, LONG);
    await setEnabled(false);
    let value;
    await client.work(queue, async () => (value = (await client.kv.get(prefix, "absent")) ?? 1), { concurrency: 1 });
    await until(() => codes.includes("kv_disabled") || codes.includes("handler_error"));
    await setEnabled(true);
    assert.ok(!codes.includes("handler_error"));
    await until(() => value);
    await client.close();
  },

  async writesAreCopiedAndInvalidArgumentsAreRejected(client, queue) {
    const [job, payload] = [new Job(null), { at: new Date(0) }];
    job.push(queue, payload);
    payload.at = null;
    assert.deepEqual(job.writes, [{ op: "push", queue, payload: { at: "1970-01-01T00:00:00.000Z" } }]);
    const attempts = [
      client.push(queue, new Uint8Array(1)),
      client.push(queue, 1, { ttl: 1 }),
      client.pushMany(queue, [1]),
      client.kv.put(prefix, "key", 1),
      client.commit(job),
      client.work(queue, () => {}),
      client.work("..", () => {}, { concurrency: 1 }),
      client.ephemeral.delete(".."),
      client.ephemeral.push(queue, Number.NaN),
      client.ephemeral.push(queue, 1, { ttl: 1 }),
      client.ephemeral.push(queue, 1, null),
      client.ephemeral.pushMany(queue, 1),
      client.http("GET", "@other.example/"),
      client.http("GET", "/health", { query: {} }),
    ];
    await Promise.all(attempts.map((attempt) => assert.rejects(attempt, TypeError)));
  },

  async timeoutDoesNotCountTheCodeThatStartedTheRequest(client, queue) {
    await client.ephemeral.push(queue, 0, LONG);
    const now = performance.now.bind(performance);
    const push = (_, number) => client.ephemeral.push(queue, number, { timeoutMs: 20_000 });
    const pushes = Array.from({ length: 2 * REQUESTS_MAX }, push);
    const clock = mock.method(performance, "now", () => now() + 120_000);
    try {
      await Promise.all(pushes);
    } finally {
      clock.mock.restore();
    }
  },

  async nameThatJsonMakesAStringIsAccepted(client, queue) {
    const [name, key] = [{ toJSON: () => queue }, new Date(0)];
    const transaction = new Transaction();
    transaction.put(prefix, key, 1, { ttlMs: 60_000 });
    transaction.schedule(name, 1, { key: key.toJSON(), delayMs: 3_600_000 });
    await client.commit(transaction, LONG);
    assert.equal(await client.kv.get(prefix, key, LONG), 1);
    assert.equal(await client.cancelTimer(name, key, LONG), true);
    assert.deepEqual(await client.ephemeral.pop(7, LONG), []);
  },

  async keyWithAnUndecodableValueCanBeDeleted(client) {
    await fetch(`${url}/api/v1/kv/${prefix}/large`, { method: "PUT", body: `{"value":${2n ** 60n},"forever":true}` });
    await assert.rejects(client.kv.get(prefix, "large", LONG), TypeError);
    assert.equal(await client.kv.putIfAbsent(prefix, "large", 1, { ...LONG, ttlMs: 1000 }), false);
    assert.equal(await client.kv.delete(prefix, "large", LONG), true);
  },
};

// Most of these clients are never closed, which must not keep the process running.
for (const [name, check] of Object.entries(checks)) {
  const onError = (error) => error.code === "handler_error" && console.error(error);
  await check(new Client(url, { onError }), `${prefix}.${name}`);
}
