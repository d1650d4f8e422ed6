// Reads and writes data frames. See "Data frames" in docs/reference/sessions.md.

import { tooLargeError } from "./errors.js";
import { platform } from "./platform.js";

export const [CALL, REPLY, ERROR, FAILURE] = [1, 2, 3, 4];
export const [END, CANCEL, RECIPIENTS, CREDIT] = [5, 6, 7, 8];
export const [PUBLISH, MESSAGE, GAP] = [9, 10, 11];
export const [REQUEST, RESPONSE, RECEIPT, CANCEL_REQUEST] = [12, 13, 14, 15];
export const [JSON_FLAG, WAIT, BROADCAST, PART, TTL, OPTIONS, NEEDS_RECEIPT] = [1, 2, 4, 8, 16, 64, 128];
/** `headers` is JSON or empty, and `payload` is JSON or a `Uint8Array`. */
export const EMPTY_BODY = { flags: 0, headers: "", payload: "" };
/** Frames that are ready together share a message of up to this size. */
export const BATCH_BYTES = 64 * 1024;

const HEADER_BYTES = 24;
// A frame that needs more gets a buffer of its own.
const BUFFER_BYTES = 256 * 1024;
const NAME_BYTES_MAX = 0xffff;
// A UTF-16 unit takes up to this many bytes in UTF-8.
export const UNIT_BYTES_MAX = 3;

const viewOf = (bytes) => new DataView(bytes.buffer, bytes.byteOffset, bytes.length);

/** A long text is measured, because an estimate could take a buffer of its own, or one that is three times too large. */
const sizeBound = (text) => (text.length > BATCH_BYTES ? platform.measureText(text) : UNIT_BYTES_MAX * text.length);

/** Creating a `DataView` for each message would take longer than reading a few frames. */
const readUint32 = (bytes, at) =>
  (bytes[at] | (bytes[at + 1] << 8) | (bytes[at + 2] << 16) | (bytes[at + 3] << 24)) >>> 0;

/** A received frame, which refers to its message. */
class Frame {
  constructor(bytes, start) {
    if (start + HEADER_BYTES > bytes.length) throw new RangeError("a data frame is cut short");
    this.bytes = bytes;
    this.type = bytes[start];
    this.flags = bytes[start + 1];
    this.id = readUint32(bytes, start + 4);
    this.member = readUint32(bytes, start + 8);
    this.value = readUint32(bytes, start + 12);
    this.nameStart = start + HEADER_BYTES;
    this.headersStart = this.nameStart + (readUint32(bytes, start) >>> 16);
    this.payloadStart = this.headersStart + readUint32(bytes, start + 16);
    this.end = this.payloadStart + readUint32(bytes, start + 20);
  }

  /** These methods throw a `TypeError` for invalid UTF-8. */
  name() {
    return this.#text(this.nameStart, this.headersStart);
  }

  headers() {
    return this.#text(this.headersStart, this.payloadStart);
  }

  payloadText() {
    return this.#text(this.payloadStart, this.end);
  }

  payloadBytes() {
    return platform.readBytes(this.bytes, this.payloadStart, this.end);
  }

  #text(start, end) {
    return start === end ? "" : platform.readText(this.bytes, start, end);
  }
}

/** Calls `onFrame` for each frame of a binary message. */
export function readFrames(bytes, onFrame) {
  for (let start = 0; start < bytes.length;) {
    const frame = new Frame(bytes, start);
    if (frame.end > bytes.length) throw new RangeError("a data frame is cut short");
    start = frame.end;
    onFrame(frame);
  }
}

/** Joins the messages into which the broker splits a large frame for a browser. */
export class FrameJoiner {
  #frame = null;
  #length = 0;

  /** Returns a message of complete frames, or `null` if more parts follow. */
  add(message) {
    if (!this.#frame) {
      const { end } = new Frame(message, 0);
      if (end <= message.length) return message;
      [this.#frame, this.#length] = [platform.allocate(end), 0];
    }
    const frame = this.#frame;
    frame.set(message, this.#length);
    this.#length += message.length;
    if (this.#length < frame.length) return null;
    this.#frame = null;
    return frame;
  }
}

/** Collects frames into a message. */
export class FrameWriter {
  maxMessageBytes = Infinity;
  /** The number of frames that have not been sent. */
  count = 0;
  #bytes;
  #view;
  #start;
  #end;
  #onFull;

  /** `onFull` must call `send`. */
  constructor(onFull) {
    this.#onFull = onFull;
    this.#allocate(0);
  }

  /**
   * Throws a `QueenError`, and writes nothing, if the broker would reject the frame's size.
   * `options` are the bytes that precede the name of a call.
   */
  write(type, id, member, value, name, { flags, headers, payload }, options = null) {
    const isText = typeof payload === "string";
    const payloadBytes = isText ? sizeBound(payload) : payload.length;
    const optionsBytes = options ? options.length : 0;
    this.#reserve(HEADER_BYTES + optionsBytes + UNIT_BYTES_MAX * (name.length + headers.length) + payloadBytes);
    const bytes = this.#bytes;
    const view = this.#view;
    const start = this.#end;
    const nameStart = start + HEADER_BYTES;
    const headersStart = this.#writeText(name, nameStart + optionsBytes);
    const payloadStart = this.#writeText(headers, headersStart);
    const end = isText ? this.#writeText(payload, payloadStart) : payloadStart + payload.length;
    if (end - start > this.maxMessageBytes) throw tooLargeError("message", this.maxMessageBytes);
    if (headersStart - nameStart > NAME_BYTES_MAX) throw tooLargeError("name", NAME_BYTES_MAX);
    if (!isText) bytes.set(payload, payloadStart);
    if (options) bytes.set(options, nameStart);
    bytes[start] = type;
    bytes[start + 1] = options ? flags | OPTIONS : flags;
    view.setUint16(start + 2, headersStart - nameStart, true);
    view.setUint32(start + 4, id, true);
    view.setUint32(start + 8, member, true);
    view.setUint32(start + 12, value, true);
    view.setUint32(start + 16, payloadStart - headersStart, true);
    view.setUint32(start + 20, end - payloadStart, true);
    this.#end = end;
    this.count++;
  }

  /** `send(message)` returns whether the socket is done with the bytes, so they can be reused. */
  send(send) {
    const isReusable = send(this.#bytes.subarray(this.#start, this.#end));
    this.count = 0;
    this.#start = this.#end = isReusable && !this.#start ? 0 : this.#end;
    if (this.#bytes.length > BUFFER_BYTES) this.#allocate(0);
  }

  #reserve(size) {
    const limit = this.#start + Math.min(BATCH_BYTES, this.maxMessageBytes);
    if (this.count && this.#end + size > Math.min(limit, this.#bytes.length)) this.#onFull();
    if (this.#end + size > this.#bytes.length) this.#allocate(Math.max(size, BUFFER_BYTES));
  }

  #allocate(size) {
    this.#bytes = platform.allocate(size);
    this.#view = viewOf(this.#bytes);
    this.#start = this.#end = 0;
  }

  #writeText(text, start) {
    return text ? start + platform.writeText(this.#bytes, start, text) : start;
  }
}
