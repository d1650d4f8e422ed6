// Runs one check for test_waiting_lists.py. The process must end by itself.

import assert from "node:assert/strict";
import { setMaxListeners } from "node:events";
import { setTimeout as sleep } from "node:timers/promises";
import { Call } from "../../../clients/javascript/calls.js";
import { Client } from "../../../clients/javascript/index.js";
import { WaitingLists } from "../../../clients/javascript/waiting_lists.js";

const [url, name] = process.argv.slice(2);
const CAPACITY = 200;
// Half of it outlasts any test, so no call is sent merely because it is due.
const HOURS_MS = 7_200_000;
const [client, other] = [new Client(url), new Client(url)];
const range = (length) => Array.from({ length }, (_, number) => number);

/** Returns promises of the replies or error codes. */
function start(caller, service, payloads, options) {
  const all = { timeoutMs: HOURS_MS, waitForResponder: true, ...options };
  return payloads.map((payload) => caller.request(service, payload, all).catch((error) => error.code));
}

const rejected = new Set();
const { onFailure } = Call.prototype;
Call.prototype.onFailure = function (error) {
  rejected.add(this);
  onFailure.call(this, error);
};

/** Waits until the broker has rejected `count` calls of both clients together. */
async function rejections(count) {
  while (rejected.size < count) await sleep(10);
}

const serve = () => other.serve("q", (payload) => payload, { concurrency: 8 });

/** Returns the list of the calls that are written from now on. */
function recordWrites() {
  const written = [];
  const { write } = Call.prototype;
  Call.prototype.write = function (...parameters) {
    written.push(this);
    write.apply(this, parameters);
  };
  return written;
}

const checks = {
  async timers() {
    const calls = start(client, "q", range(2000), { routingKey: "key" });
    await rejections(2000 - CAPACITY);
    assert.ok(process.getActiveResourcesInfo().filter((type) => type === "Timeout").length < 50);
    await serve();
    assert.deepEqual(await Promise.all(calls), range(2000));
  },

  async probes() {
    start(other, "q", range(CAPACITY + 1));
    start(client, "slow", range(CAPACITY));
    await rejections(1);
    const calls = start(client, "q", range(500));
    await rejections(501);
    await serve();
    assert.deepEqual(await Promise.all(calls), range(500));
  },

  async growth() {
    /** Returns the size of each burst of released calls, if none is rejected again or ends. */
    async function bursts(sent, waiting, dueAt) {
      const sizes = [];
      let released = 0;
      const resubmit = () => released++ || queueMicrotask(endBurst);
      const endBurst = () => {
        sizes.push(released);
        released = 0;
      };
      const calls = range(sent + waiting).map(() => ({ name: "q", backoffs: 0, dueAt, heapIndex: -1, resubmit }));
      const lists = new WaitingLists(calls);
      for (const call of calls.slice(sent)) lists.add(call);
      while (calls.some((call) => call.heapIndex >= 0)) await sleep(10);
      return sizes;
    }
    assert.deepEqual(await bursts(0, 4096, HOURS_MS), [64, 64, 128, 256, 512, 1024, 2048]);
    assert.deepEqual(await bursts(CAPACITY, 1000, 0), [64, 936]);
  },

  async window() {
    /** Returns how many of 1,000 calls have been released after each group of the 200 sent ones has ended. */
    async function releasedByEnds(groups, dueAt) {
      let released = 0;
      const resubmit = () => released++;
      const calls = range(1200).map(() => ({ name: "q", backoffs: 0, dueAt, heapIndex: -1, resubmit }));
      const lists = new WaitingLists(calls);
      for (const call of calls.splice(200)) lists.add(call);
      const counts = [];
      for (const size of groups) {
        for (const call of calls.splice(0, size)) lists.onEnded(call);
        await null; // No timer can run meanwhile.
        counts.push(released);
      }
      lists.releaseAll();
      return counts;
    }
    assert.deepEqual(await releasedByEnds([100, 1, 1], HOURS_MS), [0, 2, 4]);
    assert.deepEqual(await releasedByEnds([103], HOURS_MS), [6]);
    assert.deepEqual(await releasedByEnds([1, 2], 0), [1, 3]);
  },

  async order() {
    const calls = start(client, "q", range(CAPACITY));
    // A hundred seconds apart, in a scrambled order.
    const ranks = range(50).map((number) => (number * 37) % 50);
    for (const rank of ranks) calls.push(...start(client, "q", [rank], { timeoutMs: HOURS_MS + rank * 1e5 }));
    await rejections(50);
    const [late] = start(client, "q", ["late"], { maxWaitMs: 50 });
    assert.equal(await late, "service_overloaded");
    const written = recordWrites();
    await serve();
    await Promise.all(calls);
    assert.deepEqual(
      written.map((call) => Number(call.body.payload)),
      range(50),
    );
  },

  async ending() {
    const controller = new AbortController();
    setMaxListeners(0, controller.signal);
    const aborted = start(client, "q", range(1000), { signal: controller.signal });
    const closed = start(client, "r", range(1000));
    await rejections(2 * (1000 - CAPACITY));
    const written = recordWrites();
    controller.abort({ code: "aborted" });
    await client.close();
    assert.deepEqual(new Set(await Promise.all([...aborted, ...closed])), new Set(["aborted", "closed"]));
    assert.equal(written.length, 0);
  },
};

await checks[name]();
await Promise.all([client.close(), other.close()]);
