// Encodes requests, replies and published messages. See "Envelope" in docs/request-reply.md.
// Frames are concatenated strings, so that a payload is serialized only once.

import { platform } from "./platform.js";

const DURATION_MAX_MS = 86_400_000;
// The broker rounds expiry times down to 100 ms.
const TTL_MARGIN_MS = 100;
const FRAME_ID_MAX_BYTES = 128;

export const toJson = (value) => JSON.stringify(value) ?? "null";
export const clampMs = (ms) => (ms > 0 ? Math.ceil(Math.min(ms, DURATION_MAX_MS)) : 0);

/** Exact, but measures only a text that may be too long: a UTF-16 unit takes up to 3 bytes. */
export const fits = (text, maxBytes) =>
  3 * text.length <= maxBytes || new TextEncoder().encode(text).length <= maxBytes;

let randomText = "";
let randomOffset = 0;

/** Returns 96 random bits as 16 characters. */
export function randomId() {
  if (randomOffset === randomText.length) {
    randomText = platform.randomBase64(256 * 12);
    randomOffset = 0;
  }
  randomOffset += 16;
  return randomText.slice(randomOffset - 16, randomOffset);
}

function pushFrame({ queue, expiresAt }, batch, fields, payload) {
  const ttlMs = clampMs(expiresAt - batch.now) + TTL_MARGIN_MS;
  return `{"op":"push",${fields}"queue":${toJson(queue)},"ttlMs":${ttlMs},"payload":${payload}}`;
}

export function encodePublish(call, batch) {
  return pushFrame(call, batch, `"id":"${call.id}",`, call.json);
}

export function encodeRequest(call, batch, partitions) {
  const { id, ttlMs, json } = call;
  const partition = partitions > 1 ? `"partition":"${Math.floor(batch.random * partitions)}",` : "";
  const envelope = `{"id":"${id}","replyTo":${batch.replyTo},"timeoutMs":${ttlMs},"data":${json}}`;
  return pushFrame(call, batch, `"id":"${id}","quiet":true,${partition}`, envelope);
}

const isFrameId = (id) =>
  typeof id === "string" ? fits(id, FRAME_ID_MAX_BYTES) : Number.isSafeInteger(id) && id >= 0;

export class Reply {
  json = null;
  error = null;

  constructor({ id, replyTo, timeoutMs = 30_000 }) {
    this.callId = id;
    this.id = isFrameId(id) ? id : null;
    this.queue = replyTo;
    this.expiresAt = performance.now() + clampMs(timeoutMs);
  }

  isWanted() {
    return performance.now() < this.expiresAt;
  }

  encode(batch) {
    const id = toJson(this.callId);
    const fields = this.id === null ? "" : `"id":${id},"quiet":true,`;
    const outcome = this.error === null ? `"data":${this.json}` : `"error":${toJson(this.error)}`;
    return pushFrame(this, batch, fields, `{"id":${id},${outcome}}`);
  }
}
