// @ts-check
// Decodes a large response with messages in slices, between which the event loop can serve calls. Only for Node.js.

import { NEEDS_RECEIPT } from "./frames.js";
import { parseJson } from "./payloads.js";
import { platform } from "./platform.js";

// A smaller response takes a few milliseconds, and slices would slow down workers with large batches.
const RESPONSE_BYTES_MIN = 1024 * 1024;
const SLICE_BYTES = 8 * 1024;
// In each turn, slices get this share of the time that other work took. A busy loop could otherwise outlast a lease.
const TIME_SHARE = 0.5;
// No string can contain this, because its quotes would be escaped.
const LIST_START = ',"messages":[';
// All messages begin alike, as with `{"id":"e:`.
const COMMON_PREFIX_BYTES = 9;

/** @typedef {{ bytes: Buffer, payloadStart: number, end: number, flags: number }} Frame */

/** @param {Frame} frame */
export const needsSlices = ({ flags, payloadStart, end }) =>
  end - payloadStart >= RESPONSE_BYTES_MIN && (flags & NEEDS_RECEIPT) !== 0 && !platform.isBrowser;

/**
 * Returns the result of `parseJson`, and overwrites `json`. A slice ends where a message seems to begin, which is
 * faster than tracking strings and brackets. If that is within a payload, the slice is invalid and joins the rest.
 * @param {Buffer} json
 */
function* parseInSlices(json) {
  const listAt = json.indexOf(LIST_START);
  const headBytes = listAt < 0 ? json.length : listAt + LIST_START.length;
  const separator = `},${json.toString(undefined, headBytes, headBytes + COMMON_PREFIX_BYTES)}`;
  const messages = [];
  let start = headBytes;
  while (true) {
    const commaAt = json.indexOf(separator, start + SLICE_BYTES) + 1;
    if (!commaAt) break;
    try {
      messages.push(...parseJson(`[${platform.readText(json, start, commaAt)}]`));
    } catch {
      break;
    }
    start = commaAt + 1;
    yield;
  }
  // Joining two strings would copy the rest, which may be one large message.
  json.copyWithin(start - headBytes, 0, headBytes);
  const rest = platform.readText(json, start - headBytes, json.length);
  yield;
  const body = parseJson(rest);
  body.messages = messages.concat(body.messages);
  return body;
}

/** The decoding of one response. All of a thread run one after another, so that their slices do not add up. */
export class SlicedDecoding {
  /** @type {Set<SlicedDecoding>} */
  static #queue = new Set();
  static #isScheduled = false;
  #slices;
  #onBody;
  #onError;

  /**
   * Calls one of the callbacks in a later turn of the event loop, unless it is cancelled.
   * @param {Frame} frame
   * @param {(body: any) => void} onBody
   * @param {(error: any) => void} onError
   */
  constructor({ bytes, payloadStart, end }, onBody, onError) {
    this.#slices = parseInSlices(bytes.subarray(payloadStart, end));
    this.#onBody = onBody;
    this.#onError = onError;
    SlicedDecoding.#queue.add(this);
    if (!SlicedDecoding.#isScheduled) SlicedDecoding.#schedule();
  }

  cancel() {
    SlicedDecoding.#queue.delete(this);
  }

  static #schedule() {
    SlicedDecoding.#isScheduled = SlicedDecoding.#queue.size > 0;
    if (SlicedDecoding.#isScheduled) setImmediate(SlicedDecoding.#runTurn, performance.now());
  }

  /** @param {number} pausedAt */
  static #runTurn(pausedAt) {
    const now = performance.now();
    const [first] = SlicedDecoding.#queue;
    if (first) first.#runUntil(now + TIME_SHARE * (now - pausedAt));
    SlicedDecoding.#schedule();
  }

  /** @param {number} deadline */
  #runUntil(deadline) {
    let step;
    try {
      do step = this.#slices.next();
      while (!step.done && performance.now() < deadline);
    } catch (error) {
      this.cancel();
      return this.#onError(error);
    }
    if (!step.done) return;
    this.cancel();
    this.#onBody(step.value);
  }
}
