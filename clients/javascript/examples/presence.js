// Tells every member of a room who is online. Usage: node presence.js [URL]

import { Client } from "queen-rpc";

const client = new Client(process.argv[2]);
const members = { bob: await client.subscribe("room.7"), eve: await client.subscribe("room.7") };
// Repeat this as a heartbeat. The TTL keeps outdated ones from being delivered.
await client.publish("room.7", "ada", { ttlMs: 30_000 });
for (const [name, subscription] of Object.entries(members)) {
  console.log(name, "sees", (await subscription.next()).value);
}
await client.close();
