// Runs the commands of remote.py, which have the names and units of the Python library.

import { readFileSync } from "node:fs";
import { createInterface } from "node:readline";
import { Client, Job, PermanentError, QueenError, Transaction } from "../../../clients/javascript/index.js";

const DURATIONS = ["ttl", "delay", "lease", "timeout", "wait", "max_wait"];
const outcomes = [];
const workers = [];
const blocks = {};
const emit = (event) => console.log(JSON.stringify(event));
const camelCase = (name) => name.replace(/_(.)/g, (_, letter) => letter.toUpperCase());
console.warn = (log) => emit({ log });
const client = new Client({
  shuffleUrls: false,
  tls: process.env.CA_FILE && { ca: readFileSync(process.env.CA_FILE) },
  onError: (error) => emit({ log: `${error.code}: ${error.message} ${error.cause ?? ""}` }),
});

function translate(options) {
  const entry = ([name, value]) =>
    DURATIONS.includes(name) ? [`${camelCase(name)}Ms`, value && value * 1000] : [camelCase(name), value];
  return Object.fromEntries(Object.entries(options).map(entry));
}

function call(target, method, args, options) {
  const [name, inner] = camelCase(method).split(".");
  if (inner) return call(target[name], inner, args, options);
  return Object.keys(options).length > 0 ? target[name](...args, translate(options)) : target[name](...args);
}

function write(transaction, writes) {
  for (const each of writes) call(transaction, ...each);
  return transaction;
}

async function handler(job) {
  const { payload, partition, key, attempt } = job;
  const id = outcomes.length;
  emit({ job: { id, payload, partition, key, attempt } });
  job.signal.addEventListener("abort", () => emit({ cancelled: id }));
  const { writes, error } = await new Promise((resolve) => outcomes.push(resolve));
  write(job, writes);
  if (error) throw error === "permanent" ? new PermanentError(error) : new Error(error);
}

/** See test_closing.py. */
async function* relay(steps) {
  for (const [step, name] of steps) {
    if (step === "close") {
      await client.close();
      continue;
    }
    const onGap = () => emit({ log: `gap in ${name}` });
    const feed = await (step === "watch" ? client.watchMembers(name) : client.subscribe(name, { onGap }));
    if (step === "watch") await feed.next();
    emit({ log: `reading ${name}` });
    const { value, done } = await feed.next();
    if (!done) yield step === "watch" ? value.type : value;
  }
}

async function collect(steps) {
  const items = [];
  for await (const item of relay(steps)) items.push(item);
  return items;
}

async function startRelays(name, jobOptions) {
  await client.serve(`${name}-stream`, relay, { concurrency: 1, abandonAfterMs: 3_600_000 });
  await client.serve(`${name}-reply`, collect, { concurrency: 1 });
  await client.work(`${name}-jobs`, (job) => collect(job.payload), {
    concurrency: 1,
    leaseMs: 3_600_000,
    ...jobOptions,
  });
  await client.ephemeral.work(`${name}-ephemeral`, (job) => collect(job.payload), { concurrency: 1 });
}

/** Runs the callback of a lock until `end_block`. See test_locks.py. */
function holdLock(name, options) {
  const controller = new AbortController();
  const block = (blocks[name] = { controller });
  const callback = (lock) => {
    block.lock = lock;
    emit({ log: `holding ${name}` });
    return new Promise((resolve, reject) => {
      block.end = (error) => (error ? reject(new Error(error)) : resolve(lock.token));
      lock.signal.addEventListener("abort", () => reject(lock.signal.reason));
    });
  };
  return client.kv.lock(name, callback, { ...translate(options), signal: controller.signal });
}

async function toArray(iterator) {
  const items = [];
  for await (const item of iterator) items.push(item);
  return items;
}

/** Replies with `label`, or with the reply to a request whose options are the payload. */
const route = (label) => (nested) => (nested ? client.request(nested[0], null, translate(nested[1])) : label);

async function execute(method, args, options) {
  switch (method) {
    case "start_relays":
      return startRelays(...args, translate(options));
    case "hold_lock":
      return holdLock(...args, options);
    case "end_block":
      return blocks[args[0]].end(args[1]);
    case "cancel_lock":
      blocks[args[0]].controller.abort(new QueenError("cancelled", "cancelled"));
      return blocks[args[0]].end?.("cancelled");
    case "commit_in_block":
      return blocks[args[0]].lock.commit(write(new Transaction(), args[1]));
    case "kv.get_with_version":
      return Object.values(await call(client, method, args, options)).map((value) => value ?? null);
    case "kv.list":
      return (await toArray(call(client, method, args, options))).map(Object.values);
    case "request_stream":
      return toArray(call(client, method, args, options));
    case "serve_label":
      await client.serve(args[0], route(args[1]), options);
      return null;
    case "subscribe":
      await client.subscribe(...args);
      return null;
    case "work":
    case "ephemeral.work":
      workers.push(await call(client, method, [...args, handler], options));
      return null;
    case "close_worker":
      return call(workers.pop(), "close", [], options);
    case "serve":
      await client.serve(...args, (payload) => payload, options);
      return null;
    case "commit":
      return call(client, method, [write(new Transaction(), ...args)], options);
    case "push_many":
      return call(client, method, [args[0], args[1].map(translate)], options);
    case "build_job": {
      const { payload, partition, attempt, writes } = write(new Job(args[0], options), args[1]);
      return { payload, partition, attempt, writes };
    }
    default:
      return call(client, method, args, options);
  }
}

process.stdin.on("end", () => process.exit(1));
createInterface({ input: process.stdin }).on("line", async (line) => {
  const command = JSON.parse(line);
  if ("finish" in command) return outcomes[command.finish](command);
  try {
    emit({ id: command.id, result: (await execute(...command.call)) ?? null });
  } catch (error) {
    const code = error instanceof QueenError ? error.code : "invalid";
    emit({ id: command.id, error: `${error.permanent ? "permanent " : ""}${code}: ${error.stack}` });
  }
});
emit({ ready: true });
await client.run();
// The process exits only if the library has left no timer or socket active.
process.stdin.destroy();
