// Runs test commands on the JavaScript library. driver.rs describes the protocol.

import { once } from "node:events";
import { createRequire } from "node:module";
import { createInterface } from "node:readline";
import { inspect } from "node:util";

const { urls, ca, page, ...options } = JSON.parse(process.argv[2]);
const library = new URL("../../../clients/javascript/", import.meta.url);
// As a `page`, the library uses only the standard interface of a WebSocket.
if (page) globalThis.WebSocket = createRequire(library)("ws");
// The timers of a hidden page run once a minute.
if (page === "hidden") globalThis.setInterval = (callback) => setTimeout(callback, 60_000);
const entry = new URL(page ? "client.js" : "index.js", library);
const { ApplicationError, Client, QueenError } = await import(entry);

const events = [];
const controllers = {};
const consumers = {};
let watch, release;
const released = new Promise((resolve) => (release = resolve));

// The library logs what its callbacks throw, which here is every event.
console.error = () => {};

function recordAndThrow(event) {
  events.push(event);
  throw new Error("a callback failed");
}

const client = new Client(urls, {
  tls: { ca },
  shuffleUrls: false,
  onConnected: () => recordAndThrow("connected"),
  onDisconnected: async () => recordAndThrow("disconnected"),
  onError: (error) => recordAndThrow(`log: ${inspect(error)}`),
  ...options,
});

async function handle(queue, data, context) {
  for (const [name, value] of Object.entries(context.headers)) {
    context.replyHeaders[`echo-${name}`] = value;
  }
  if (data === "fail") throw new Error("out of stock");
  if (data === "panic") throw Object.create(null);
  if (data === "reject") throw new ApplicationError("sold_out", "no tea", { left: 0 });
  if (data === "deadline") return context.deadline - Date.now();
  if (data === "nan") return NaN;
  if (data === "block") {
    events.push("blocked");
    await released;
  }
  if (data === "close") await consumers[queue].close();
  if (data?.job !== undefined) {
    events.push(`job ${data.job}`);
    await new Promise((resolve) => setTimeout(resolve, 50));
  }
  if (data?.calls) {
    await client.request(data.calls, 1);
    await client.request(data.calls, 2, { timeoutMs: 600_000 });
    await client.publish("progress", 3);
  }
  if (data === "subject") return context.subject;
  if (data === "hang" || data === "stubborn") {
    events.push("started");
    context.signal.onabort = () => events.push("cancelled");
    await (data === "hang" ? once(context.signal, "abort") : released);
  }
  return data;
}

async function* generate({ count, padding = 0, then }, { signal }) {
  try {
    for (let index = 0; index < count; index++) {
      events.push("part");
      yield [index, "é".repeat(padding)];
    }
    if (then === "fail") throw new Error("out of stock");
    if (then === "hang") await once(signal, "abort");
  } finally {
    events.push("ended");
    if (then === "linger") await released;
  }
}

function toPayload(data) {
  if (data === "$nan") return { a: [NaN] };
  if (data === "$infinity") return Infinity;
  return data?.$bytes ? Buffer.from(data.$bytes) : data;
}

const fromPayload = (value) => (value instanceof Uint8Array ? { $bytes: [...value] } : value);

async function request({ queue, data, timeoutMs, headers, waitForResponder }, signal) {
  const options = { timeoutMs, headers, waitForResponder, signal };
  if (!headers) return fromPayload(await client.request(queue, toPayload(data), options));
  const reply = await client.requestWithHeaders(queue, toPayload(data), options);
  return { data: fromPayload(reply.payload), headers: reply.headers };
}

function requestMany({ queue, data, timeoutMs, headers }, signal) {
  return client.requestMany(queue, toPayload(data), { timeoutMs, headers, signal });
}

async function gather(call) {
  const replies = [];
  try {
    for await (const reply of call) {
      replies.push(reply instanceof QueenError ? { $error: reply.message } : fromPayload(reply));
    }
    return { replies, error: null, missing: null };
  } catch (error) {
    return { replies, error: describe(error).Err[0], missing: error.missing ?? null };
  }
}

async function requestStream({ queue, data, timeoutMs, waitForResponder, label }, signal) {
  const parts = [];
  try {
    const options = { timeoutMs, waitForResponder, signal };
    for await (const part of client.requestStream(queue, toPayload(data), options)) {
      parts.push(fromPayload(part));
      if (label === "leave") break;
      if (label !== "pause") continue;
      events.push("paused");
      await released;
    }
    return { parts, error: null };
  } catch (error) {
    return { parts, error: error.code };
  }
}

async function first(call) {
  for await (const reply of call) return fromPayload(reply);
}

async function execute(command, signal) {
  const { op, queue, data, timeoutMs, label, abandonAfterMs } = command;
  const keep = (consumer) => void (consumers[queue] = consumer);
  const serve = (broadcast) => {
    const handler = (data, context) => handle(queue, broadcast ? (label ?? data) : data, context);
    const options = { concurrency: data, broadcast, label, signal, abandonAfterMs };
    return client.serve(queue, handler, options).then(keep);
  };
  const next = () => consumers[queue].next().then(({ done, value }) => (done ? "$end" : value));
  const operations = {
    request: () => request(command, signal),
    requestInteger: () => request(command, signal).then(String),
    requestMany: () => gather(requestMany(command, signal)),
    requestFirst: () => first(requestMany(command, signal)),
    requestStream: () => requestStream(command, signal),
    serveStream: () => client.serve(queue, generate, { concurrency: data }).then(keep),
    publish: () => client.publish(queue, toPayload(data), { timeoutMs }),
    serve: () => serve(false),
    serveBroadcast: () => serve(true),
    subscribe: () => client.subscribe(queue, { label, signal }).then(keep),
    members: () => client.members(queue, { timeoutMs }),
    countMembers: async () => (await client.members(queue, { timeoutMs })).length,
    subscribeWithSubject: () => client.subscribe(queue, { withSubject: true }).then(keep),
    next,
    nextWithSubject: next,
    watch: async () => void (watch = await client.watchMembers(queue, { signal })),
    nextEvent: async () => {
      const { done, value } = await watch.next();
      return done ? "$end" : [value.type, value.member ?? value.members];
    },
    watched: () => watch.members,
    closeWatch: () => watch.close(),
    close: () => consumers[queue].close({ timeoutMs }),
    closeClient: () => client.close(),
    cancel: () => controllers[data].abort(),
    busy: () => void Atomics.wait(new Int32Array(new SharedArrayBuffer(4)), 0, 0, data),
    token: () => client.setToken(data),
    events: () => events,
    release,
  };
  const result = operations[op]();
  if (Array.isArray(data)) data.length = 0;
  return { Ok: (await result) ?? null };
}

function describe(error) {
  const { code, handlerCode, message, data } = error;
  if (handlerCode) return { Ok: { handlerCode, message, data } };
  const isInvalid = error instanceof TypeError || code === "invalid_reply";
  return { Err: [isInvalid ? "invalid" : String(code), message] };
}

const nullSubject = (key, value) => (key === "subject" ? (value ?? null) : value);

for await (const line of createInterface({ input: process.stdin })) {
  for (const [tag, command] of JSON.parse(line)) {
    controllers[tag] = new AbortController();
    execute(command, controllers[tag].signal)
      .catch(describe)
      .then((outcome) => console.log(JSON.stringify([tag, outcome], nullSubject)));
  }
}
process.exit();
