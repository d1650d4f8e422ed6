// Pushes and runs the jobs of queues.py with the JavaScript library. It takes the same arguments.

import { writeSync } from "node:fs";
import { resolve } from "node:path";
import { setTimeout as sleep } from "node:timers/promises";

const TENANT = "00000000-0000-0000-0000-000000000001";
const PLANNED_ERROR = new Error("planned");

const [sources, name, ...urls] = process.argv.slice(2);
const { Client } = await import(resolve(sources, "clients/javascript/index.js"));
const onError = (error) => error.cause === PLANNED_ERROR || console.error(error);
const client = new Client(urls, { tenant: TENANT, onError });
let stopping = false;

function record(...event) {
  writeSync(1, `\n${JSON.stringify([name, [event]])}\n`);
}

function runStep(job) {
  job.kv({ op: "incr", ns: "steps", key: job.key, delta: 1, forever: true });
  const fails = job.attempt <= job.payload.failures;
  record("attempt", job.key, job.partition, fails);
  if (fails) throw PLANNED_ERROR;
}

async function pushSteps(lane) {
  for (let n = 0; !stopping; n++) {
    const key = `${name}/${lane}/${n}`;
    const payload = { failures: n % 3 };
    await client.push("steps", payload, { key });
    record("step", lane, key);
    while (!(await client.kv.get("steps", key))) await sleep(100);
    await client.push("steps", payload, { key });
  }
}

process.stdin.on("end", () => (stopping = true)).resume();
await client.work("steps", runStep, { concurrency: 2 });
await Promise.all([0, 1, 2].map(pushSteps));
await client.close();
