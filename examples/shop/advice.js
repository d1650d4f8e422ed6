// A Node.js worker that streams its reply, as a language model would. The page calls it directly.

import { readFileSync } from "node:fs";
import { setTimeout } from "node:timers/promises";
import { ApplicationError, Client } from "queen-rpc";

const products = new Map(Object.entries(JSON.parse(readFileSync(new URL("products.json", import.meta.url)))));

async function* advise(item, { subject, signal }) {
  const tea = products.get(item);
  if (!tea) throw new ApplicationError("unknown_item", "We do not sell that.");
  for (const word of `Hello, ${subject}! ${tea.name} is ${tea.note}. Steep it for three minutes.`.split(" ")) {
    await setTimeout(80, null, { signal });
    yield `${word} `;
  }
}

const client = new Client();
await client.serve("advice", advise, { concurrency: 16 });
await client.run();
