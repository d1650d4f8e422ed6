// Streamed replies, and their flow control. See "Streams" in docs/reference/sessions.md.

import { Call, requestBody } from "./calls.js";
import { ApplicationError, QueenError } from "./errors.js";
import { CREDIT, EMPTY_BODY, END, PART, REPLY } from "./frames.js";
import { decodeOutcome, encodeBody } from "./payloads.js";
import { platform } from "./platform.js";

const WINDOW_BYTES = 256 * 1024;
const PART_BYTES = 256;
const CREDIT_BYTES_MIN = WINDOW_BYTES / 4;
const DEFAULT_TIMEOUT_MS = 60_000;

const encoder = new TextEncoder();

/** A request whose reply has parts. `Calls.gather` yields them for `consume`. */
export class StreamRequest extends Call {
  /** The parts that have not been yielded. */
  outcomes = [];
  wakeReader = null;
  #hasParts = false;
  #consumedBytes = 0;

  constructor(service, payload, options) {
    const timeoutMs = options.timeoutMs ?? DEFAULT_TIMEOUT_MS;
    super(service, requestBody(payload, options), { ...options, timeoutMs });
    this.body.flags |= PART;
  }

  onData(frame) {
    if (frame.type === END) return this.complete();
    if (frame.type !== REPLY && !(frame.flags & PART)) return super.onData(frame);
    const payload = decodeOutcome(frame, false);
    if (payload instanceof QueenError) {
      this.cancel();
      return this.fail(payload);
    }
    this.#hasParts = true;
    this.outcomes.push({ payload, bytes: PART_BYTES + frame.end - frame.headersStart });
    if (frame.flags & PART) this.wakeReader?.();
    else this.complete();
  }

  /** Returns the payload of a part, and lets the handler send more. */
  consume({ payload, bytes }) {
    this.signal?.throwIfAborted();
    this.#consumedBytes += bytes;
    if (this.#consumedBytes >= CREDIT_BYTES_MIN) {
      this.session?.writeData(CREDIT, this.id, 0, this.#consumedBytes, "", EMPTY_BODY);
      this.#consumedBytes = 0;
    }
    return payload;
  }

  canRetry() {
    return !this.#hasParts;
  }

  timeoutError() {
    if (!this.#hasParts) return super.timeoutError();
    return new QueenError("timeout", `the reply from "${this.name}" did not end in time`);
  }
}

/** Whether the result of a handler is a generator, or another asynchronous iterable. */
export const isStream = (result) =>
  typeof result === "object" &&
  result !== null &&
  (Symbol.asyncIterator in result || result[Symbol.toStringTag] === "Generator");

/** Closes an unread stream. An iterator that has not started neither destroys its stream nor handles its errors. */
export async function discardStream(parts) {
  parts.on?.("error", () => {});
  if (parts.pipe) parts.destroy?.();
  await parts[Symbol.asyncIterator]?.().return?.();
}

/** Unlike the iterator of a `ReadableStream`, its reader can cancel it during a read. */
const readerIterator = (reader) => ({
  async next() {
    let result;
    try {
      result = await reader.read();
      return result;
    } finally {
      if (!result || result.done) reader.releaseLock();
    }
  },
  return: () => reader.cancel().finally(() => reader.releaseLock()),
});

/** Returns an iterator of `parts`, which `signal` closes even during a read, because that may never finish. */
function closeAtAbort(parts, signal) {
  if (parts.pipe) signal.addEventListener("abort", () => parts.destroy?.());
  const source = parts.getReader ? readerIterator(parts.getReader()) : (parts[Symbol.asyncIterator]?.() ?? parts);
  // A generator can be closed only at a `yield`, and its `finally` blocks need the handler's context.
  if (source[Symbol.toStringTag]?.endsWith("Generator")) return source;
  let closed;
  const iterator = {
    next: () => source.next(),
    async return() {
      await (closed ??= Promise.resolve(source.return?.()));
      return { done: true };
    },
    [Symbol.asyncIterator]: () => iterator,
  };
  signal.addEventListener("abort", () => iterator.return().catch(() => {}));
  return iterator;
}

async function* throwReturnedError(parts) {
  const result = yield* parts;
  if (result instanceof ApplicationError) throw result;
}

/** Runs the generator of a handler, and pauses it while the caller is a window behind. */
export class PartSender {
  #job;
  #usedBytes = 0;
  #isFirst = true;
  #wake = null;

  constructor(job) {
    this.#job = job;
  }

  /** Must also be called when the job is cancelled. */
  addCredit(bytes) {
    this.#usedBytes -= bytes;
    this.#wake?.();
  }

  /** Resolves once the generator has ended, including its `finally` blocks. */
  async run(parts) {
    const job = this.#job;
    if (job.isCancelled || !(job.frame.flags & PART)) {
      await discardStream(parts);
      const message = "the handler streams its reply; request it as a stream";
      throw new ApplicationError("stream_required", message);
    }
    const { signal } = (job.controller ??= new AbortController());
    for await (const part of throwReturnedError(closeAtAbort(parts, signal))) {
      if (job.isCancelled) break;
      this.#send(part);
      // A generator that never waits would otherwise delay its own parts.
      await new Promise((resolve) => platform.defer(resolve));
      while (this.#usedBytes >= WINDOW_BYTES && !job.isCancelled) {
        await new Promise((resolve) => (this.#wake = resolve));
      }
      if (job.isCancelled) break;
    }
  }

  #send(part) {
    const { worker, frame, replyHeaders } = this.#job;
    const body = encodeBody(part, this.#isFirst ? replyHeaders : null, PART);
    this.#isFirst = false;
    if (typeof body.payload === "string") body.payload = encoder.encode(body.payload);
    worker.session.writeData(REPLY, frame.id, worker.id, 0, "", body);
    const headersBytes = body.headers ? encoder.encode(body.headers).length : 0;
    this.#usedBytes += PART_BYTES + headersBytes + body.payload.length;
  }
}
