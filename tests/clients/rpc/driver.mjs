// Runs test commands on the JavaScript library. driver.rs describes the protocol.

import { createInterface } from "node:readline";
import { Client } from "../../../clients/javascript/index.js";

const { urls, ca, ...options } = JSON.parse(process.argv[2]);
const client = new Client(urls, { tls: { ca }, ...options });
const [controllers, consumers] = [{}, {}];
let release;
const released = new Promise((resolve) => (release = resolve));

async function handle(data) {
  if (data === "fail") throw new Error("out of stock");
  if (data === "panic") throw Object.create(null);
  if (data === "block") await released;
  return data;
}

async function execute({ op, queue, data, timeoutMs }, signal) {
  const keep = (consumer) => void (consumers[queue] = consumer);
  const operations = {
    request: () => client.request(queue, data, { timeoutMs, signal }),
    publish: () => client.publish(queue, data, { timeoutMs }),
    serve: () => client.serve(queue, handle, { concurrency: data }).then(keep),
    subscribe: () => client.subscribe(queue).then(keep),
    next: async () => (await consumers[queue].next()).value,
    close: () => consumers[queue].close(),
    cancel: () => controllers[data].abort(),
    busy: () => void Atomics.wait(new Int32Array(new SharedArrayBuffer(4)), 0, 0, data),
    token: () => client.setToken(data),
    release,
  };
  const result = operations[op]();
  if (Array.isArray(data)) data.length = 0;
  return { Ok: (await result) ?? null };
}

for await (const line of createInterface({ input: process.stdin })) {
  for (const [tag, command] of JSON.parse(line)) {
    controllers[tag] = new AbortController();
    execute(command, controllers[tag].signal)
      .catch((error) => ({ Err: [String(error.code), error.message] }))
      .then((outcome) => console.log(JSON.stringify([tag, outcome])));
  }
}
process.exit();
