// The operations of `client.kv` and `client.ephemeral`.

import { ephemeralAck } from "./acks.js";
import { QueenError } from "./errors.js";
import { checkNames, segment } from "./http.js";
import { LockHolder } from "./locks.js";
import { BOOLEAN, CALL_OPTIONS, COUNT, DURATION, FUNCTION, STRING, check, checkOptions } from "./options.js";
import { checkReceived } from "./payloads.js";
import { encodeKv, encodeTtl, incrOptions, keyOptions, versionOptions } from "./transactions.js";

const POP_OPTIONS = { group: STRING, partition: STRING, batch: COUNT, autoAck: BOOLEAN, waitMs: DURATION };
const LIST_OPTIONS = { ...CALL_OPTIONS, after: STRING, pageSize: COUNT };
const LOCK_OPTIONS = { ...CALL_OPTIONS, ttlMs: DURATION, waitMs: DURATION, limit: COUNT };
const INCR_FAILURES = { type: "its value is not a number", limit: "JavaScript cannot represent the sum" };

export function keyValueStore(http) {
  const send = async (operation, options, request) =>
    (await http.call("POST", "/api/v1/kv", { body: [operation], ...request }, options)).results[0];
  const read = (operation, options) => send(operation, options, { canResend: true, read: operation });
  async function write(fields, checkFields, { timeoutMs, signal, ...options } = {}) {
    checkNames({ namespace: fields.namespace, key: fields.key });
    return send(encodeKv({ ...fields, ...checkFields(options) }), { timeoutMs, signal });
  }
  async function getWithVersion(namespace, key, options) {
    checkNames({ namespace, key });
    const { found, value, version } = await read({ op: "get", ns: namespace, key }, options);
    return found ? { value: checkReceived(value), version } : { value: undefined, version: 0 };
  }
  const put = (op, checkFields) => async (namespace, key, value, options) =>
    (await write({ op, namespace, key, value }, checkFields, options)).applied;
  return {
    getWithVersion,
    get: async (...args) => (await getWithVersion(...args)).value,
    put: (...args) => put("put", keyOptions)(...args).then(() => {}),
    putIfAbsent: put("putIfAbsent", keyOptions),
    putIfVersion: put("putIfVersion", versionOptions),
    async incr(namespace, key, options) {
      const { applied, value, reason } = await write({ op: "incr", namespace, key }, incrOptions, options);
      if (applied) return value;
      if (reason === "limit" && (options.min ?? options.max ?? null) !== null) return undefined;
      throw new QueenError("kv_precondition", `cannot add to "${key}": ${INCR_FAILURES[reason]}`);
    },
    async delete(namespace, key, options) {
      checkNames({ namespace, key });
      return (await send({ op: "delete", ns: namespace, key }, options)).applied;
    },
    async *list(namespace, prefix, options = {}) {
      checkNames({ namespace, prefix });
      checkOptions(options, LIST_OPTIONS);
      let { after, pageSize: limit, ...callOptions } = options;
      do {
        const page = await read({ op: "getPrefix", ns: namespace, prefix, after, limit }, callOptions);
        for (const { key, value, version } of page.rows) yield { key, value: checkReceived(value), version };
        after = page.nextAfter;
      } while (after !== null);
    },
    async lock(name, callback, options = {}) {
      checkNames({ name });
      check("the callback", callback, FUNCTION);
      checkOptions(options, LOCK_OPTIONS);
      return new LockHolder(http, name, options).run(callback, options.signal);
    },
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
