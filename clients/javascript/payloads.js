// Converts payloads to and from JSON, and throws a TypeError for a value that would change.

import { QueenError } from "./errors.js";
import { FAILURE, JSON_FLAG, REPLY } from "./frames.js";
import { platform } from "./platform.js";

// JSON.stringify writes smaller numbers without an exponent, so others read them as integers.
const EXPONENT_MIN = 1e21;

const { hasOwnProperty: hasOwn, toString: typeTag } = Object.prototype;
const typeName = (value) => typeTag.call(value).slice("[object ".length, -1);
const isRecord = (value) => value?.constructor === Object || typeName(value) === "Object";
export const isHeaders = (value) => isRecord(value) && Object.values(value).every((text) => typeof text === "string");

/** Applies `toJSON` as `JSON.stringify` does, except to a `Buffer`, which would not arrive as bytes. */
function converted(value) {
  if (typeof value?.toJSON !== "function" || ArrayBuffer.isView(value)) return value;
  const result = value.toJSON();
  if (result === null && typeName(value) === "Date") throw new TypeError("JSON would change an invalid Date to null");
  return result;
}

const isSimple = (value) =>
  typeof value === "string" ||
  typeof value === "boolean" ||
  value === null ||
  (typeof value === "number" && Math.abs(value) <= Number.MAX_SAFE_INTEGER);

/** Most values are simple, and a recursive call for each would take as long as `JSON.stringify`. */
function checkSent(value) {
  if (typeof value === "object" || typeof value === "bigint") value = converted(value);
  if (Array.isArray(value)) {
    for (let index = 0; index < value.length; index++) if (!isSimple(value[index])) checkSent(value[index]);
  } else if (isRecord(value)) {
    checkFields(value);
  } else if (!isSimple(value)) {
    if (typeof value !== "number")
      throw new TypeError(`JSON would change a value of type ${typeName(value)}; convert it first`);
    const size = Math.abs(value);
    if (!(size >= EXPONENT_MIN && size < Infinity))
      throw new TypeError(`JSON would change the number ${value}; send it as a string`);
  }
}

function checkFields(record) {
  for (const key in record) {
    const field = record[key];
    if (!isSimple(field) && field !== undefined && hasOwn.call(record, key)) checkSent(field);
  }
}

/** @param {unknown} value */
export function toJson(value = null) {
  // This comes first because it detects cycles.
  const json = JSON.stringify(value);
  checkSent(value);
  return json;
}

/**
 * Like `JSON.parse`, but an integer beyond ±(2^53 - 1) becomes `Infinity` instead of rounding. A
 * value that may contain one goes through `check`. Walking it is faster than searching the text.
 */
export function parseJson(text, check = (value) => value) {
  const value = JSON.parse(text);
  return hasLargeNumber(value) ? check(parseLongIntegers(text)) : value;
}

/** Most programs never receive one, and `checkReceived` then has nothing to find. */
let hasReceivedLargeNumber = false;

function parseLongIntegers(text) {
  hasReceivedLargeNumber = true;
  let isInString = false;
  const replace = (token) => {
    if (token === '"') isInString = !isInString;
    const isUnsafe = !isInString && /^\d+$/.test(token) && !Number.isSafeInteger(Number(token));
    return isUnsafe ? "1e999" : token;
  };
  return JSON.parse(text.replace(/\\.|"|\d[\d.eE+-]*/g, replace));
}

/** Returns `value`, a part of the result of `parseJson`, if it is intact. */
export function checkReceived(value = null) {
  if (!hasReceivedLargeNumber) return value;
  if (Array.isArray(value)) for (const item of value) checkReceived(item);
  else if (typeof value === "object") for (const key in value) checkReceived(value[key]);
  if (value !== Infinity && value !== -Infinity) return value;
  throw new TypeError("invalid payload: a number is too large for JavaScript; send it as a string");
}

function hasLargeNumber(value) {
  if (typeof value === "number") return Math.abs(value) > Number.MAX_SAFE_INTEGER;
  return typeof value === "object" && containsLargeNumber(value);
}

function containsLargeNumber(value) {
  if (Array.isArray(value)) {
    for (let index = 0; index < value.length; index++) if (hasLargeNumber(value[index])) return true;
  } else {
    for (const key in value) if (hasLargeNumber(value[key])) return true;
  }
  return false;
}

/** Returns an intact value or throws. */
export const fromJson = (text) => parseJson(text, checkReceived);

/** Returns the body of a data frame. It refers to the bytes of `payload`. */
export function encodeBody(payload, headers = null, flags = 0) {
  if (headers && !isHeaders(headers)) throw new TypeError("headers must be an object of strings");
  headers = headers ? JSON.stringify(headers) : "";
  if (payload instanceof ArrayBuffer) return { flags, headers, payload: new Uint8Array(payload) };
  if (!ArrayBuffer.isView(payload)) {
    return { flags: flags | JSON_FLAG, headers, payload: toJson(payload) };
  }
  const { buffer, byteOffset, byteLength } = payload;
  return { flags, headers, payload: new Uint8Array(buffer, byteOffset, byteLength) };
}

/** Copies the `payload` of a body if the application could still change it. */
export function snapshot(payload) {
  if (typeof payload === "string") return payload;
  const copy = platform.allocate(payload.length);
  copy.set(payload);
  return copy;
}

export const decodePayload = (frame) =>
  frame.flags & JSON_FLAG ? fromJson(frame.payloadText()) : frame.payloadBytes();

export function decodeHeaders(frame) {
  const text = frame.headers();
  if (!text) return {};
  const headers = JSON.parse(text);
  if (isHeaders(headers)) return headers;
  throw new TypeError("the headers are not an object of strings");
}

/** Returns the value of a reply, or a `QueenError`, also for an error or failure. */
export function decodeOutcome(frame, withHeaders) {
  try {
    if (frame.type === REPLY) {
      const payload = decodePayload(frame);
      const headers = decodeHeaders(frame);
      return withHeaders ? { payload, headers } : payload;
    }
    const { error, data = null } = fromJson(frame.payloadText());
    if (typeof error !== "string") throw new TypeError("the error has no message");
    const code = frame.name();
    if (frame.type === FAILURE) return new QueenError(code, error, { status: frame.value });
    return new QueenError("handler_error", error, code ? { handlerCode: code, data } : {});
  } catch (error) {
    return new QueenError("invalid_reply", `cannot decode the reply: ${error.message}`);
  }
}

/** Returns the code and message of a failure if it is a valid `overloaded`, and otherwise null. */
export function decodeOverloaded(frame) {
  if (frame.name() !== "overloaded") return null;
  try {
    const { error } = JSON.parse(frame.payloadText());
    return typeof error === "string" ? { code: "overloaded", message: error } : null;
  } catch {
    return null;
  }
}
