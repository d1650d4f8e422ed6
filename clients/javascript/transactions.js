// Durable writes as plain data, and their encoding for the broker.

import { QueenError } from "./errors.js";
import { DURATION, STRING, check, checkOptions } from "./options.js";
import { toJson } from "./payloads.js";
import { randomId } from "./platform.js";

const LIFETIME = { ttlMs: DURATION };
const MESSAGE = { partition: STRING, key: STRING, ttlMs: DURATION };
const TIMER = { ...MESSAGE, delayMs: DURATION };
const OPTIONS = { push: MESSAGE, schedule: TIMER, put: LIFETIME, putIfAbsent: LIFETIME, once: LIFETIME };

/** Checks the arguments of a write and returns a copy, without the `otherOptions`. */
export function toWrite(op, fields, options = {}, otherOptions = {}) {
  checkOptions(options, { ...OPTIONS[op], ...otherOptions });
  const write = { op, ...fields };
  for (const name in OPTIONS[op]) if ((options[name] ?? Infinity) !== Infinity) write[name] = options[name];
  for (const name of ["queue", "namespace", "key"]) if (name in write) check(`the ${name}`, write[name], STRING);
  if (OPTIONS[op] === LIFETIME && options.ttlMs === undefined) {
    throw new TypeError("the option ttlMs is required; use Infinity for a key that never expires");
  }
  if (op === "schedule" && !("key" in write && "delayMs" in write)) {
    throw new TypeError("the options key and delayMs are required");
  }
  return JSON.parse(toJson(write));
}

export const encodeTtl = (ms) => ((ms ?? Infinity) === Infinity ? undefined : Math.ceil(ms));

export function encodePush({ queue, payload = null, partition, key = randomId(), ttlMs }) {
  return { queue, payload, partition, transactionId: key, ttlMs: encodeTtl(ttlMs) };
}

export function encodeKv({ op, namespace: ns, key, value = null, ttlMs, operation }) {
  if (OPTIONS[op] !== LIFETIME) return operation ?? { op, ns, key };
  const lifetime = ttlMs === undefined ? { forever: true } : { ttlSeconds: Math.ceil(ttlMs / 1000) };
  if (op !== "once") return { op, ns, key, value, ...lifetime };
  // The value shows whether an existing marker is from an earlier attempt of the same commit.
  return { op: "putIfAbsent", ns, key, value: randomId(), required: true, ...lifetime };
}

export function encodeTimer({ op, queue, payload, key: timerKey, delayMs, partition, ttlMs }) {
  if (op === "cancelTimer") return { op: "cancel", queue, timerKey };
  const bytes = new TextEncoder().encode(toJson(payload));
  const base64 = btoa(Array.from(bytes, (byte) => String.fromCharCode(byte)).join(""));
  return { op, queue, timerKey, delayMs, partition, ttlMs: encodeTtl(ttlMs), txn: randomId(), payload: base64 };
}

/** Returns false if a once marker existed, and throws for any other rollback. */
export async function commit(http, writes, acks, options) {
  const select = (...ops) => writes.filter(({ op }) => ops.includes(op));
  const items = select("push").map(encodePush);
  const markers = select("once").map(encodeKv);
  const body = {
    operations: items.length ? [...acks, { type: "push", items }] : acks,
    kv: [...markers, ...select("put", "putIfAbsent", "delete", "kv").map(encodeKv)],
    timers: select("schedule", "cancelTimer").map(encodeTimer),
  };
  const result = await http.send("POST", "/api/v1/transaction", body, { canResend: markers.length > 0, ...options });
  if (result.success) return true;
  const marker = result.reason === "kv_precondition" && markers[result.failedIndex - acks.length - items.length];
  if (marker) return result.value === marker.value;
  throw new QueenError(result.reason, result.error);
}

export class Transaction {
  writes = [];

  push(queue, payload, options) {
    this.#add("push", { queue, payload }, options);
  }

  put(namespace, key, value, options) {
    this.#add("put", { namespace, key, value }, options);
  }

  putIfAbsent(namespace, key, value, options) {
    this.#add("putIfAbsent", { namespace, key, value }, options);
  }

  delete(namespace, key) {
    this.#add("delete", { namespace, key });
  }

  once(namespace, key, options) {
    this.#add("once", { namespace, key }, options);
  }

  kv(operation) {
    this.#add("kv", { operation });
  }

  schedule(queue, payload, options) {
    this.#add("schedule", { queue, payload }, options);
  }

  cancelTimer(queue, key) {
    this.#add("cancelTimer", { queue, key });
  }

  #add(op, fields, options) {
    if (Object.isFrozen(this.writes))
      throw new QueenError("closed", "the job has ended; write before its handler returns");
    this.writes.push(toWrite(op, fields, options));
  }
}

export class EphemeralJob {
  constructor(payload, { partition = "Default", key, attempt = 1, subject, signal } = {}) {
    Object.assign(this, { payload, partition, key, attempt, subject, signal: signal ?? new AbortController().signal });
  }
}

export class Job extends Transaction {
  constructor(payload, fields) {
    super();
    Object.assign(this, new EphemeralJob(payload, fields));
  }
}
