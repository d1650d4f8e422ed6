// A worker for a durable queue. It needs only Node.js 18 or later.
//
//     node examples/worker.mjs [URL [QUEUE [LEASE_SECONDS]]]
//
// Replace `handle` with your job, and run more processes to work on more partitions at once.
// SIGTERM or Ctrl-C stops the worker after its current job. See docs/guides/durable-queues.md.

import { setTimeout as sleep } from "node:timers/promises";

const API = `${process.argv[2] ?? "http://127.0.0.1:6632"}/api/v1`;
const QUEUE = process.argv[3] ?? "jobs";
const LEASE_SECONDS = Number(process.argv[4] ?? 30);
const GROUP = "workers";
const TOKEN = process.env.QUEEN_TOKEN;
// An idle worker stops when its long poll ends.
const POLL_MS = 5000;

let stopping = false;

/**
 * Runs one job, and throws if it fails. A job can run twice, so make it idempotent. It must not
 * block the event loop, which also extends the lease. `signal` is aborted if the lease is lost.
 */
async function handle(job, signal) {
  if (job.fail) throw new Error("the job asked to fail");
  await sleep(1000 * (job.seconds ?? 0), null, { signal });
}

/** The broker is unreachable, overloaded or without its database. */
class TemporaryError extends Error {
  constructor(message, retryAfterMs = 0) {
    super(message);
    this.retryAfterMs = retryAfterMs;
  }
}

/** Sends a GET, or a POST if there is a body. Returns the response, or null for a 204. */
async function send(path, body) {
  const request = new Request(`${API}/${path}`, {
    method: body ? "POST" : "GET",
    headers: TOKEN ? { Authorization: `Bearer ${TOKEN}` } : {},
    body: body && JSON.stringify(body),
  });
  let response;
  let text;
  try {
    response = await fetch(request, { signal: AbortSignal.timeout(POLL_MS + 10_000) });
    text = await response.text();
  } catch (error) {
    throw new TemporaryError(error.cause?.message || error.message);
  }
  if (response.status === 429 || response.status >= 500) {
    const retryAfterSeconds = Number(response.headers.get("Retry-After")) || 0;
    throw new TemporaryError(`${response.status} ${text}`, 1000 * retryAfterSeconds);
  }
  if (!response.ok) throw new Error(`${response.status} ${text}`);
  return text ? JSON.parse(text) : null;
}

/** Like `send`, but retries temporary errors with backoff. Returns null if it gives up. */
async function sendWithRetries(path, body, shouldRetry) {
  for (let backoffMs = 100; shouldRetry(); backoffMs = Math.min(2 * backoffMs, 5000)) {
    try {
      return await send(path, body);
    } catch (error) {
      if (!(error instanceof TemporaryError)) throw error;
      console.log(`retrying: ${error.message}`);
      await sleep(Math.max(error.retryAfterMs, backoffMs * (0.5 + Math.random() / 2)));
    }
  }
  return null;
}

/** Waits for one message. Returns undefined if the poll ends without one. */
async function pop() {
  const query = new URLSearchParams({
    consumerGroup: GROUP,
    subscriptionMode: "all",
    batch: 1,
    leaseSeconds: LEASE_SECONDS,
    wait: true,
    timeout: POLL_MS,
  });
  const path = `pop/queue/${encodeURIComponent(QUEUE)}?${query}`;
  const response = await sendWithRetries(path, null, () => !stopping);
  return response?.messages[0];
}

/** Extends the lease, and aborts `job` if the lease has already ended. */
async function extendLease(message, job) {
  try {
    const result = await send(`lease/${message.leaseId}/extend`, { seconds: LEASE_SECONDS });
    if (!result.success) job.abort();
  } catch (error) {
    console.log(`cannot extend the lease: ${error.message}`);
  }
}

/** Reports the outcome. With the `leaseId`, a resent ack cannot affect another delivery. */
async function ack({ transactionId, partitionId, leaseId, consumerGroup }, outcome) {
  const body = { transactionId, partitionId, leaseId, consumerGroup, ...outcome };
  // The lease outlasts an outage, so only a worker that is stopping gives up.
  const deadline = performance.now() + 1000 * LEASE_SECONDS;
  const results = await sendWithRetries("ack", body, () => !stopping || performance.now() < deadline);
  // A rejected ack has status 200 too.
  if (!results?.[0].success) {
    console.log(`${transactionId}: the ack was not confirmed, so the job may run again`);
  } else if (results[0].dlq) {
    console.log(`${transactionId}: dead-lettered`);
  } else {
    console.log(`${transactionId}: ${outcome.status}`);
  }
}

async function processMessage(message) {
  console.log(`${message.transactionId}: started`);
  const job = new AbortController();
  // Three extensions per period, so that one failed request does not lose the lease.
  const extensions = setInterval(extendLease, (1000 * LEASE_SECONDS) / 3, message, job);
  let outcome = { status: "completed" };
  try {
    await handle(message.data, job.signal);
  } catch (error) {
    outcome = { status: "failed", error: String(error) };
  } finally {
    clearInterval(extensions);
  }
  await ack(message, outcome);
}

function stop() {
  stopping = true;
  // A second Ctrl-C ends the process at once. The delay skips a copy of the first from a launcher.
  setTimeout(() => process.off("SIGINT", stop), 500).unref();
}

process.on("SIGINT", stop);
process.on("SIGTERM", stop);
while (!stopping) {
  const message = await pop();
  if (message) await processMessage(message);
}
console.log("stopped");
