// Durable writes as plain data, and their encoding for the broker.

import { brand } from "./brands.js";
import { QueenError } from "./errors.js";
import { checkOutsideLocks, nextNumber } from "./lock_blocks.js";
import { CALL_OPTIONS, DURATION, NUMBER, STRING, check, checkNames, checkOptions } from "./options.js";
import { toJson } from "./payloads.js";
import { randomId } from "./platform.js";

const PUSH_OPTIONS = { partition: STRING, key: STRING, ttlMs: DURATION };
const TIMER_OPTIONS = { ...PUSH_OPTIONS, delayMs: DURATION };
const INCR_OPTIONS = { delta: NUMBER, min: NUMBER, max: NUMBER };
const VERSION = { expected: "an integer that is 0 or more", accepts: (n) => Number.isSafeInteger(n) && n >= 0 };
// The broker must refuse an unsafe sum, because JavaScript could not read it once it is stored.
const SUM_MAX = Number.MAX_SAFE_INTEGER;
const KV_WRITES = ["put", "putIfAbsent", "delete", "incr"];
// With this many, a job rarely waits for a failing one. A partition for each job would slow every failover.
const HASHED_PARTITIONS = 16_384;
const CRC32_POLYNOMIAL = 0xedb88320;
const utf8 = new TextEncoder();

/** Checks the types of the options, and returns those that are set. The broker checks their values. */
function given(options, known) {
  checkOptions(options ?? {}, known);
  return Object.fromEntries(Object.entries(options ?? {}).filter(([, value]) => (value ?? Infinity) !== Infinity));
}

export const pushOptions = (options) => given(options, PUSH_OPTIONS);
export const timerOptions = (options) => given(options, TIMER_OPTIONS);

export function keyOptions(options, known) {
  if (options?.ttlMs !== undefined) return given(options, { ...known, ttlMs: DURATION });
  throw new TypeError("the option ttlMs is required; use Infinity for a key that never expires");
}

export const incrOptions = (options) => keyOptions(options, INCR_OPTIONS);

export function versionOptions(options) {
  check("the option version", options?.version, VERSION);
  return keyOptions(options, { version: VERSION });
}

export const encodeTtl = (ms) => ((ms ?? Infinity) === Infinity ? undefined : Math.ceil(ms));

/** Keys are deduplicated per partition, so this CRC-32 must be the same in every library and release. */
function hashedPartition(key) {
  let crc = ~0;
  for (const byte of utf8.encode(key)) {
    crc ^= byte;
    for (let bit = 0; bit < 8; bit++) crc = (crc >>> 1) ^ (crc & 1 ? CRC32_POLYNOMIAL : 0);
  }
  return `auto-${(~crc >>> 0) % HASHED_PARTITIONS}`;
}

export function encodePush({ queue, payload = null, partition, key, ttlMs }) {
  checkNames({ queue });
  // The broker does not deduplicate an empty key.
  key ||= randomId();
  partition ??= hashedPartition(key);
  return { queue, payload, partition, transactionId: key, ttlMs: encodeTtl(ttlMs) };
}

export function encodeKv({ op, namespace: ns, key, value = null, ttlMs, operation, version, delta, min, max }) {
  if (op === "kv") return operation;
  if (op === "delete") return { op, ns, key };
  const lifetime = ttlMs === undefined ? { forever: true } : { ttlSeconds: Math.ceil(ttlMs / 1000) };
  if (op === "putIfVersion") return { op: "put", ns, key, value, expect: version, ...lifetime };
  if (op === "incr") return { op, ns, key, delta: delta ?? 1, min: min ?? -SUM_MAX, max: max ?? SUM_MAX, ...lifetime };
  if (op !== "once") return { op, ns, key, value, ...lifetime };
  // The value shows whether an existing marker is from an earlier attempt of the same commit.
  return { op: "putIfAbsent", ns, key, value: randomId(), required: true, ...lifetime };
}

/** A commit has no result for each write, so a condition that fails must roll it back. */
const encodeKvInCommit = (write) =>
  write.op === "putIfVersion" || write.op === "incr" ? { ...encodeKv(write), required: true } : encodeKv(write);

export function encodeTimer({ op, queue, payload = null, key: timerKey, delayMs, partition, ttlMs }) {
  checkNames({ queue, key: timerKey });
  if (op === "cancelTimer") return { op: "cancel", queue, timerKey };
  partition ??= hashedPartition(timerKey);
  const base64 = utf8.encode(toJson(payload)).toBase64();
  return { op, queue, timerKey, delayMs, partition, ttlMs: encodeTtl(ttlMs), txn: randomId(), payload: base64 };
}

/** Checks the arguments of a public `commit`, and returns the writes. */
export function writesOf(transaction, options) {
  checkOptions(options, CALL_OPTIONS);
  if (transaction instanceof Job) throw new TypeError("a job is committed when its handler returns");
  return [...transaction.writes];
}

/**
 * Returns false if a once marker existed, and throws for any other rollback.
 * With `onGuardFailed`, the first write is the guard of a lock, and that function handles its failure.
 */
export async function commit(requests, writes, acks, { history = {}, onGuardFailed, ...options }) {
  const select = (...ops) => writes.filter(({ op }) => ops.includes(op));
  const items = select("push").map(encodePush);
  const markers = select("once").map(encodeKv);
  const operations = acks.map((ack) => ({ type: "ack", ...ack }));
  if (items.length) operations.push({ type: "push", items });
  const kv = [...markers, ...select(...KV_WRITES, "putIfVersion", "kv").map(encodeKvInCommit)];
  const body = { operations, kv, timers: select("schedule", "cancelTimer").map(encodeTimer) };
  const canResend = markers.length > 0;
  const result = await requests.send("POST", "/api/v1/transaction", { body, canResend, history, ...options });
  if (result.success) return true;
  // `failedIndex` counts the acks and the pushed items before the KV operations.
  const kvIndex = result.reason === "kv_precondition" ? result.failedIndex - acks.length - items.length : -1;
  if (markers[kvIndex]) return result.value === markers[kvIndex].value;
  if (onGuardFailed && kvIndex === markers.length && !history.unknown) return onGuardFailed(result);
  if (!history.unknown || acks.length) throw new QueenError(result.reason, result.error);
  // An earlier attempt may have caused this rollback. With an ack, the reason would be `rejected_ack`.
  throw new QueenError("outcome_unknown", `a response was lost, and the resend failed with ${result.reason}`);
}

/** Describes the key or timer that is written, if there is one. Only the same one has the same text. */
export function targetOf({ op, namespace, queue, key, operation }) {
  const describe = (kind, name, owner) => `${kind} ${JSON.stringify(name)} of ${JSON.stringify(owner)}`;
  if (op === "schedule" || op === "cancelTimer") return describe("timer", key, queue);
  if (namespace !== undefined) return describe("key", key, namespace);
  return KV_WRITES.includes(operation?.op) ? describe("key", operation.key, operation.ns) : null;
}

export class Transaction {
  /** A worker freezes those of a job when its handler ends. */
  writes = [];
  #targets = new Set();
  #number = nextNumber();

  push(queue, payload, options) {
    this.#add("push", { queue }, { payload, ...pushOptions(options) });
  }

  put(namespace, key, value, options) {
    this.#add("put", { namespace, key }, { value, ...keyOptions(options) });
  }

  putIfAbsent(namespace, key, value, options) {
    this.#add("putIfAbsent", { namespace, key }, { value, ...keyOptions(options) });
  }

  putIfVersion(namespace, key, value, options) {
    this.#add("putIfVersion", { namespace, key }, { value, ...versionOptions(options) });
  }

  incr(namespace, key, options) {
    this.#add("incr", { namespace, key }, incrOptions(options));
  }

  delete(namespace, key) {
    this.#add("delete", { namespace, key });
  }

  once(namespace, key, options) {
    this.#add("once", { namespace, key }, keyOptions(options));
  }

  kv(operation) {
    const hasKey = !["getMany", "getPrefix"].includes(operation?.op);
    checkNames({ ns: operation?.ns, key: hasKey ? operation?.key : "" });
    this.#add("kv", {}, { operation });
  }

  schedule(queue, payload, options) {
    this.#add("schedule", { queue, key: options?.key }, { payload, ...timerOptions(options) });
  }

  cancelTimer(queue, key) {
    this.#add("cancelTimer", { queue, key });
  }

  #add(op, names, fields) {
    if (Object.isFrozen(this.writes)) throw new QueenError("closed", "write to a job before its handler returns");
    if (this instanceof Job) checkOutsideLocks(this.#number);
    checkNames(names);
    const write = JSON.parse(toJson({ op, ...names, ...fields }));
    const target = targetOf(write);
    // The set is only a filter, because the application can remove writes from the array.
    if (this.#targets.has(target) && this.writes.some((other) => targetOf(other) === target)) {
      throw new TypeError(`the ${target} is written twice; write only its final state`);
    }
    if (target) this.#targets.add(target);
    this.writes.push(write);
  }
}

export class Job extends Transaction {
  constructor(payload, { partition = "Default", key, attempt = 1, subject, signal } = {}) {
    super();
    Object.assign(this, { payload, partition, key, attempt, subject, signal: signal ?? new AbortController().signal });
  }
}

brand(Job, "Job");
