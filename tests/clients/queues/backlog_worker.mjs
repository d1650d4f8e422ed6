// Runs jobs that make the writes in their payload, and then closes. Arguments: URL QUEUE COUNT.

import { Client } from "../../../clients/javascript/index.js";

const [url, queue, count] = process.argv.slice(2);
const client = new Client(url);
let started = 0;
const allStarted = Promise.withResolvers();

function handler(job) {
  for (const [method, values, { ttl, ...options }] of job.payload) {
    job[method](...values, ttl ? { ...options, ttlMs: 1000 * ttl } : options);
  }
  if (++started === Number(count)) allStarted.resolve();
}

await client.work(queue, handler, { concurrency: 64 });
await allStarted.promise;
await client.close();
