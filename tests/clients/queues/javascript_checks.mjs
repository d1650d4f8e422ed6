// Checks the behavior of queues that is specific to JavaScript. Arguments: URL HTTPS_URL CERTIFICATE NAME.

import assert from "node:assert/strict";
import { AsyncLocalStorage } from "node:async_hooks";
import { subscribe, unsubscribe } from "node:diagnostics_channel";
import { getEventListeners, once } from "node:events";
import { cpSync, createReadStream, readFileSync } from "node:fs";
import { createServer } from "node:http";
import { createSecureServer } from "node:http2";
import { connect } from "node:net";
import { dirname, join } from "node:path";
import { pipeline } from "node:stream";
import { setTimeout as sleep } from "node:timers/promises";
import { Client, GapError, Job, QueenError, Transaction } from "../../../clients/javascript/index.js";

const [url, secureUrl, certificate, prefix] = process.argv.slice(2);
const LONG = { timeoutMs: 600_000 };

async function until(condition) {
  while (!(await condition())) await sleep(5);
}

async function listen(server) {
  await once(server.listen(0, "127.0.0.1").unref(), "listening");
  return `127.0.0.1:${server.address().port}`;
}

const checks = {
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
        await client.ephemeral.push(queue, 1, LONG);
        await client.close();
        assert.equal(tunnels.delete(new URL(target).host), Boolean(variable));
      }
    }
  },

  async requestsAvoidHttp2(_client, queue) {
    const [cert, key] = [certificate, join(dirname(certificate), "key")].map((path) => readFileSync(path));
    const versions = [];
    const server = createSecureServer({ cert, key, allowHTTP1: true }, ({ httpVersion }, response) => {
      versions.push(httpVersion);
      response.writeHead(201, { "content-type": "application/json" }).end('{"pushed":1}');
    });
    const client = new Client(`https://${await listen(server)}`, { tls: { ca: cert, servername: "queen.test" } });
    await client.ephemeral.push(queue, 1, LONG);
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
      client.http("GET", "@other.example/"),
      client.http("GET", "/health", { query: {} }),
    ];
    await Promise.all(attempts.map((attempt) => assert.rejects(attempt, TypeError)));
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
