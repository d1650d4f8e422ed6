// The operations of `client.kv` and `client.ephemeral`.

import { segment } from "./http.js";
import { BOOLEAN, CALL_OPTIONS, COUNT, DURATION, STRING, checkOptions } from "./options.js";
import { checkReceived } from "./payloads.js";
import { clampMs } from "./timers.js";
import { encodeKv, encodeTtl, toWrite } from "./transactions.js";

const POP_OPTIONS = { group: STRING, partition: STRING, batch: COUNT, waitMs: DURATION, autoAck: BOOLEAN };

export function keyValueStore(http) {
  async function run(op, fields, options) {
    const body = [encodeKv(toWrite(op, fields, options, CALL_OPTIONS))];
    return (await http.send("POST", "/api/v1/kv", body, { ...options, canResend: op === "get" })).results[0];
  }
  const write = async (op, fields, options) => (await run(op, fields, options)).applied;
  return {
    async get(namespace, key, options) {
      const { found, value } = await run("get", { namespace, key }, options);
      return found ? checkReceived(value) : undefined;
    },
    put: (namespace, key, value, options) => write("put", { namespace, key, value }, options).then(() => {}),
    putIfAbsent: (namespace, key, value, options) => write("putIfAbsent", { namespace, key, value }, options),
    delete: (namespace, key, options) => write("delete", { namespace, key }, options),
  };
}

export function ephemeralQueues(http, work) {
  /** `known` has the options of the operation, and `request` those of `Http.send`. */
  async function send(method, path, options = {}, { known, body = null, ...request } = {}) {
    checkOptions(options, { ...known, ...CALL_OPTIONS });
    return checkReceived(await http.send(method, `/api/v1/ephemeral/${path}`, body, { ...options, ...request }));
  }
  function read(path, options, known) {
    const query = { ...options, timeoutMs: null, signal: null };
    return send("GET", path, options, { known, query, canResend: true });
  }
  async function pushMany(queue, payloads, options = {}) {
    const messages = payloads.map((payload = null) => ({ payload }));
    const body = { queue, messages, partition: options.partition, ttlMs: encodeTtl(options.ttlMs) };
    return send("POST", "push", options, { known: { partition: STRING, ttlMs: DURATION }, body });
  }
  return {
    work,
    pushMany,
    push: (queue, payload, options) => pushMany(queue, [payload], options),
    async pop(queue, options = {}) {
      const { group, partition, batch, autoAck, waitMs } = options;
      const query = { queue, group, partition, batch, autoAck, wait: waitMs > 0, timeout: clampMs(waitMs) || null };
      return (await send("GET", "pop", options, { known: POP_OPTIONS, query })).messages;
    },
    async ack(queue, messages, options = {}) {
      const acks = messages.map(({ id, attempts }) => ({ id, attempts, status: options.status }));
      const body = { queue, group: options.group, acks };
      return (await send("POST", "ack", options, { known: { group: STRING, status: STRING }, body })).results;
    },
    configure: (queue, queueOptions, options) =>
      send("POST", "configure", options, { body: { queue, options: queueOptions }, canResend: true }),
    reset: (queue, options) => send("POST", "reset", options, { body: { queue } }),
    delete: async (queue, options) => send("DELETE", `queue/${segment(queue)}`, options),
    queues: (options) => read("queues", options, { prefix: STRING, after: STRING, limit: COUNT }),
    depth: async (queue, options) => read(`queues/${segment(queue)}/depth`, options, { group: STRING }),
  };
}
