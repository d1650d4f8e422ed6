// tests/lint.sh compiles this against the declarations of the JavaScript library. It is not run.

import type { EphemeralJob, ErrorCode, QueenError } from "../../../clients/javascript/index.js";
import { Client, Job, PermanentError, Transaction } from "../../../clients/javascript/index.js";

type Order = { total: number };

const client = new Client();

async function pay(job: Job<Order>) {
  const order = await client.kv.get<Order>("orders", job.partition, { signal: job.signal });
  if (job.payload.total < 0) throw new PermanentError("the total is negative");
  job.once("paid", job.key, { ttlMs: Infinity });
  job.put("orders", job.partition, { total: (order?.total ?? 0) + job.payload.total }, { ttlMs: 1000 });
  job.schedule("reminders", null, { key: job.partition, delayMs: 1000 });
}

const worker = await client.work("payments", pay, { concurrency: 8, leaseMs: 5000, timeoutMs: 60_000 });
await worker.close({ timeoutMs: 1000 });

{
  await using scoped = new Client();
  await using _service = await scoped.serve("sum", () => 1, { concurrency: 1 });
  await using _worker = await scoped.work("payments", pay, { concurrency: 1 });
  await using _subscription = await scoped.subscribe("news");
  await using _watch = await scoped.watchMembers("news");
}

const job = new Job({ total: 1 }, { partition: "ada" });
await pay(job);
job.writes[0].op satisfies string;
(await client.commit(new Transaction())) satisfies boolean;
(await client.pushMany("payments", [{ payload: 1, key: "first" }]))[0].status satisfies string;
(await client.http<{ total: number }>("GET", "/api/v1/dlq", null, { query: { limit: 1 } })).total satisfies number;
await client.ephemeral.ack("clicks", await client.ephemeral.pop<Order>("clicks", { waitMs: 1000 }));
await client.ephemeral.work("clicks", (job: EphemeralJob<Order>) => job.payload.total, { concurrency: 1 });

const { value, version } = await client.kv.getWithVersion<Order>("orders", "ada");
(await client.kv.putIfVersion("orders", "ada", value, { version, ttlMs: Infinity })) satisfies boolean;
(await client.kv.incr("logins", "ada", { max: 2, ttlMs: 1000 })) satisfies number | undefined;
for await (const entry of client.kv.list<Order>("orders", "a")) entry.value.total satisfies number;
(await client.kv.lock("report", (lock) => lock.commit(new Transaction()), { waitMs: 1000 })) satisfies boolean;
client.requestStream("chat", "hello", { routingKey: "ada", maxWaitMs: 1000 });

// @ts-expect-error: A broadcast has no routing key.
client.requestMany("chat", "hello", { routingKey: "ada" });
// @ts-expect-error: The concurrency is required.
await client.work("payments", pay, {});
// @ts-expect-error: A key needs a lifetime.
await client.kv.put("orders", "ada", 1, {});
// @ts-expect-error: An ephemeral job has no writes.
await client.ephemeral.work("clicks", pay, { concurrency: 1 });
// @ts-expect-error: The payload is not an order.
await pay(new Job("text"));

declare const error: QueenError;
error.code satisfies ErrorCode;
(error.code === "no_responders") satisfies boolean;
// @ts-expect-error: There is no such code.
(error.code === "no_responder") satisfies boolean;
