// Runs a backlog of jobs with our library or with BullMQ, and prints the jobs per second.
// The first argument is a key of `SYSTEMS`. ../workloads.py describes the second.

import assert from "node:assert";
import { setTimeout as sleep } from "node:timers/promises";
import { Queue, Worker } from "bullmq";
import { Redis } from "ioredis";
import { Client } from "../../../clients/javascript/index.js";

const QUEUE = "jobs";
const PUSH_BATCH = 500;
const TTL_S = 3600;
const RECORDS = [1000, 1001, 1002].map((id) => ({
  id,
  name: "Desk lamp",
  price: 24.5,
  tags: ["office"],
  inStock: true,
}));
const { url, count: concurrency, jobs, warmup_jobs: warmupJobs, writes } = JSON.parse(process.argv[3]);

function queen() {
  const client = new Client(url.replace("durable:", "http:"));
  return {
    push(payloads) {
      const messages = payloads.map((payload) => ({ payload }));
      return client.pushMany(QUEUE, messages);
    },
    work(onStart) {
      function handler(job) {
        onStart();
        if (writes) job.put("orders", String(job.payload.number), "paid", { ttlMs: 1000 * TTL_S });
      }
      return client.work(QUEUE, handler, { concurrency });
    },
    unfinished: async () => (await client.http("GET", `/api/v1/resources/queues/${QUEUE}/depth`)).pending,
  };
}

function bullmq(isTuned) {
  // `enableAutoPipelining` saves some CPU time, but lowers the rate.
  const connection = new Redis(url, { maxRetriesPerRequest: null });
  const queue = new Queue(QUEUE, { connection, defaultJobOptions: { removeOnComplete: isTuned } });
  return {
    push: (payloads) => queue.addBulk(payloads.map((data) => ({ name: "job", data }))),
    work(onStart) {
      async function handler(job) {
        onStart();
        if (writes) await connection.set(`orders:${job.data.number}`, "paid", "EX", TTL_S);
      }
      return new Worker(QUEUE, handler, { connection, concurrency });
    },
    unfinished: () => queue.getJobCountByTypes("waiting", "active", "failed"),
  };
}

const SYSTEMS = { queen, "bullmq-defaults": () => bullmq(false), "bullmq-tuned": () => bullmq(true) };
const system = SYSTEMS[process.argv[2]]();
const payloads = Array.from({ length: jobs }, (_, number) => ({ number, records: RECORDS }));
while (payloads.length) await system.push(payloads.splice(0, PUSH_BATCH));

const startedMs = [];
await new Promise((resolve) => system.work(() => startedMs.push(performance.now()) === jobs && resolve()));
while (await system.unfinished()) await sleep(10);
assert.equal(startedMs.length, jobs, "a job ran twice");
console.log((1000 * (jobs - warmupJobs)) / (startedMs.at(-1) - startedMs[warmupJobs - 1]));
