// @ts-check
// The JavaScript client of the part `libraries`. ../library_turns.py describes the argument and the output.

import assert from "node:assert";
import { createRequire } from "node:module";
import { createInterface } from "node:readline";
import { setTimeout as sleep } from "node:timers/promises";
import { Client } from "../../../clients/javascript/index.js";

/** @typedef {(warmup: number, count: number) => Promise<object>} Turn */
/** @typedef {{ number: number }} Payload */

const GROUP = "workers";
const SERVICE = "echo";
/** @type {{ role: string, url: string, count: number, queues: string[], payload: Payload, large_bytes: number }} */
const { role, url, count: concurrency, queues, payload, large_bytes: largeBytes } = JSON.parse(process.argv[2]);
/** @type {number} */
const paceMs = 1000 * (JSON.parse(process.argv[2]).pace_s ?? 0);
const isValkey = url.startsWith("redis:");

/** Counts the messages of one turn, and times those after the warm-up. */
class Tally {
  #count;
  #sum = 0;
  #startedMs = 0;
  #endedMs = 0;

  constructor(warmup = 0, count = 0) {
    this.remaining = warmup + count;
    this.#count = count;
  }

  /** @param {Payload} message @returns Whether this was the last message. */
  add(message) {
    this.#sum += message.number;
    if (--this.remaining === this.#count) this.#startedMs = performance.now();
    else if (this.remaining === 0) this.#endedMs = performance.now();
    return this.remaining === 0;
  }

  result() {
    return { seconds: (this.#endedMs - this.#startedMs) / 1000, sum: this.#sum };
  }
}

/** @param {() => Promise<unknown>} operation @param {number} times */
async function repeat(operation, times) {
  for (let done = 0; done < times; done++) await operation();
}

/** @param {() => Promise<unknown>} action */
async function secondsOf(action) {
  const startedMs = performance.now();
  await action();
  return (performance.now() - startedMs) / 1000;
}

/** One connection, on which node-redis pipelines the commands of all tasks. */
function connectToValkey() {
  // With `require`, tsc can check this file where the package is not installed.
  const { createClient } = createRequire(import.meta.url)("@redis/client");
  return createClient({ url, RESP: 2, commandOptions: { timeout: undefined } }).connect();
}

/** @returns {Promise<Turn>} */
async function pushes() {
  const client = isValkey ? await connectToValkey() : new Client(url);
  const operations = Array.from({ length: concurrency }, (_, task) => {
    const queue = queues[task % queues.length];
    return isValkey ? () => client.rPush(queue, JSON.stringify(payload)) : () => client.ephemeral.push(queue, payload);
  });
  /** @param {number} count */
  const pushAll = (count) => Promise.all(operations.map((push) => repeat(push, count / concurrency)));
  return async (warmup, count) => {
    await pushAll(warmup);
    return { seconds: await secondsOf(() => pushAll(count)) };
  };
}

/** @returns {Promise<Turn>} */
async function streamLoop() {
  const valkey = await connectToValkey();
  const streams = queues.map((key) => ({ key, id: ">" }));
  return async (warmup, count) => {
    const tally = new Tally(warmup, count);
    while (tally.remaining > 0) {
      const acks = [];
      for (const { name, messages } of await valkey.xReadGroup(GROUP, "worker", streams, { COUNT: concurrency })) {
        const ids = [];
        for (const { id, message } of messages) {
          tally.add(JSON.parse(message.payload));
          ids.push(id);
        }
        acks.push(valkey.xAck(name, GROUP, ids));
      }
      await Promise.all(acks);
    }
    return tally.result();
  };
}

/** @returns {Promise<Turn>} */
async function workers() {
  let tally = new Tally();
  let opened = Promise.withResolvers();
  let ended = Promise.withResolvers();

  /** @param {{ payload: Payload }} job @returns {Promise<void> | undefined} */
  function handler(job) {
    if (tally.remaining === 0) return opened.promise.then(() => handler(job));
    if (tally.add(job.payload)) {
      opened = Promise.withResolvers();
      ended.resolve(undefined);
    }
  }

  const client = new Client(url);
  for (const queue of queues) await client.ephemeral.work(queue, handler, { concurrency, group: GROUP });
  return async (warmup, count) => {
    tally = new Tally(warmup, count);
    ended = Promise.withResolvers();
    opened.resolve(undefined);
    await ended.promise;
    return tally.result();
  };
}

/** @returns {Promise<Turn>} */
async function calls() {
  const client = new Client(url);
  const large = "x".repeat(largeBytes);
  /** @type {number[]} */
  let latenciesNs = [];

  async function call() {
    const sentMs = performance.now();
    const reply = /** @type {Payload} */ (await client.request(SERVICE, payload));
    assert(reply.number === payload.number);
    latenciesNs.push(Math.round((performance.now() - sentMs) * 1e6));
  }

  async function transfer() {
    if (role === "library-calls-beside-pushes") return void (await client.ephemeral.push(queues[0], large));
    const [message] = await client.ephemeral.pop(queues[0], { autoAck: true });
    assert(/** @type {string} */ (message.payload).length === largeBytes);
  }

  const pacedTransfer = paceMs ? () => Promise.all([sleep(paceMs), transfer()]) : transfer;

  /** @param {number} count */
  async function callBesideTransfers(count) {
    let isDone = false;
    const transfers = repeat(pacedTransfer, count).then(() => (isDone = true));
    while (!isDone) await call();
    await transfers;
  }

  await client.serve(SERVICE, (request) => request, { concurrency: 1 });
  const isAlone = role === "library-calls";
  return async (warmup, count) => {
    await repeat(isAlone ? call : transfer, warmup);
    latenciesNs = [];
    const seconds = await secondsOf(() => (isAlone ? repeat(call, count) : callBesideTransfers(count)));
    return { seconds, latencies_ns: latenciesNs };
  };
}

const start = { "library-push": pushes, "library-work": isValkey ? streamLoop : workers }[role] ?? calls;
const turn = await start();
console.log("ready");
for await (const line of createInterface({ input: process.stdin })) {
  const [warmup, count] = line.split(" ").map(Number);
  console.log(JSON.stringify(await turn(warmup, count)));
}
process.exit();
