// Measures the latency that `queen reply --http` adds. One caller makes one call at a time to the same
// handler over direct HTTP, as a library worker, and behind the bridge. The three take turns.
import { fork, spawn } from "node:child_process";
import { once } from "node:events";
import { Agent, createServer, request } from "node:http";
import { json } from "node:stream/consumers";
import { fileURLToPath } from "node:url";
import { Client } from "../../clients/javascript/index.js";

const ROUNDS = 10;
const ORDER = { item: "tea", count: 2 };
const quote = (order) => ({ price: 3 * order.count });

async function listen(handler) {
  const server = createServer(handler).listen(0, "127.0.0.1");
  await once(server, "listening");
  return server;
}

async function serve() {
  const server = await listen(async (incoming, response) => {
    response.setHeader("Content-Type", "application/json");
    response.end(JSON.stringify(quote(await json(incoming))));
  });
  await new Client().serve("library", quote, { concurrency: 1 });
  process.send(`http://127.0.0.1:${server.address().port}/`);
}

async function measure(routes, calls) {
  const samples = Object.fromEntries(Object.keys(routes).map((name) => [name, []]));
  // Round 0 is the warm-up.
  for (let round = 0; round <= ROUNDS; round++) {
    for (const [name, call] of Object.entries(routes)) {
      for (let count = 0; count < calls / ROUNDS; count++) {
        const start = performance.now();
        if ((await call()).price !== 6) throw new Error(`${name}: wrong reply`);
        if (round > 0) samples[name].push(1000 * (performance.now() - start));
      }
    }
  }
  const rows = Object.entries(samples).map(([name, times]) => {
    times.sort((a, b) => a - b);
    const at = (share) => Math.round(times[Math.floor(share * times.length)]);
    return [name, { "p50 (µs)": at(0.5), "p99 (µs)": at(0.99) }];
  });
  console.table(Object.fromEntries(rows));
}

async function main(queen, calls = 20_000) {
  const reserved = await listen();
  const { port } = reserved.address();
  await once(reserved.close(), "close");
  const url = `http://127.0.0.1:${port}`;
  const children = [];
  process.on("exit", () => {
    for (const child of children) child.kill("SIGKILL");
  });
  const start = (args, env) => children.push(spawn(queen, args, { env, stdio: "inherit" }));
  start([], { PORT: port, QUEEN_DURABLE: "off", QUEEN_SHARDS: 1, QUEEN_PIN: "off", QUEEN_LOG: "error" });
  const worker = fork(fileURLToPath(import.meta.url), { env: { QUEEN_URL: url } });
  children.push(worker);
  const [target] = await once(worker, "message");
  start(["reply", "bridge", "--http", target, "--slots", "1"], { QUEEN_URL: url });

  const client = new Client(url);
  const agent = new Agent({ keepAlive: true });
  const routes = {
    "direct HTTP": async () => {
      const [response] = await once(request(target, { method: "POST", agent }).end(JSON.stringify(ORDER)), "response");
      return json(response);
    },
    "library worker": () => client.request("library", ORDER),
    bridge: () => client.request("bridge", ORDER, { waitForResponder: true }),
  };
  await measure(routes, Number(calls));
  process.exit();
}

await (process.send ? serve() : main(...process.argv.slice(2)));
