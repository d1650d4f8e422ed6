// Checks behavior that is specific to the JavaScript library. Arguments: URL QUEUE.

import assert from "node:assert/strict";
import { AsyncLocalStorage } from "node:async_hooks";
import { spawn } from "node:child_process";
import { EventEmitter, getEventListeners, on, once } from "node:events";
import { createReadStream, mkdtempSync, readFileSync, rmSync, writeFileSync } from "node:fs";
import { createServer } from "node:http";
import { createRequire } from "node:module";
import { tmpdir } from "node:os";
import { createInterface } from "node:readline";
import { PassThrough } from "node:stream";
import { setImmediate, setTimeout as sleep } from "node:timers/promises";
import { CANCEL, readFrames } from "../../../clients/javascript/frames.js";
import { ApplicationError, Client, GapError, QueenError } from "../../../clients/javascript/index.js";
import { selectProxy } from "../../../clients/javascript/proxy.js";

const load = createRequire(new URL("../../../clients/javascript/", import.meta.url));
const [url, prefix] = process.argv.slice(2);
const LONG = { timeoutMs: 60_000 };
const echo = (payload) => payload;

function push(queue, json) {
  const body = `{"queue":${JSON.stringify(queue)},"messages":[{"payload":${json}}]}`;
  return fetch(`${url}/api/v1/ephemeral/push`, { method: "POST", body });
}

/** Calls `start` with a new client, and returns its result and the broker's end of the session. */
async function withFakeBroker(start) {
  const server = new (load("ws").WebSocketServer)({ host: "127.0.0.1", port: 0 });
  await once(server, "listening");
  const client = new Client(`http://127.0.0.1:${server.address().port}`, { onError() {} });
  const started = start(client);
  const [socket] = await once(server, "connection");
  async function close() {
    const closed = client.close();
    socket.terminate();
    server.close();
    await closed;
  }
  return { started, socket, close, send: (...frames) => socket.send(JSON.stringify(frames)) };
}

/** Runs `check` against a broker whose result for each control frame has the fields of `respond`. */
async function withScriptedBroker(options, respond, check) {
  const server = new (load("ws").WebSocketServer)({ host: "127.0.0.1", port: 0 });
  await once(server, "listening");
  const [frames, errors] = [[], []];
  server.on("connection", (socket) =>
    socket.on("message", (text, isBinary) => {
      if (isBinary) return;
      const frame = JSON.parse(text);
      frames.push(frame);
      const success = { op: "result", id: frame.id, status: 200, maxMessageBytes: 1000, members: [] };
      const result = { ...success, ...respond(frame) };
      socket.send(JSON.stringify([result]));
      if (frame.op === "connect" && result.status >= 400) socket.close(1008);
    }),
  );
  const onError = (error) => errors.push(error);
  const address = `http://127.0.0.1:${server.address().port}`;
  const client = new Client(address, { ...options, onError });
  const sent = (op) => frames.filter((frame) => frame.op === op);
  const disconnect = () => {
    for (const socket of server.clients) socket.terminate();
  };
  await check({ client, errors, sent, disconnect, address });
  await client.close();
  server.close();
}

async function until(condition) {
  while (!condition()) await sleep(5);
}

/** Runs `code` as a module, in which `library` is the URL to import. `exited` has its code and signal. */
function startProcess(code, variables) {
  const library = new URL("../../../clients/javascript/index.js", import.meta.url);
  const script = `const library = ${JSON.stringify(library)}; ${code}`;
  const options = { env: { QUEEN_URL: url, ...variables }, stdio: ["pipe", "pipe", "inherit"], timeout: 120_000 };
  const child = spawn(process.execPath, ["--input-type=module", "--eval", script], options);
  const state = { child, output: "", exited: once(child, "close") };
  child.stdout.on("data", (text) => (state.output += text));
  return state;
}

/** Starts a worker, and a call whose handler waits for input. Sends `signal` twice, as under a launcher. */
async function signalBusyWorker(client, queue, signal) {
  const worker = startProcess(`
    const { Client } = await import(library);
    const listeners = () => process.listenerCount("SIGTERM") + process.listenerCount("SIGINT");
    const [client, idle] = [new Client(), new Client()];
    const handler = () => new Promise((done) => {
      process.stdin.once("data", () => done("finished"));
      console.log("started");
    });
    await client.serve(${JSON.stringify(queue)}, handler, { concurrency: 1 });
    console.log(listeners());
    await Promise.all([client.run(), idle.run().then(() => console.log("draining"))]);
    console.log(listeners());`);
  await until(() => worker.output);
  const reply = client.request(queue, 1, LONG).catch(({ code }) => code);
  await until(() => worker.output.includes("started"));
  const signalledAt = performance.now();
  // On a busy machine, the repeated signal can be late enough to count as a second interrupt.
  const wasLate = worker.exited.then(([code]) => code === 130 && performance.now() - signalledAt >= 500);
  worker.child.kill(signal);
  await until(() => worker.output.includes("draining"));
  worker.child.kill(signal);
  await sleep(600);
  return { worker, reply, wasLate };
}

/** Serves `queue` with handlers that run until they are cancelled or released. Returns them by payload. */
async function serveHeld(client, queue) {
  const held = {};
  const hold = (name, { signal }) =>
    new Promise((release) => (held[name] = { signal, release: (signal.onabort = release) }));
  await client.serve(queue, hold, { concurrency: 64 });
  return held;
}

async function collect(items) {
  const all = [];
  for await (const item of items) all.push(item);
  return all;
}

const remainingMs = (_, { deadline }) => deadline - Date.now();
const HOUR = { timeoutMs: 3_600_000 };
const accept = () => ({});
const USER_LIMIT = { status: 429, code: "user_limit_exceeded", error: "too many" };
const UNAUTHORIZED = { status: 401, code: "unauthorized", error: "invalid token" };
const jwt = (claims) => `e30.${Buffer.from(JSON.stringify(claims)).toString("base64url")}.`;
const tokensOf = (frames) => frames.map(({ token }) => token);

/** The library cannot decode this message, so its subscribers get a gap. */
const causeGap = (queue) => push(queue, "1e999");

const checks = {
  proxyIsSelectedAsByCurl() {
    const { env } = process;
    for (const [url, variables, expected] of load("../../tests/clients/rpc/proxy_rules.json")) {
      process.env = variables;
      if (expected === "error") assert.throws(() => new Client(url), /all_proxy must be[^@]*$/);
      else assert.equal(selectProxy(new URL(url))?.href ?? null, expected && `${expected}/`, url);
    }
    process.env = env;
  },

  async buffersAndTheirViewsAreBytes(client, queue) {
    await client.serve(queue, echo, { concurrency: 64 });
    const { buffer } = Uint8Array.of(0, 1, 254, 255);
    for (const [payload, bytes] of [
      [buffer, [0, 1, 254, 255]],
      [Buffer.from(buffer, 1, 2), [1, 254]],
      [new Uint16Array(buffer, 2), [254, 255]],
      [new DataView(buffer, 3), [255]],
      [new Uint8Array(), []],
    ]) {
      assert.deepEqual(await client.request(queue, payload, LONG), Buffer.from(bytes));
    }
  },

  /** These fill the socket, which then holds messages while further ones are written. */
  async bytesAreCopiedAtTheCallAndArriveIntact(client, queue) {
    await client.serve(queue, echo, { concurrency: 64 });
    const bytes = Buffer.alloc(300_000);
    const lengths = Array(50).fill([9, 40_000, 70_000, 300_000]).flat();
    const call = (length, index) => client.request(queue, bytes.fill(index).subarray(0, length), LONG);
    for (const [index, reply] of (await Promise.all(lengths.map(call))).entries()) {
      assert(reply.equals(Buffer.alloc(lengths[index], index)), `reply ${index}`);
    }
  },

  async callThatIsAbortedBeforeItIsWrittenIsWithdrawn(client, queue) {
    const received = [];
    await client.serve(queue, (number) => received.push(number), { concurrency: 64 });
    const controller = new AbortController();
    const aborted = client.request(queue, 1, { signal: controller.signal });
    controller.abort();
    await assert.rejects(aborted, { name: "AbortError" });
    await client.request(queue, 2, LONG);
    assert.deepEqual(received, [2]);
  },

  /** Otherwise calls that wait on the broker would take the slots that the first cancels free. */
  async callsThatAreAbortedTogetherAreCancelledInOneMessage() {
    const controllers = Array.from({ length: 100 }, () => new AbortController());
    const options = controllers.map(({ signal }) => ({ ...LONG, signal }));
    const start = (client) => options.map((each) => client.request("q", 1, each).catch(() => {}));
    const { socket, send, close } = await withFakeBroker(start);
    const types = [];
    for await (const [message, isBinary] of on(socket, "message")) {
      if (!isBinary) send({ op: "result", id: 1, status: 200, maxMessageBytes: 1_000_000 });
      else readFrames(message, ({ type }) => types.push(type));
      if (types.length > controllers.length) break;
      if (types.length === controllers.length) for (const each of controllers) each.abort();
    }
    assert.deepEqual(types.slice(controllers.length), Array(controllers.length).fill(CANCEL));
    await close();
  },

  async callsWaitOutsideTheBufferOfAFullSocket() {
    const payload = new Uint8Array(500_000);
    const request = (client) => client.request("q", payload, { timeoutMs: 1000 }).catch(({ code }) => code);
    const start = (client) => Promise.all(Array.from({ length: 200 }, () => request(client)));
    const { started, socket, send, close } = await withFakeBroker(start);
    await once(socket, "message");
    send({ op: "result", id: 1, status: 200, maxMessageBytes: 1_000_000 });
    socket.pause();
    assert.equal((await started).at(-1), "unavailable");
    await close();
  },

  async valuesArriveIntactOrAreRefused(client, queue) {
    await client.serve(queue, echo, { concurrency: 64 });
    const cycle = [];
    cycle.push(cycle);
    const objects = [new Map(), new Set(), new Date(NaN), new Error(), cycle, [Buffer.of(1)]];
    objects.push({ toJSON: () => NaN }, { toJSON: () => new Date() });
    for (const value of [...objects, NaN, -Infinity, 2 ** 53, 1n, [undefined], echo, Symbol()]) {
      await assert.rejects(client.request(queue, value), TypeError);
      await assert.rejects(client.publish(queue, { value }), TypeError);
    }
    const intact = [1 - 2 ** 53, 6.02e23, 0.1 + 0.2, '\\":18446744073709551617', { a: null }];
    intact.push("\ufffd");
    assert.deepEqual(await client.request(queue, intact, LONG), intact);
    const converted = { absent: undefined, custom: { toJSON: () => 1 } };
    assert.deepEqual(await client.request(queue, converted, LONG), { custom: 1 });
  },

  async objectsWithToJsonAreConverted(client, queue) {
    const decimal = { [Symbol.toStringTag]: "Decimal", toJSON: () => "0.10" };
    const values = [new Date(0), { decimal }, new URL("http://a/")];
    const expected = ["1970-01-01T00:00:00.000Z", { decimal: "0.10" }, "http://a/"];
    await client.serve(queue, (received) => [received, values], { concurrency: 1 });
    assert.deepEqual(await client.request(queue, values, LONG), [expected, expected]);
  },

  async undecodablePayloadIsTheCallersError(client, queue, errors) {
    await client.serve(queue, (text) => JSON.parse(text), { concurrency: 1 });
    const body = `{"queue":"${queue}","payload":[9007199254740993],"timeoutMs":60000}`;
    const response = await fetch(`${url}/api/v1/ephemeral/request`, { method: "POST", body });
    assert.match(await response.text(), /^(?=.*"invalid_payload").*too large for JavaScript/);
    assert.deepEqual(errors, []);
    await assert.rejects(client.request(queue, "{", LONG), ({ handlerCode }) => !handlerCode);
    assert.equal(errors.length, 1);
  },

  async runDrainsAtASignalAndRestoresTheListeners(client, queue) {
    for (const signal of ["SIGTERM", "SIGINT"]) {
      let worker, reply, wasLate;
      do {
        await reply; // The broker must have removed the previous worker.
        ({ worker, reply, wasLate } = await signalBusyWorker(client, queue, signal));
        worker.child.kill("SIGTERM");
        worker.child.stdin.on("error", () => {}).end("release");
      } while (await wasLate);
      assert.equal(await reply, "finished");
      assert.deepEqual(await worker.exited, [0, null]);
      assert.equal(worker.output, "0\nstarted\ndraining\n0\n");
    }
  },

  async secondInterruptEndsTheProcess(client, queue) {
    const { worker, reply } = await signalBusyWorker(client, queue, "SIGINT");
    worker.child.kill("SIGINT");
    assert.deepEqual(await worker.exited, [130, null]);
    assert.equal(await reply, "worker_lost");
  },

  async runKeepsTheProcessAliveUntilTheClientIsClosed() {
    const { exited } = startProcess(`
      const client = new (await import(library)).Client();
      setTimeout(() => client.close(), 50).unref();
      await client.run();
      await client.run();`);
    assert.deepEqual(await exited, [0, null]);
  },

  async runFailsWhenAFixedTokenIsRejected() {
    let result = {};
    const respond = () => result;
    await withScriptedBroker({ token: "a" }, respond, async ({ client, disconnect }) => {
      await client.serve("q", echo, { concurrency: 1 });
      result = UNAUTHORIZED;
      disconnect();
      await assert.rejects(client.run(), { code: "unauthorized", message: /QUEEN_TOKEN_FILE/ });
      await assert.rejects(client.members("q"), { code: "closed" });
    });
  },

  async refusedHandshakeIsNotARejectionOfTheToken() {
    const server = createServer((_, response) =>
      response.writeHead(403, { connection: "close" }).end('{"error":"not this host","code":"host_not_allowed"}'),
    );
    await once(server.listen(0, "127.0.0.1"), "listening");
    const client = new Client(`http://127.0.0.1:${server.address().port}`, { token: "fixed" });
    const running = client.run();
    for (const _ of [1, 2]) await assert.rejects(client.subscribe("q"), { code: "host_not_allowed" });
    await Promise.all([client.close(), running]);
    server.close();
  },

  async tokenFileIsReadAgainWhileRunContinues() {
    const respond = ({ token }) => (token === "old" ? UNAUTHORIZED : {});
    await withScriptedBroker({}, respond, async ({ sent, address }) => {
      const { env } = process;
      const directory = mkdtempSync(`${tmpdir()}/queen-`);
      const path = `${directory}/token`;
      process.env = { QUEEN_URL: address, QUEEN_TOKEN: "ignored", QUEEN_TOKEN_FILE: path };
      assert.throws(() => new Client(), { code: "ENOENT" });
      for (const mark of ["\ufeff", ""]) {
        writeFileSync(path, `${mark}old\n`, "utf16le");
        assert.throws(() => new Client(), /\/token" is not UTF-8/);
      }
      writeFileSync(path, "old\n");
      const client = new Client();
      process.env = env;
      const running = client.run();
      await assert.rejects(client.members("q", LONG), { code: "unauthorized" });
      writeFileSync(path, "\ufeffnew\r\n");
      while (!(await client.members("q", LONG).catch(() => null))) await sleep(5);
      assert.equal(sent("connect").at(-1).token, "new");
      await Promise.all([client.close(), running]);
      rmSync(directory, { recursive: true });
    });
  },

  async closeFinishesPublishesThatWereNotAwaited(client, queue) {
    const subscription = await client.subscribe(queue);
    for (const isConnected of [false, true]) {
      const other = new Client(url);
      if (isConnected) await other.members(queue, LONG);
      for (let number = 0; number < 100; number++) other.publish(queue, number, LONG);
      await other.close();
      for (let number = 0; number < 100; number++) assert.equal((await subscription.next()).value, number);
    }
    const unreachable = new Client("http://127.0.0.1:1");
    const rejected = assert.rejects(unreachable.publish(queue, 1, HOUR), { code: "closed" });
    await Promise.all([unreachable.close(HOUR), unreachable.close({ timeoutMs: 10 }), rejected]);
  },

  async nestedRequestsCarryTheTraceContext(client, queue) {
    const inner = `${queue}.inner`;
    for (const broadcast of [false, true]) {
      await client.serve(inner, (_, { headers }) => headers, { concurrency: 1, broadcast });
    }
    async function* handler(headers) {
      yield await client.request(inner, 1, { ...LONG, headers });
      yield* client.requestStream(inner, 1, { headers });
      yield* client.requestMany(inner, 1, { headers });
    }
    await client.serve(queue, handler, { concurrency: 1 });
    for (const [headers, own, expected] of load("../../tests/clients/rpc/trace_rules.json")) {
      assert.deepEqual(await collect(client.requestStream(queue, own, { headers })), Array(3).fill(expected));
    }
  },

  async environmentAppliesOnlyWithoutAUrl() {
    await withScriptedBroker({}, accept, async ({ sent, address }) => {
      const { env } = process;
      const variables = { QUEEN_URL: `http://127.0.0.1:1, ${address}`, QUEEN_TOKEN: "a", QUEEN_TENANT: "b" };
      for (const [overrides, parameters, expected] of [
        [{}, [], ["a", "b"]],
        [{ QUEEN_TOKEN: "\ufeffa\r\n" }, [], ["a", "b"]],
        [{}, [{ token: () => "c" }], ["c", "b"]],
        [{}, [undefined, { tenant: "d" }], ["a", "d"]],
        [{ QUEEN_TOKEN: "", QUEEN_TENANT: "" }, [], [undefined, undefined]],
        [{ QUEEN_URL: "invalid" }, [address], [undefined, undefined]],
      ]) {
        process.env = { ...variables, ...overrides };
        const client = new Client(...parameters);
        await client.members("q", LONG);
        const { token, tenant } = sent("connect").at(-1);
        assert.deepEqual([token, tenant], expected);
        await client.close();
      }
      process.env = { QUEEN_URL: "" };
      await new Client().close();
      process.env = env;
    });
  },

  async requestsInheritTheDeadlineOfTheirHandler(client, queue) {
    const [other, inner] = [new Client(url), `${queue}.inner`];
    await client.serve(inner, remainingMs, { concurrency: 64 });
    await client.serve(inner, remainingMs, { concurrency: 64, broadcast: true });
    async function* handler() {
      yield await other.request(inner, 1);
      await sleep(1);
      yield (await other.requestWithHeaders(inner, 1)).payload;
      yield* other.requestStream(inner, 1);
      yield* other.requestMany(inner, 1);
      yield await other.request(inner, 1, LONG);
      yield await other.request(inner, 1, { timeoutMs: 7_200_000 });
    }
    await client.serve(queue, handler, { concurrency: 1 });
    const halfHours = (await collect(client.requestStream(queue, 1, HOUR))).map((ms) => Math.round(ms / 1_800_000));
    assert.deepEqual(halfHours, [2, 2, 2, 2, 0, 4]);
    await other.close();
  },

  async requestsAreCancelledWithTheirHandler(client, queue) {
    const inner = `${queue}.inner`;
    const held = await serveHeld(client, inner);
    const call = (name, options) => client.request(inner, name, options).catch(({ code }) => code);
    let outcomes;
    async function handler() {
      const independent = call("independent", { signal: new AbortController().signal });
      const stream = collect(client.requestStream(inner, "stream")).catch(({ code }) => code);
      const timed = call("timed", LONG);
      const cancelled = await Promise.all([call("plain"), stream]);
      await client.publish(`${queue}.log`, 1);
      outcomes = [...cancelled, await call("late"), await call("cleanup", LONG), await independent, await timed];
    }
    await client.serve(queue, handler, { concurrency: 1 });
    const controller = new AbortController();
    client.request(queue, 1, { ...HOUR, signal: controller.signal }).catch(() => {});
    await until(() => Object.keys(held).length === 4);
    controller.abort();
    await until(() => held.cleanup && [held.plain, held.stream].every(({ signal }) => signal.aborted));
    for (const { release } of [held.cleanup, held.independent, held.timed]) release("done");
    await until(() => outcomes);
    assert.deepEqual(outcomes, [...Array(3).fill("cancelled"), "done", "done", "done"]);
  },

  /** The handler blocks, so that its request fails before the broker's cancellation arrives. */
  async inheritedTimeoutIsNotReported(client, queue, errors) {
    let hasRun = false;
    function handler(_, { deadline }) {
      hasRun = true;
      while (Date.now() <= deadline);
      throw new QueenError("timeout", "no response");
    }
    await client.serve(queue, handler, { concurrency: 1 });
    for (let timeoutMs = 50; !hasRun; timeoutMs *= 2) await assert.rejects(client.request(queue, 1, { timeoutMs }));
    assert.deepEqual(errors, []);
  },

  async workThatOutlivesItsHandlerIsNotAffected(client, queue) {
    const held = await serveHeld(client, `${queue}.held`);
    await client.serve(`${queue}.inner`, remainingMs, { concurrency: 1 });
    let running, later;
    function handler() {
      running = client.request(`${queue}.held`, "running");
      later = running.then(() => client.request(`${queue}.inner`, 1));
    }
    await client.serve(queue, handler, { concurrency: 1 });
    await client.request(queue, 1, HOUR);
    await until(() => held.running);
    held.running.release("done");
    assert.equal(await running, "done");
    assert((await later) <= 5001);
  },

  async callbacksInheritNothingFromTheHandlerThatConnects(client, queue) {
    await client.serve(`${queue}.inner`, remainingMs, { concurrency: 1 });
    async function handler() {
      let probe;
      const other = new Client(url, { onConnected: () => (probe = client.request(`${queue}.inner`, 1)) });
      await other.members(queue, LONG);
      await other.close();
      return await probe;
    }
    await client.serve(queue, handler, { concurrency: 1 });
    assert((await client.request(queue, 1, HOUR)) <= 5001);
  },

  async handlersStartWithAnEmptyContext(_client, queue) {
    const { exited } = startProcess(`
      const storage = new (await import("node:async_hooks")).AsyncLocalStorage();
      await storage.run("request", async () => {
        const client = new (await import(library)).Client();
        const queue = ${JSON.stringify(queue)};
        function handler() {
          if (storage.getStore()) throw new Error("leaked: " + storage.getStore());
          storage.enterWith("handler");
        }
        await client.serve(queue, handler, { concurrency: 8 });
        await Promise.all([1, 2, 3].map((number) => client.request(queue, number, { timeoutMs: 60_000 })));
        await client.close();
      });`);
    assert.deepEqual(await exited, [0, null]);
  },

  async callbacksAndReconnectsStartWithAnEmptyContext() {
    const [storage, stores] = [new AsyncLocalStorage(), []];
    const record = () => String(stores.push(storage.getStore()));
    const options = { token: record, onConnected: record, onDisconnected: record };
    await withScriptedBroker(options, accept, async ({ client, disconnect }) => {
      const subscription = await storage.run("request", () => client.subscribe("q"));
      disconnect();
      await assert.rejects(subscription.next(), GapError);
    });
    assert.deepEqual(stores, Array(4).fill(undefined));
  },

  async signalClosesASubscriptionWatchOrService(client, queue) {
    const controller = new AbortController();
    const { signal } = controller;
    const [unread, witness] = [await client.subscribe(queue, { signal }), await client.subscribe(queue)];
    await client.publish(queue, 1, LONG);
    await witness.next();
    await witness.close();
    const watch = await client.watchMembers(queue, { signal });
    await watch.next();
    const reads = [watch.next(), (await client.subscribe(`${queue}.quiet`, { signal })).next()];
    const held = await serveHeld(client, `${queue}.held`);
    await client.serve(`${queue}.served`, () => client.request(`${queue}.held`, "call"), { concurrency: 1, signal });
    const reply = client.request(`${queue}.served`, 1, LONG);
    await until(() => held.call);
    controller.abort();
    assert.deepEqual(await Promise.all([...reads, unread.next()]), Array(3).fill({ done: true }));
    for (const name of [queue, `${queue}.served`]) while ((await client.members(name, LONG)).length) await sleep(5);
    held.call.release("drained");
    assert.equal(await reply, "drained");
  },

  async signalClosesASubscriptionAtAnyStepOfItsStart() {
    let onSubscribe;
    const respond = ({ op }) => void (op === "subscribe" && onSubscribe());
    await withScriptedBroker({}, respond, async ({ client, sent }) => {
      for (let turns = 0; turns < 8; turns++) {
        const controller = new AbortController();
        onSubscribe = async () => {
          for (let turn = 0; turn < turns; turn++) await setImmediate();
          controller.abort();
        };
        await client
          .subscribe("q", { signal: controller.signal })
          .catch(({ name }) => assert.equal(name, "AbortError"));
        await until(() => sent("unsubscribe").length > turns);
      }
    });
  },

  async longLivedSignalKeepsNoListeners(client, queue) {
    const { signal } = new AbortController();
    await client.serve(queue, echo, { concurrency: 1, signal });
    await collect(client.requestStream(queue, 1, { ...LONG, signal }));
    await (await client.subscribe(queue, { signal })).close();
    await (await client.watchMembers(queue, { signal })).return();
    await assert.rejects(client.subscribe("", { signal }));
    assert.equal(getEventListeners(signal, "abort").length, 1);
    await client.close();
    assert.equal(getEventListeners(signal, "abort").length, 0);
  },

  async numbersThatWouldChangeAreReportedAsAGap(client, queue, errors) {
    const subscription = await client.subscribe(queue);
    await push(queue, '{"n":[-9007199254740993]}');
    await push(queue, "1e16");
    await assert.rejects(subscription.next(), GapError);
    assert.equal((await subscription.next()).value, 1e16);
    assert.equal(errors.length, 1);
  },

  async gapLeavesTheSubscriptionOpenButLeavingTheLoopClosesIt(client, queue) {
    const subscription = await client.subscribe(queue);
    await causeGap(queue);
    async function throwFirst() {
      for await (const message of subscription) throw new Error(message);
    }
    await assert.rejects(throwFirst, { name: "GapError", code: "gap" });
    await client.publish(queue, "later", LONG);
    await assert.rejects(throwFirst, { message: "later" });
    assert.deepEqual(await subscription.next(), { done: true });
  },

  async gapHandlerIsAwaitedInOrderEvenByConcurrentReads(client, queue) {
    const events = [];
    async function onGap() {
      await setImmediate();
      events.push("gap");
      if (events.length > 2) throw new Error("cannot clear");
    }
    const subscription = await client.subscribe(queue, { onGap });
    for (const number of [1, 2, 3]) {
      await push(queue, number);
      await causeGap(queue);
    }
    const record = ({ value, message }) => events.push(value ?? message);
    await Promise.all([1, 2, 3, 4].map(() => subscription.next().then(record, record)));
    assert.deepEqual(events, [1, "gap", 2, "gap", "cannot clear", 3]);
  },

  async gapPrecedesADeliveryThatArrivesWithTheNewSubscriptionsResult() {
    const subscribe = (client) => client.subscribe("news");
    const { started, socket, send, close } = await withFakeBroker(subscribe);
    let payload = 0;
    socket.on("message", (text) => {
      const { op, id } = JSON.parse(text);
      send({ op: "result", id, status: 200, maxMessageBytes: 1000 });
      if (op !== "subscribe") return;
      const message = Buffer.alloc(25);
      message.set([10, 1]);
      message.writeUInt32LE(id, 8);
      message.writeUInt32LE(message.write(String(++payload), 24), 20);
      socket.send(message);
      if (payload === 1) send({ op: "ended", member: id, status: 503, code: "overloaded" });
    });
    const subscription = await started;
    assert.equal((await subscription.next()).value, 1);
    await assert.rejects(subscription.next(), GapError);
    assert.equal((await subscription.next()).value, 2);
    await close();
  },

  async userLimitFailsAnOperationWithoutARetry() {
    for (const denied of ["connect", "subscribe", "members"]) {
      const respond = ({ op }) => op === denied && USER_LIMIT;
      await withScriptedBroker({}, respond, async ({ client, sent }) => {
        const starts = [];
        if (denied !== "members") starts.push(() => client.subscribe("q", { signal }));
        if (denied !== "subscribe") starts.push(() => client.members("q", { signal, ...LONG }));
        const signal = AbortSignal.timeout(30_000);
        const expected = { name: "QueenError", code: "user_limit_exceeded", status: 429 };
        for (const start of starts) await assert.rejects(start, expected);
        assert.equal(sent(denied).length, starts.length);
      });
    }
  },

  async subscriptionOutlastsAUserLimitWithBackoff() {
    let denials = 0;
    const respond = ({ op }) => op === "connect" && denials && denials-- && USER_LIMIT;
    await withScriptedBroker({}, respond, async ({ client, errors, disconnect }) => {
      const subscription = await client.subscribe("q");
      const startedAt = performance.now();
      denials = 4;
      disconnect();
      await assert.rejects(subscription.next(), GapError);
      assert(performance.now() - startedAt > 100);
      assert.equal(errors.filter(({ code }) => code === "user_limit_exceeded").length, 1);
    });
  },

  /** The local clock may be an hour ahead or behind, and the callback may fail. */
  async tokenFromACallbackIsRenewedInTheSession() {
    async function check(offsetS) {
      const iat = Date.now() / 1000 + offsetS;
      const results = [jwt({ iat, exp: iat + 1 }), jwt({ iat, exp: iat + 7200 })];
      const expected = results.map((token) => [token]);
      if (!offsetS) results.splice(1, 0, undefined);
      const options = { token: async () => results.shift() };
      await withScriptedBroker(options, accept, async ({ client, errors, sent }) => {
        await client.subscribe("q");
        await until(() => sent("renew").length);
        assert.deepEqual([sent("connect"), sent("renew")].map(tokensOf), expected);
        assert.equal(errors.length, offsetS ? 0 : 1);
      });
    }
    await Promise.all([0, 3600, -3600].map(check));
  },

  async tokenFromACallbackIsKeptUntilItIsRejected() {
    let [issued, valid] = [0, "1"];
    const respond = ({ op, token }) => op === "connect" && token !== valid && UNAUTHORIZED;
    const options = { token: () => String(++issued) };
    await withScriptedBroker(options, respond, async ({ client, errors, sent, disconnect }) => {
      const subscription = await client.subscribe("q");
      for (valid of ["1", "2"]) {
        disconnect();
        await assert.rejects(subscription.next(), GapError);
      }
      assert.deepEqual(tokensOf(sent("connect")), ["1", "1", "1", "2"]);
      assert(!errors.some(({ code }) => code === "unauthorized"));
      // A new token that is rejected is an error, and does not cause a call for each attempt.
      valid = null;
      disconnect();
      await until(() => errors.some(({ code }) => code === "unauthorized"));
      assert.equal(issued, 3);
    });
  },

  async failedTokenCallbackIsReportedAndRepeated() {
    const cause = new Error("signed out");
    let calls = 0;
    const token = () => (++calls === 1 ? Promise.reject(cause) : "token");
    await withScriptedBroker({ token }, accept, async ({ client, errors }) => {
      const startedAt = performance.now();
      await client.subscribe("q");
      assert(performance.now() - startedAt > 400);
      assert.deepEqual(
        errors.map((error) => [error.code, error.cause]),
        [["unavailable", cause]],
      );
    });
  },

  async previousTokenOpensSessionsUntilItIsRejected() {
    async function check(hangs) {
      // The renewal of this token is due at once.
      const old = jwt({ iat: 0, exp: 0.001 });
      let [valid, next, fail] = [old, old, null];
      const respond = ({ op, token }) => op === "connect" && token !== valid && UNAUTHORIZED;
      const failure = new Promise((resolve) => (fail = resolve));
      const token = () => next ?? failure.then(() => Promise.reject(new Error("signed out")));
      await withScriptedBroker({ token }, respond, async ({ client, errors, sent, disconnect }) => {
        const subscription = await client.subscribe("q");
        next = null;
        if (!hangs) fail();
        const dueAt = Date.now() + 1;
        await until(() => Date.now() > dueAt);
        disconnect();
        await assert.rejects(subscription.next(), GapError);
        assert.deepEqual(tokensOf(sent("connect")), [old, old]);
        if (hangs) assert(!errors.some(({ message }) => message.includes("token")));

        valid = "new";
        disconnect();
        await until(() => sent("connect").length > 2);
        fail();
        const failureOfCall = () => client.members("q", { timeoutMs: 10 }).catch(({ message }) => message);
        while (!(await failureOfCall()).includes("cannot get a token: signed out"));
        assert(!errors.some(({ code }) => code === "unauthorized"));
        next = "new";
        await assert.rejects(subscription.next(), GapError);
      });
    }
    await Promise.all([false, true].map(check));
  },

  async returnedStreamIsClosedHoweverItsCallEnds(client, queue) {
    const file = new URL(import.meta.url);
    const nodeStream = (stream) => ({ stream, isClosed: () => stream.closed });
    const sources = {
      file: () => nodeStream(createReadStream(file)),
      missing: () => nodeStream(createReadStream(`${file.pathname}.missing`)),
      lines() {
        const input = createReadStream(`${file.pathname}.missing`);
        return { stream: createInterface({ input }), isClosed: () => input.closed };
      },
      stalled() {
        const stream = new PassThrough();
        stream.write("a");
        return nodeStream(stream);
      },
      web() {
        let isClosed = false;
        const stream = new ReadableStream({ pull: (source) => source.enqueue(1), cancel: () => (isClosed = true) });
        return { stream, isClosed: () => isClosed };
      },
    };
    let [source, isWaiting] = [null, false];
    async function handler({ kind, waits }, { signal }) {
      isWaiting = waits;
      if (waits) await once(signal, "abort");
      source = sources[kind]();
      return source.stream;
    }
    async function expectClosed() {
      await until(() => source?.isClosed());
      source = null;
    }
    const worker = new Client(url, { onError() {} });
    const service = await worker.serve(queue, handler, { concurrency: 1 });
    await worker.serve(`${queue}.all`, handler, { concurrency: 1, broadcast: true });

    for (const kind in sources) {
      await assert.rejects(client.request(queue, { kind }, LONG), { handlerCode: "stream_required" });
      await expectClosed();
      const [outcome] = await collect(client.requestMany(`${queue}.all`, { kind }, LONG));
      assert.equal(outcome.handlerCode, "stream_required");
      await expectClosed();
      const controller = new AbortController();
      const parts = collect(client.requestStream(queue, { kind, waits: true }, { ...HOUR, signal: controller.signal }));
      await until(() => isWaiting);
      controller.abort();
      await assert.rejects(parts, { name: "AbortError" });
      await expectClosed();
    }
    const parts = await collect(client.requestStream(queue, { kind: "file" }));
    assert.deepEqual(Buffer.concat(parts), readFileSync(file));
    await expectClosed();
    await assert.rejects(collect(client.requestStream(queue, { kind: "missing" })), /ENOENT/);
    await expectClosed();

    // A timeout and a lost session cancel a handler in the same way as these.
    for (const kind of ["stalled", "web"]) {
      const parts = client.requestStream(queue, { kind }, HOUR);
      await parts.next();
      await parts.return();
      await expectClosed();
    }
    const stalled = client.requestStream(queue, { kind: "stalled" }, HOUR);
    await stalled.next();
    await service.close({ timeoutMs: 0 });
    await assert.rejects(stalled.next(), { code: "worker_lost" });
    await expectClosed();
    await worker.close();
  },

  async sourceThatWaitsForDataIsClosedWhenItsCallerLeaves(client, queue) {
    let isClosed;
    const sources = {
      web() {
        let isCancelled = false;
        isClosed = () => isCancelled;
        return new ReadableStream({ start: (source) => source.enqueue(1), cancel: () => (isCancelled = true) });
      },
      events() {
        const emitter = new EventEmitter();
        isClosed = () => !emitter.listenerCount("part");
        const parts = on(emitter, "part");
        emitter.emit("part", 1);
        return parts;
      },
      async subscription() {
        const subscription = await client.subscribe(`${queue}.news`);
        isClosed = async () => !(await client.members(`${queue}.news`, LONG)).length;
        await client.publish(`${queue}.news`, 1, LONG);
        return subscription;
      },
    };
    await client.serve(queue, (kind) => sources[kind]?.(), { concurrency: 1, abandonAfterMs: HOUR.timeoutMs });
    for (const kind in sources) {
      const parts = client.requestStream(queue, kind, HOUR);
      await parts.next();
      await parts.return();
      // This needs the only slot.
      assert.equal(await client.request(queue, "none", LONG), null);
      while (!(await isClosed())) await sleep(5);
    }
  },

  async readableStreamIsUnlockedHoweverItsCallEnds(client, queue) {
    let stream;
    const endings = { close: (source) => source.close(), error: (source) => source.error(new Error("x")), wait() {} };
    const start = (source) => source.enqueue(1);
    await client.serve(queue, (kind) => (stream = new ReadableStream({ start, pull: endings[kind] })), {
      concurrency: 1,
    });
    for (const kind in endings) {
      const parts = client.requestStream(queue, kind, HOUR);
      if (kind === "wait") await parts.next().then(() => parts.return());
      else await collect(parts).catch((error) => assert.equal(`${kind} ${error.message}`, "error x"));
      const used = stream;
      // This needs the only slot.
      assert.deepEqual(await collect(client.requestStream(queue, "close", LONG)), [1]);
      assert.equal(used.locked, false, kind);
    }
  },

  async labelThatWouldChangeIsRefusedOrHidden(client, queue, errors) {
    await assert.rejects(client.subscribe(queue, { label: { since: new Map() } }), TypeError);
    const socket = new (load("ws"))(`${url.replace("http", "ws")}/api/v1/ephemeral/session`);
    await once(socket, "open");
    socket.send('{"op":"connect","version":2}');
    socket.send(`{"op":"serve","id":1,"queue":"${queue}","slots":1,"label":9007199254740993}`);
    for await (const [text] of on(socket, "message")) {
      if (JSON.parse(text).some(({ id }) => id === 1)) break;
    }
    const [{ label }] = await client.members(queue, LONG);
    assert.equal(label, null);
    assert.equal(errors.length, 1);
    socket.terminate();
  },

  async broadcastYieldsErrorsAsValuesAndEndsWithItsSignal(client, queue) {
    const options = { concurrency: 64, broadcast: true };
    await client.serve(queue, () => new ApplicationError("sold_out", "no tea"), options);
    const slow = await client.serve(queue, (_, { signal }) => once(signal, "abort"), options);
    const controller = new AbortController();
    const replies = client.requestMany(queue, 1, { ...LONG, signal: controller.signal });
    assert.equal((await replies.next()).value.handlerCode, "sold_out");
    const second = replies.next();
    controller.abort();
    await assert.rejects(second, { name: "AbortError" });
    await slow.close({ timeoutMs: 0 });
  },

  async serveRequiresConcurrency(client, queue) {
    const error = { name: "TypeError", message: /concurrency is required: set it to the number of handlers/ };
    for (const options of [undefined, {}, { concurrency: null }, { broadcast: true }]) {
      await assert.rejects(client.serve(queue, echo, options), error);
    }
    async function* stream() {
      yield 1;
    }
    await assert.rejects(client.serve(queue, stream), error);
  },

  async invalidOptionsAreRejected(client, queue) {
    assert.throws(() => new Client(url, { shuffleurls: true }), /unknown option "shuffleurls"/);
    for (const call of [
      () => client.request(queue, 1, { timeout: 1 }),
      () => client.request(queue, 1, 1000),
      () => client.request(queue, 1, { timeoutMs: "1" }),
      () => client.request(queue, 1, { headers: { attempt: 1 } }),
      () => client.publish(queue, 1, { ttl: 1 }),
      () => client.serve(queue, echo, { concurency: 1 }),
      () => client.serve(queue, echo, { concurrency: 0 }),
      () => client.subscribe(queue, { group: "a" }),
      () => client.subscribe(queue, { onGap: true }),
      () => client.requestMany(queue, 1, { waitForResponder: true }).next(),
      () => client.members(queue, { limit: 1 }),
      () => client.close({ timeout: 1 }),
    ]) {
      await assert.rejects(call, TypeError);
    }
  },

  async applicationErrorCanBeReturned(client, queue, errors) {
    await client.serve(queue, (data) => new ApplicationError("sold_out", "no tea", data ?? NaN), { concurrency: 64 });
    const expected = { code: "handler_error", handlerCode: "sold_out", message: "no tea", data: 0 };
    await assert.rejects(client.request(queue, 0, LONG), expected);
    assert.deepEqual(errors, []);
    await assert.rejects(client.request(queue, null, LONG), { code: "handler_error" });
    assert.match(errors[0].cause.stack, /TypeError: .*NaN.*\n +at /);
  },

  async handlerCanCloseItsServiceAndClientAfterAnAwait(client, queue) {
    const worker = new Client(url);
    async function closeAtDepth(depth) {
      await setImmediate();
      if (depth) return await closeAtDepth(depth - 1);
      await service.close();
      await worker.close();
      return "closed";
    }
    const service = await worker.serve(queue, closeAtDepth, { concurrency: 64 });
    assert.equal(await client.request(queue, 20, LONG), "closed");
  },

  async handlerWaitsForAnotherServiceToClose(client, queue) {
    const worker = new Client(url);
    for (const closeOther of [(service) => service.close(), () => worker.close()]) {
      let onStart;
      let hasEnded = false;
      const started = new Promise((resolve) => (onStart = resolve));
      const waitForRelease = async () => {
        await new Promise(onStart);
        hasEnded = true;
      };
      const other = await worker.serve(`${queue}.other`, waitForRelease, { concurrency: 64 });
      const call = client.request(`${queue}.other`, 1, LONG);
      const release = await started;
      const releaseAndClose = async () => {
        setTimeout(release, 50);
        await closeOther(other);
        return hasEnded;
      };
      const closer = await client.serve(queue, releaseAndClose, { concurrency: 64 });
      assert.equal(await client.request(queue, 1, LONG), true);
      await call;
      await closer.close();
    }
  },

  async nullTimeoutIsTheDefault(client, queue) {
    await client.serve(queue, echo, { concurrency: 64 });
    assert.equal(await client.request(queue, 1, { timeoutMs: null }), 1);
  },

  async closeWaitsForHandlersUntilItsLimit(client, queue, errors) {
    let onStart;
    const started = new Promise((resolve) => (onStart = resolve));
    const waitForAbort = (_, { signal }) => {
      onStart(signal);
      return once(signal, "abort");
    };
    const service = await client.serve(queue, waitForAbort, { concurrency: 64 });
    const failed = assert.rejects(client.request(queue, 1, LONG), { code: "worker_lost" });
    const signal = await started;
    await service.close({ timeoutMs: 50 });
    assert.equal(signal.reason.code, "closed");
    assert.match(errors.join(), /close timed out; cancelled calls and streams: 1;/);
    await failed;
  },

  async awaitUsingCloses(client, name) {
    const ended = [];
    {
      await using _service = await client.serve(name, echo, { concurrency: 1 });
      await using subscription = await client.subscribe(name);
      await using watch = await client.watchMembers(name);
      await using scoped = new Client(url);
      assert.equal((await scoped.members(name, LONG)).length, 2);
      ended.push(subscription, watch, scoped);
    }
    const [subscription, watch, scoped] = ended;
    assert.deepEqual(await client.members(name, LONG), []);
    assert.deepEqual([await subscription.next(), await watch.next()], [{ done: true }, { done: true }]);
    await assert.rejects(scoped.members(name), { code: "closed" });
  },

  async libraryLoadsWithoutAsyncDispose() {
    const native = Symbol;
    globalThis.Symbol = Object.assign((name) => native(name), { for: native.for });
    const loading = import("../../../clients/javascript/client.js?without-async-dispose");
    const { prototype } = (await loading.finally(() => (globalThis.Symbol = native))).Client;
    assert.deepEqual(Object.getOwnPropertySymbols(prototype), [Symbol.for("Symbol.asyncDispose")]);
  },

  async waitForABrokerEndsWithItsSignalOrTheClient() {
    const client = new Client("http://127.0.0.1:1", { onError() {} });
    const signal = AbortSignal.timeout(50);
    const closed = assert.rejects(client.subscribe("news"), { code: "closed" });
    await assert.rejects(client.serve("echo", echo, { concurrency: 64, signal }), { name: "TimeoutError" });
    await client.close();
    await closed;
  },
};

// The process must end by itself once its clients are closed.
setTimeout(() => assert.fail("timed out"), 120_000).unref();
for (const [name, check] of Object.entries(checks)) {
  const errors = [];
  const client = new Client(url, { onError: (error) => errors.push(error) });
  await check(client, `${prefix}.${name}`, errors);
  await client.close();
}
