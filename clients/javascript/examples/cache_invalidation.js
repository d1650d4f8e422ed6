// Evicts a changed key from every cache. Usage: node cache_invalidation.js

import { setTimeout } from "node:timers/promises";
import { Client } from "queen-rpc";

const client = new Client();
const database = { tea: 3, coffee: 4 };
// Without its own timeout, a load that a handler starts would be cancelled with that handler.
const loadPrice = (key) => client.request("catalog.price", key, { timeoutMs: 5000 });

// Holds the promise of each value. Evicting a key thereby also discards a load in progress, which
// may have read the old value.
const cache = new Map();

function price(key) {
  if (!cache.has(key)) {
    const load = loadPrice(key);
    cache.set(key, load);
    load.catch(() => {
      if (cache.get(key) === load) cache.delete(key);
    });
  }
  return cache.get(key);
}

async function evict(changes) {
  for await (const key of changes) cache.delete(key);
}

await client.serve("catalog.price", (key) => database[key], { concurrency: 1 });
// Subscribe before filling the cache. At a gap, any key may have changed.
const changes = await client.subscribe("prices.changed", { onGap: () => cache.clear() });
const evicting = evict(changes);
await price("tea");
await price("coffee");

// The writer publishes the key after it has updated the database.
database.tea = 5;
await client.publish("prices.changed", "tea");

while (cache.has("tea")) await setTimeout(10);
console.log("cached:", ...cache.keys());
await client.close();
await evicting;
