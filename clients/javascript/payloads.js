// Converts payloads to and from JSON, and throws a TypeError for a value that would change.
// See "Envelope" in docs/request-reply.md.

import { platform } from "./platform.js";

// JSON.stringify writes smaller numbers without an exponent, so others read them as integers.
const EXPONENT_MIN = 1e21;
// V8 searches for this much faster than for `\d{16}`.
const LONG_INTEGER = new RegExp(`[:,[\\s-]${"\\d".repeat(16)}`);
const BASE64 = /^[A-Za-z0-9+/]*={0,2}$/;

const { hasOwnProperty, toString } = Object.prototype;
const typeName = (value) => toString.call(value).slice("[object ".length, -1);
const isRecord = (value) => value?.constructor === Object || typeName(value) === "Object";
const isHeaders = (value) =>
  isRecord(value) && Object.values(value).every((text) => typeof text === "string");

function checkSent(value) {
  if (typeof value === "string" || typeof value === "boolean" || value === null) return;
  if (typeof value === "number") {
    const size = Math.abs(value);
    if (size <= Number.MAX_SAFE_INTEGER || (size >= EXPONENT_MIN && size < Infinity)) return;
    throw new TypeError(`JSON would change the number ${value}; send it as a string`);
  } else if (Array.isArray(value)) {
    for (const item of value) checkSent(item);
  } else if (!isRecord(value)) {
    throw new TypeError(`JSON would change a value of type ${typeName(value)}; convert it first`);
  } else if (typeof value.toJSON === "function") {
    checkSent(value.toJSON());
  } else {
    for (const key in value) {
      if (value[key] !== undefined && hasOwnProperty.call(value, key)) checkSent(value[key]);
    }
  }
}

export function toJson(value = null) {
  // This comes first because it detects cycles.
  const json = JSON.stringify(value);
  checkSent(value);
  return json;
}

/** Like `JSON.parse`, but an integer beyond ±(2^53 - 1) becomes `Infinity` instead of rounding. */
export function parseJson(text) {
  if (!LONG_INTEGER.test(text)) return JSON.parse(text);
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
  if (Array.isArray(value)) for (const item of value) checkReceived(item);
  else if (typeof value === "object") for (const key in value) checkReceived(value[key]);
  if (value !== Infinity && value !== -Infinity) return value;
  throw new TypeError("received a number that is too large for JavaScript; send it as a string");
}

function encodePayload(payload) {
  if (ArrayBuffer.isView(payload)) {
    const { buffer, byteOffset, byteLength } = payload;
    return `"bytes":"${platform.toBase64(new Uint8Array(buffer, byteOffset, byteLength))}"`;
  }
  if (payload instanceof ArrayBuffer) return encodePayload(new Uint8Array(payload));
  return `"data":${toJson(payload)}`;
}

/** Returns the fields of an envelope for `payload` and `headers`. */
export function encodeBody(payload, headers = null) {
  if (headers === null) return encodePayload(payload);
  if (!isHeaders(headers)) throw new TypeError("headers must be an object of strings");
  return `${encodePayload(payload)},"headers":${JSON.stringify(headers)}`;
}

export function decodePayload({ data, bytes = null }) {
  if (bytes === null) return checkReceived(data);
  const isBase64 = typeof bytes === "string" && bytes.length % 4 === 0 && BASE64.test(bytes);
  if (isBase64) return platform.fromBase64(bytes);
  throw new TypeError("received `bytes` that are not padded base64");
}

export const decodeHeaders = ({ headers }) => (headers && isHeaders(headers) ? headers : {});
