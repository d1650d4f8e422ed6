// @ts-check
// Most pushes get the same short response, and copying its result is several times faster than parsing it.

import { JSON_FLAG } from "./frames.js";
import { decodeResponse } from "./request.js";

const CACHED_BYTES_MAX = 64;

/** @typedef {{ bytes: Uint8Array, payloadStart: number, end: number, value: number, flags: number, payloadText(): string }} Frame */

/** Whether a shallow copy shares nothing with `body`. @param {any} body */
const isFlat = (body) => body?.constructor === Object && Object.values(body).every((value) => Object(value) !== value);

/** Remembers the last short response that was a success. */
export class ResponseCache {
  #status = 0;
  #payload = new Uint8Array();
  #body = {};

  /** Like `decodeResponse`. @param {Frame} frame */
  decode(frame) {
    if (this.#has(frame)) return { ...this.#body };
    const body = decodeResponse(frame.value, frame.payloadText(), Boolean(frame.flags & JSON_FLAG));
    if (frame.end - frame.payloadStart <= CACHED_BYTES_MAX && isFlat(body)) {
      this.#status = frame.value;
      this.#payload = new Uint8Array(frame.bytes.subarray(frame.payloadStart, frame.end));
      this.#body = { ...body };
    }
    return body;
  }

  /** @param {Frame} frame */
  #has({ bytes, payloadStart, end, value }) {
    const payload = this.#payload;
    if (value !== this.#status || end - payloadStart !== payload.length) return false;
    for (let index = 0; index < payload.length; index++)
      if (payload[index] !== bytes[payloadStart + index]) return false;
    return true;
  }
}
