// Shows who is in a room. room.html does the same in a browser. Usage: node presence.js [URL]

import { setTimeout } from "node:timers/promises";
import { Client } from "queen-rpc";

const client = new Client(process.argv[2]);

async function online() {
  const names = (await client.members("room.7")).map(({ label }) => label?.name);
  return names.filter((name) => typeof name === "string").sort();
}

// A subscriber is a member until it closes or its connection fails. It needs no heartbeat.
await client.subscribe("room.7", { label: { name: "ada" } });
const bob = await client.subscribe("room.7", { label: { name: "bob" } });
console.log("online:", (await online()).join(", "));

await bob.close();
// The list can take up to a second to change.
while ((await online()).includes("bob")) await setTimeout(100);
console.log("online:", (await online()).join(", "));
await client.close();
