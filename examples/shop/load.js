// Requests quotes at a fixed rate, and prints the outcomes of each second. Usage: load.js [CALLS_PER_SECOND]

import { Client } from "queen-rpc";

const rate = Number(process.argv[2] ?? 20);
const client = new Client();
let outcomes = {};

async function call() {
  const reply = client.request("quotes", { item: "assam", count: 1, country: "DE" }, { timeoutMs: 1000 });
  const outcome = await reply.then(
    () => "ok",
    (error) => error.code,
  );
  outcomes[outcome] = (outcomes[outcome] ?? 0) + 1;
}

setInterval(call, 1000 / rate);
setInterval(() => {
  console.log(outcomes);
  outcomes = {};
}, 1000);
