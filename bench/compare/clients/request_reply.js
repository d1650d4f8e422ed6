// The JavaScript clients of the benchmarks. ../workloads.py describes the argument and the output.

import assert from "node:assert";
import { connect } from "@nats-io/transport-node";
import { Client } from "../../../clients/javascript/index.js";

const QUEUE = "service.0";
const RECORDS = [1000, 1001, 1002].map((id) => ({
  id,
  name: "Desk lamp",
  price: 24.5,
  tags: ["office"],
  inStock: true,
}));
const job = JSON.parse(process.argv[2]);
const { role, url, count, warmup_s: warmupS, duration_s: durationS } = job;
// The payload of every call, unless that is JSON.
const data = job.payload_bytes ? new Uint8Array(job.payload_bytes).fill(120) : null;
const isNats = url.startsWith("nats:");
// By default, the NATS client captures a stack trace for every request.
const client = isNats ? await connect({ servers: url, noAsyncTraces: true }) : new Client(url);

async function echo() {
  if (isNats) {
    const callback = (_error, request) => request.respond(data ? request.data : JSON.stringify(request.json()));
    client.subscribe(QUEUE, { queue: "workers", callback });
    await client.flush();
  } else {
    await client.serve(QUEUE, (payload) => payload, { concurrency: 64 });
  }
  return "ready";
}

async function call(payload) {
  if (!isNats) return await client.request(QUEUE, payload, { timeoutMs: 10_000 });
  const reply = await client.request(QUEUE, data ?? JSON.stringify(payload), { timeout: 10_000 });
  return data ? reply.data : reply.json();
}

async function closedLoop() {
  await call(data ?? {});
  const start = performance.now() + 1000 * warmupS;
  const end = start + 1000 * durationS;
  setTimeout(() => console.log("start"), 1000 * warmupS);
  const latencies = [];

  async function caller() {
    for (let number = 0; ; number++) {
      const sent = performance.now();
      if (sent >= end && latencies.length > 0) return;
      const reply = await call(data ?? { number, records: RECORDS });
      if (data) assert(reply.length === data.length);
      else assert(reply.number === number && reply.records.length === RECORDS.length);
      if (sent >= start) latencies.push(Math.round((performance.now() - sent) * 1e6));
    }
  }

  await Promise.all(Array.from({ length: count }, caller));
  return JSON.stringify(latencies);
}

console.log(role === "echo" ? await echo() : await closedLoop());
