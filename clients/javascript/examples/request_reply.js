// Calls a service. Usage: node request_reply.js

import { Client } from "queen-rpc";

await using client = new Client();
await client.serve("sum", ([a, b]) => a + b, { concurrency: 1 });
console.log(`2 + 3 = ${await client.request("sum", [2, 3], { timeoutMs: 30_000 })}`);
