// @ts-check
// The rows of the JavaScript library. client_process.py describes the protocol, and job.py the input.

import { createInterface } from "node:readline";
import { Client, Transaction } from "../../clients/javascript/index.js";

/** @typedef {{ key: string, partition: string, amount: number }} Item */
/** @typedef {{ feature: string, url: string, name: string, items: Item[] }} Job */
/** @typedef {(client: Client, job: Job) => Promise<string[] | number | void>} Row */

const CONCURRENCY = 16;
const BATCH = 500;
const LONG_MS = 300_000;
const PATIENT = { timeoutMs: LONG_MS };
const LASTING = { ttlMs: LONG_MS };

/** @type {<T, R>(values: T[], action: (value: T) => Promise<R>) => Promise<R[]>} */
const each = async (values, action) => {
  const results = new Array(values.length);
  const entries = values.entries();
  const run = async () => {
    for (const [index, value] of entries) results[index] = await action(value);
  };
  await Promise.all(Array.from({ length: CONCURRENCY }, run));
  return results;
};

/** @param {unknown[]} items */
const keys = (items) => items.map((item) => /** @type {Item} */ (item).key);
/** @param {boolean[]} results */
const count = (results) => results.filter(Boolean).length;
/** @param {unknown} item */
const echo = (item) => item;

/** @param {Item[]} items */
function* batches(items) {
  for (let start = 0; start < items.length; start += BATCH) yield items.slice(start, start + BATCH);
}

/** @param {AsyncIterator<unknown>[]} subscriptions Each is read once, and may be listed several times. */
async function readEach(subscriptions) {
  const received = [];
  for (const subscription of subscriptions) received.push((await subscription.next()).value);
  return received;
}

/**
 * @param {Pick<Client["ephemeral"], "work">} queues
 * @param {Job} job
 * @param {(message: any) => void} [write]
 */
async function workOff(queues, { name, items }, write) {
  /** @type {unknown[]} */
  const handled = [];
  const { promise, resolve } = Promise.withResolvers();
  /** @param {{ payload: unknown }} message */
  const handler = (message) => {
    write?.(message);
    if (handled.push(message.payload) === items.length) resolve(null);
  };
  const worker = await queues.work(name, handler, { concurrency: CONCURRENCY });
  await promise;
  await worker.close();
  return keys(handled);
}

/** @type {Record<string, Row>} */
const ROWS = {
  async call(client, { name, items }) {
    return keys(await each(items, (item) => client.request(name, item, PATIENT)));
  },
  async call_served(client, job) {
    await client.serve(job.name, echo, { concurrency: CONCURRENCY });
    return ROWS.call(client, job);
  },
  async call_routing_key(client, { name, items }) {
    const timeoutMs = LONG_MS;
    return keys(await each(items, (item) => client.request(name, item, { timeoutMs, routingKey: item.partition })));
  },
  async call_max_wait(client, { name, items }) {
    /** @param {Item} item */
    const options = (item) => ({ timeoutMs: LONG_MS, maxWaitMs: 60_000 + (item.amount % 60_000) });
    return keys(await each(items, (item) => client.request(name, item, options(item))));
  },
  async call_burst(client, { name, items }) {
    return keys(await Promise.all(items.map((item) => client.request(name, item, PATIENT))));
  },
  async reply_stream(client, { name }) {
    const parts = [];
    for await (const part of client.requestStream(name, 0, PATIENT)) parts.push(part);
    return keys(parts);
  },
  async broadcast(client, { name, items }) {
    await each(items, (item) => client.serve(name, () => item, { concurrency: 1, broadcast: true }));
    const replies = [];
    for await (const reply of client.requestMany(name, 0, PATIENT)) replies.push(reply);
    return keys(replies);
  },
  async many_services(client, { name, items }) {
    const services = await each(items, (item) => client.serve(`${name}.${item.key}`, echo, { concurrency: 1 }));
    const replies = await each(items, (item) => client.request(`${name}.${item.key}`, item, PATIENT));
    await each(services, (service) => service.close());
    return keys(replies);
  },
  async topic(client, { name, items }) {
    const subscription = await client.subscribe(name);
    await each(items, (item) => client.publish(name, item, LASTING));
    return keys(await readEach(items.map(() => subscription)));
  },
  async fan_out(client, { name, items }) {
    const subscriptions = await each(items, () => client.subscribe(name));
    await client.publish(name, items[0], LASTING);
    const received = await readEach(subscriptions);
    await each(subscriptions, (subscription) => subscription.close());
    return count(keys(received).map((key) => key === items[0].key));
  },
  async many_topics(client, { name, items }) {
    const subscriptions = await each(items, (item) => client.subscribe(`${name}.${item.key}`));
    await each(items, (item) => client.publish(`${name}.${item.key}`, item, LASTING));
    const received = await readEach(subscriptions);
    await each(subscriptions, (subscription) => subscription.close());
    return keys(received);
  },
  async member_list(client, { name }) {
    return (await client.members(name, PATIENT)).map((member) => String(member.label));
  },
  async member_watch(client, { name, items }) {
    const watch = await client.watchMembers(name);
    await watch.next();
    const joined = [];
    for (const item of items) {
      await client.subscribe(name, { label: item.key });
      joined.push((await watch.next()).value.member.label);
    }
    return joined;
  },
  async ephemeral_push(client, { name, items }) {
    await each(items, (item) => client.ephemeral.push(name, item));
  },
  async ephemeral_push_many(client, { name, items }) {
    for (const batch of batches(items)) await client.ephemeral.pushMany(name, batch);
  },
  async ephemeral_pop(client, { name }) {
    const popped = [];
    for (let messages; (messages = await client.ephemeral.pop(name, { batch: BATCH })).length > 0;) {
      await client.ephemeral.ack(name, messages);
      popped.push(...messages.map((message) => message.payload));
    }
    return keys(popped);
  },
  ephemeral_work: (client, job) => workOff(client.ephemeral, job),
  async push(client, { name, items }) {
    await each(items, (item) => client.push(name, item, { partition: item.partition }));
  },
  async push_many(client, { name, items }) {
    for (const batch of batches(items)) {
      const messages = batch.map((item) => ({ payload: item, partition: item.partition }));
      await client.pushMany(name, messages);
    }
  },
  work: workOff,
  work_in_order: workOff,
  work_with_writes: (client, job) =>
    workOff(client, job, (step) => step.put(job.name, step.key, step.payload, LASTING)),
  async transaction(client, { name, items }) {
    /** @param {Item} item */
    const commit = (item) => {
      const writes = new Transaction();
      writes.once(name, item.key, LASTING);
      writes.push(name, item, { partition: item.partition });
      return client.commit(writes);
    };
    return count(await each(items, commit));
  },
  async kv_put(client, { name, items }) {
    await each(items, (item) => client.kv.put(name, `k/${item.key}`, item, LASTING));
  },
  async kv_get(client, { name, items }) {
    return keys(await each(items, (item) => client.kv.get(name, `k/${item.key}`)));
  },
  async kv_put_if_version(client, { name, items }) {
    /** @param {Item} item */
    const replace = async (item) => {
      const { value, version } = await client.kv.getWithVersion(name, `k/${item.key}`);
      return client.kv.putIfVersion(name, `k/${item.key}`, value, { version, ttlMs: LONG_MS });
    };
    return count(await each(items, replace));
  },
  async kv_incr(client, { name, items }) {
    await each(items, (item) => client.kv.incr(name, item.partition, LASTING));
  },
  async kv_delete(client, { name, items }) {
    return count(await each(items, (item) => client.kv.delete(name, `k/${item.key}`)));
  },
  async kv_list(client, { name }) {
    const values = [];
    for await (const entry of client.kv.list(name, "k/")) values.push(entry.value);
    return keys(values);
  },
  lock: (client, { name, items }) => each(items, (item) => client.kv.lock(`${name}.${item.key}`, () => item.key)),
  async semaphore(client, { name, items }) {
    const slots = new Set();
    /** @type {(left: number) => Promise<void>} */
    const hold = async (left) => {
      if (left === 0) return;
      /** @param {{ slot: number }} permit */
      const holdRest = (permit) => {
        slots.add(permit.slot);
        return hold(left - 1);
      };
      await client.kv.lock(name, holdRest, { ttlMs: LONG_MS, limit: items.length });
    };
    await hold(items.length);
    return slots.size;
  },
  async timer_schedule(client, { name, items }) {
    await each(items, (item) => client.schedule(name, item, { key: item.key, delayMs: LONG_MS }));
  },
  async timer_cancel(client, { name, items }) {
    return count(await each(items, (item) => client.cancelTimer(name, item.key)));
  },
};

const lines = createInterface({ input: process.stdin })[Symbol.asyncIterator]();
/** @param {unknown} value */
const reply = (value) => console.log(JSON.stringify(value ?? null));

reply(Object.keys(ROWS));
let client;
for await (const line of lines) {
  /** @type {Job} */
  const job = JSON.parse(line);
  client ??= new Client(job.url);
  reply(null);
  await lines.next();
  const outcome = await ROWS[job.feature](client, job);
  reply(null);
  await lines.next();
  reply(outcome);
}
process.exit();
