// A worker of transfers.py. transfer_worker.py does the same.

import { Client } from "../../../clients/javascript/index.js";

const client = new Client({ onError: (error) => console.error(error.message) });

async function apply(job) {
  const transfer = job.payload;
  const account = (await client.kv.get("accounts", job.partition)) ?? { balance: 0, entries: 0 };
  const isDebit = job.partition === transfer.from;
  const balance = account.balance + (isDebit ? -transfer.amount : transfer.amount);
  job.put("accounts", job.partition, { balance, entries: account.entries + 1 }, { ttlMs: 86_400_000 });
  job.push("ledger", { id: transfer.id, language: "javascript" }, { partition: job.partition });
  if (isDebit) job.push("transfers", transfer, { partition: transfer.to });
}

await client.work("transfers", apply, { concurrency: 4, leaseMs: 2000 });
await client.run();
