// The soak test's client for the JavaScript library. client.py describes what each client does.

import { writeSync } from "node:fs";
import { setTimeout as sleep } from "node:timers/promises";
import { isDeepStrictEqual } from "node:util";
import { Client, QueenError } from "../../clients/javascript/index.js";

const QUEUES = 4;
const TIMEOUT = { timeoutMs: 10_000 };
const STREAM_TIMEOUT = { timeoutMs: 20_000 };
const ID_BYTES = 40;
const TENANT = "00000000-0000-0000-0000-000000000001";

const [name, ...urls] = process.argv.slice(2);
const client = new Client(urls, { tenant: TENANT });
const events = [];
let stopping = false;

function flush() {
  writeSync(1, `\n${JSON.stringify([name, events.splice(0)])}\n`);
}

async function echo(request) {
  events.push(["ran", request.id]);
  if (request.slow) await sleep(100);
  return { echo: request };
}

function echoBytes(request) {
  events.push(["ran", Buffer.from(request.subarray(0, ID_BYTES)).toString().trimEnd()]);
  return request;
}

async function* parts(request) {
  events.push(["ran", request.id]);
  for (let index = 0; index < request.count; index++) yield [index, request];
}

async function call(id, n) {
  const request = { id, slow: n % 100 === 99, text: 'é"'.repeat(n % 64) };
  const reply = await client.request(`call.${n % QUEUES}`, request, TIMEOUT);
  return isDeepStrictEqual(reply, { echo: request });
}

async function large(id, n) {
  const request = Buffer.from(id.padEnd(ID_BYTES) + `${id},`.repeat((n * 7919) % 50_000));
  return request.equals(await client.request(`large.${n % QUEUES}`, request, TIMEOUT));
}

async function stream(id, n) {
  const request = { id, count: (n * 37) % 100, text: "x".repeat((n % 7) * 1000) };
  let index = 0;
  for await (const part of client.requestStream(`stream.${n % QUEUES}`, request, STREAM_TIMEOUT)) {
    if (!isDeepStrictEqual(part, [index, request])) return false;
    if (n % 11 === 10 && index === 5) return true;
    index++;
  }
  return index === request.count;
}

/** Records the end of an operation, and returns whether it succeeded. */
async function attempt(kind, lane, id, operation) {
  const start = performance.now();
  let outcome;
  try {
    outcome = (await operation) === false ? "corrupt" : "ok";
  } catch (error) {
    if (!(error instanceof QueenError)) throw error;
    outcome = error.code;
  }
  events.push([kind, lane, id, outcome, Math.round(performance.now() - start)]);
  if (outcome !== "ok") await sleep(50);
  return outcome === "ok";
}

async function makeCalls(operation, lane) {
  for (let n = 0; !stopping; n++) {
    const id = `${name}/${operation.name}${lane}/${n}`;
    await attempt(operation.name, lane, id, operation(id, n));
  }
}

async function publish(topic) {
  for (let series = 0, n = 0; !stopping;) {
    const id = `${name}/${topic}.${series}/${n++}`;
    const publishing = client.publish(`topic.${topic}`, id, TIMEOUT);
    if (!(await attempt("publish", topic, id, publishing))) [series, n] = [series + 1, 0];
  }
}

async function follow(subscription, topic) {
  let count = 0;
  for await (const id of subscription) {
    events.push(["message", topic, id]);
    count++;
    if (topic === 0 && count % 5000 === 0) await sleep(5000, null, { ref: false });
  }
}

setInterval(flush, 200).unref();
process.stdin.on("end", () => (stopping = true)).resume();
const lanes = [];
for (let queue = 0; queue < QUEUES; queue++) {
  await client.serve(`call.${queue}`, echo, { concurrency: 16 });
  await client.serve(`large.${queue}`, echoBytes, { concurrency: 2 });
  await client.serve(`stream.${queue}`, parts, { concurrency: 2 });
  const onGap = () => events.push(["gap", queue]);
  follow(await client.subscribe(`topic.${queue}`, { onGap }), queue);
  lanes.push(publish(queue));
}
for (const [operation, count] of [
  [call, 16],
  [large, 1],
  [stream, 2],
]) {
  for (let lane = 0; lane < count; lane++) lanes.push(makeCalls(operation, lane));
}
await Promise.all(lanes);
await client.close();
flush();
