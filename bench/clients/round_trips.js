// Measures request/reply in JavaScript. bench/record.py describes the arguments and output.

import assert from "node:assert";
import { connect } from "@nats-io/transport-node";
import { Client } from "queen-rpc";

const [url, callers, seconds] = process.argv.slice(2);
const payload = "x".repeat(256);
let requester, responder, call;
if (url.startsWith("nats:")) {
  // By default, the client captures a stack trace for every request.
  const options = { servers: url, noAsyncTraces: true };
  [requester, responder] = [await connect(options), await connect(options)];
  const callback = (_error, request) => request.respond(request.data);
  responder.subscribe("echo", { queue: "workers", callback });
  await responder.flush();
  const bytes = Buffer.from(payload);
  call = () => requester.request("echo", bytes, { timeout: 10_000 });
} else {
  [requester, responder] = [new Client(url), new Client(url)];
  await responder.serve("echo", (data) => data);
  call = () => requester.request("echo", payload, { timeoutMs: 10_000 });
}

// The JIT compiler needs a longer warm-up.
const start = performance.now() + 3000 * seconds;
const end = start + 1000 * seconds;
const latencies = [];

async function caller() {
  for (let sent = 0; sent < end; ) {
    sent = performance.now();
    const reply = await call();
    assert((reply.data ?? reply).length === payload.length);
    if (sent >= start) latencies.push(Math.round((performance.now() - sent) * 1e6));
  }
}

await Promise.all(Array.from({ length: Number(callers) }, caller));
await Promise.all([requester.close(), responder.close()]);
console.log(JSON.stringify(latencies));
