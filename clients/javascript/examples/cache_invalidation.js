// Evicts a changed key from every cache. Usage: node cache_invalidation.js [URL]

import { Client } from "queen-rpc";

const client = new Client(process.argv[2]);
// Each application server subscribes before it fills its cache, so it misses no change.
const changes = await client.subscribe("prices.changed");
const cache = new Map(Object.entries({ tea: 3, coffee: 4 }));

// The writer publishes the key after it has updated the database.
await client.publish("prices.changed", "tea");

for await (const key of changes) {
  cache.delete(key);
  break; // A real server keeps reading.
}
console.log("cached:", ...cache.keys());
await client.close();
