// Shows who is in a room. chat/page.js does the same in a browser. Usage: node presence.js

import { Client } from "queen-rpc";

await using client = new Client();

// Other clients choose the labels, so a name can be missing.
const name = ({ label }) => (typeof label?.name === "string" ? label.name : "anonymous");

// A subscriber is a member until it closes or its connection fails. It needs no heartbeat.
const ada = await client.subscribe("room.7", { label: { name: "ada" } });
for await (const { type, members, member } of await client.watchMembers("room.7")) {
  // The list comes first, and again whenever changes may have been missed.
  if (type === "list") {
    console.log("online:", members.map(name).join(", "));
    await client.subscribe("room.7", { label: { name: "bob" } });
  } else if (type === "joined") {
    console.log("joined:", name(member));
    await ada.close();
  } else {
    console.log("left:", name(member));
    break;
  }
}
