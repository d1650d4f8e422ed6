// The operations of `client.kv` and `client.ephemeral`.

import { ephemeralAck } from "./acks.js";
import { QueenError } from "./errors.js";
import { LockHolder } from "./locks.js";
import { BOOLEAN, CALL_OPTIONS, COUNT, DURATION, FUNCTION, STRING } from "./options.js";
import { check, checkNames, checkOptions, segment } from "./options.js";
import { checkReceived } from "./payloads.js";
import { encodeKv, encodeTtl, incrOptions, keyOptions, versionOptions } from "./transactions.js";

const PUSH_OPTIONS = { partition: STRING, ttlMs: DURATION, ...CALL_OPTIONS };
const POP_OPTIONS = {
  group: STRING,
  partition: STRING,
  batch: COUNT,
  autoAck: BOOLEAN,
  waitMs: DURATION,
  ...CALL_OPTIONS,
};
const ACK_OPTIONS = { group: STRING, status: STRING, ...CALL_OPTIONS };
const QUEUES_OPTIONS = { prefix: STRING, after: STRING, limit: COUNT, ...CALL_OPTIONS };
const DEPTH_OPTIONS = { group: STRING, ...CALL_OPTIONS };
const LIST_OPTIONS = { ...CALL_OPTIONS, after: STRING, pageSize: COUNT };
const LOCK_OPTIONS = { ...CALL_OPTIONS, ttlMs: DURATION, waitMs: DURATION, limit: COUNT };
const INCR_FAILURES = { type: "its value is not a number", limit: "JavaScript cannot represent the sum" };

export function keyValueStore(requests) {
  const send = async (operation, options, request) =>
    (await requests.call("POST", "/api/v1/kv", { body: [operation], ...request }, options)).results[0];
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
      return new LockHolder(requests, name, options).run(callback, options.signal);
    },
  };
}

const toMessage = (payload = null) => ({ payload });
const oneMessage = (payload) => [toMessage(payload)];
const manyMessages = (payloads) => payloads.map(toMessage);

export function ephemeralQueues(requests, work) {
  function post(path, body, known, options, canResend = false) {
    checkNames({ queue: body.queue });
    return requests.call("POST", path, { known, body, canResend }, options);
  }
  const read = (path, query, known, options) => requests.call("GET", path, { known, query, canResend: true }, options);
  /** It is not `async`, which saves a promise. */
  function push(queue, toMessages, payloads, options = {}) {
    try {
      if (typeof queue !== "string") checkNames({ queue });
      checkOptions(options, PUSH_OPTIONS);
      const { partition, ttlMs, timeoutMs, signal } = options;
      const body = { queue, partition, ttlMs: encodeTtl(ttlMs), messages: toMessages(payloads) };
      return requests.send("POST", "/api/v1/ephemeral/push", { body, timeoutMs, signal, orderKey: queue });
    } catch (error) {
      return Promise.reject(error);
    }
  }
  return {
    work,
    push: (queue, payload, options) => push(queue, oneMessage, payload, options),
    pushMany: (queue, payloads, options) => push(queue, manyMessages, payloads, options),
    async pop(queue, options = {}) {
      // A query takes a value of any type as text.
      if ((queue ?? null) === null) throw new TypeError("queue must be a string");
      const { group, partition, batch, autoAck, waitMs } = options ?? {};
      const request = { known: POP_OPTIONS, query: { queue, group, partition, batch, autoAck }, waitMs };
      return checkReceived(await requests.call("GET", "/api/v1/ephemeral/pop", request, options)).messages;
    },
    async ack(queue, messages, options = {}) {
      const acks = messages.map((message) => ephemeralAck(message, options.status ?? "completed"));
      return (await post("/api/v1/ephemeral/ack", { queue, group: options.group, acks }, ACK_OPTIONS, options)).results;
    },
    configure: async (queue, fields, options) =>
      post("/api/v1/ephemeral/configure", { queue, options: fields }, CALL_OPTIONS, options, true),
    reset: async (queue, options) => post("/api/v1/ephemeral/reset", { queue }, CALL_OPTIONS, options),
    delete: async (queue, options) => requests.call("DELETE", `/api/v1/ephemeral/queue/${segment(queue)}`, {}, options),
    async queues(options) {
      const { prefix, after, limit } = options ?? {};
      return read("/api/v1/ephemeral/queues", { prefix, after, limit }, QUEUES_OPTIONS, options);
    },
    depth: async (queue, options) =>
      read(`/api/v1/ephemeral/queues/${segment(queue)}/depth`, { group: options?.group }, DEPTH_OPTIONS, options),
  };
}
