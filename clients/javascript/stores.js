// The operations of `client.kv` and `client.ephemeral`.

import { ephemeralAck } from "./acks.js";
import { checkNames, segment } from "./http.js";
import { BOOLEAN, COUNT, DURATION, STRING } from "./options.js";
import { checkReceived } from "./payloads.js";
import { encodeKv, encodeTtl, keyOptions } from "./transactions.js";

const POP_OPTIONS = { group: STRING, partition: STRING, batch: COUNT, autoAck: BOOLEAN, waitMs: DURATION };

export function keyValueStore(http) {
  async function run(operation, options, request) {
    checkNames({ namespace: operation.ns, key: operation.key });
    return (await http.call("POST", "/api/v1/kv", { body: [operation], ...request }, options)).results[0];
  }
  const put = async (op, namespace, key, value, { ttlMs, ...options } = {}) =>
    run(encodeKv({ op, namespace, key, value, ...keyOptions({ ttlMs }) }), options);
  return {
    async get(ns, key, options) {
      const { found, value } = await run({ op: "get", ns, key }, options, { canResend: true, read: { ns, key } });
      return found ? checkReceived(value) : undefined;
    },
    put: (...args) => put("put", ...args).then(() => {}),
    putIfAbsent: async (...args) => (await put("putIfAbsent", ...args)).applied,
    delete: async (ns, key, options) => (await run({ op: "delete", ns, key }, options)).applied,
  };
}

export function ephemeralQueues(http, work) {
  async function call(method, route, request, options) {
    if (request.body) checkNames({ queue: request.body.queue });
    return http.call(method, `/api/v1/ephemeral/${route}`, request, options);
  }
  function get(route, known, options, queue) {
    const { waitMs, timeoutMs, signal, ...parameters } = options ?? {};
    const query = { ...parameters, queue };
    return call("GET", route, { known, query, canResend: route !== "pop" }, options);
  }
  async function pushMany(queue, payloads, options = {}) {
    const messages = payloads.map((payload = null) => ({ payload }));
    const body = { queue, messages, partition: options.partition, ttlMs: encodeTtl(options.ttlMs) };
    return call("POST", "push", { known: { partition: STRING, ttlMs: DURATION }, body }, options);
  }
  return {
    work,
    pushMany,
    push: (queue, payload, options) => pushMany(queue, [payload], options),
    async pop(queue, options) {
      // A query takes a value of any type as text.
      if ((queue ?? null) === null) throw new TypeError("queue must be a string");
      return checkReceived(await get("pop", POP_OPTIONS, options, queue)).messages;
    },
    async ack(queue, messages, options = {}) {
      const acks = messages.map((message) => ephemeralAck(message, options.status ?? "completed"));
      const body = { queue, group: options.group, acks };
      return (await call("POST", "ack", { known: { group: STRING, status: STRING }, body }, options)).results;
    },
    configure: (queue, queueOptions, options) =>
      call("POST", "configure", { body: { queue, options: queueOptions }, canResend: true }, options),
    reset: (queue, options) => call("POST", "reset", { body: { queue } }, options),
    delete: async (queue, options) => call("DELETE", `queue/${segment(queue)}`, {}, options),
    queues: (options) => get("queues", { prefix: STRING, after: STRING, limit: COUNT }, options),
    depth: async (queue, options) => get(`queues/${segment(queue)}/depth`, { group: STRING }, options),
  };
}
