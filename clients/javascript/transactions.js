// Durable writes as plain data, and their encoding for the broker.

import { QueenError } from "./errors.js";
import { DURATION, STRING, checkOptions } from "./options.js";
import { toJson } from "./payloads.js";
import { randomId } from "./platform.js";

const LIFETIME = { ttlMs: DURATION };
const MESSAGE = { partition: STRING, key: STRING, ttlMs: DURATION };
/** The parameters and options of each method of a `Transaction`. */
const WRITES = {
  push: { parameters: ["queue", "payload"], known: MESSAGE },
  put: { parameters: ["namespace", "key", "value"], known: LIFETIME },
  putIfAbsent: { parameters: ["namespace", "key", "value"], known: LIFETIME },
  delete: { parameters: ["namespace", "key"] },
  once: { parameters: ["namespace", "key"], known: LIFETIME },
  kv: { parameters: ["operation"] },
  schedule: { parameters: ["queue", "payload"], known: { ...MESSAGE, delayMs: DURATION } },
  cancelTimer: { parameters: ["queue", "key"] },
};

/** Returns a copy of the arguments and options by name. The broker checks their values. */
export function toWrite(op, ...args) {
  const { parameters, known = {} } = WRITES[op];
  const options = args[parameters.length] ?? {};
  checkOptions(options, known);
  if (known === LIFETIME && options.ttlMs === undefined) throw new TypeError("ttlMs is required, and may be Infinity");
  const fields = parameters.map((name, index) => [name, args[index] ?? null]);
  const given = Object.entries(options).filter(([, value]) => value !== null && value !== Infinity);
  return JSON.parse(toJson({ op, ...Object.fromEntries([...fields, ...given]) }));
}

export const encodeTtl = (ms) => ((ms ?? Infinity) === Infinity ? undefined : Math.ceil(ms));

export function encodePush({ queue, payload, partition, key = randomId(), ttlMs }) {
  return { queue, payload, partition, transactionId: key, ttlMs: encodeTtl(ttlMs) };
}

export function encodeKv({ op, namespace: ns, key, value, ttlMs, operation }) {
  if (WRITES[op].known !== LIFETIME) return operation ?? { op, ns, key };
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
  const operations = items.length ? [...acks, { type: "push", items }] : acks;
  const kv = [...markers, ...select("put", "putIfAbsent", "delete", "kv").map(encodeKv)];
  const body = { operations, kv, timers: select("schedule", "cancelTimer").map(encodeTimer) };
  const result = await http.send("POST", "/api/v1/transaction", { body, canResend: markers.length > 0, ...options });
  if (result.success) return true;
  const marker = result.reason === "kv_precondition" && markers[result.failedIndex - acks.length - items.length];
  if (marker) return result.value === marker.value;
  throw new QueenError(result.reason, result.error);
}

export class Transaction {
  writes = [];
}

for (const op in WRITES) {
  Transaction.prototype[op] = function (...args) {
    if (Object.isFrozen(this.writes)) throw new QueenError("closed", "write to a job before its handler returns");
    this.writes.push(toWrite(op, ...args));
  };
}

export class Job extends Transaction {
  constructor(payload, { partition = "Default", key, attempt = 1, subject, signal } = {}) {
    super();
    Object.assign(this, { payload, partition, key, attempt, subject, signal: signal ?? new AbortController().signal });
  }
}
