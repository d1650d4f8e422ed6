// The errors of the library. See "Errors" in docs/reference/libraries.md.

import { brand } from "./brands.js";

/** The operation was not executed, for a reason that will pass. */
export const TRANSIENT_CODES = new Set([
  "owner_moved",
  "overloaded",
  "rate_limited",
  "ephemeral_forward_failed",
  "ephemeral_unavailable",
]);

export class QueenError extends Error {
  constructor(code, message, details) {
    super(message);
    Object.assign(this, { name: "QueenError", code }, details);
  }
}

export class GapError extends QueenError {
  constructor(topic) {
    const message = `messages of "${topic}" may be missing; pass onGap to subscribe, or catch this`;
    super("gap", message, { name: "GapError" });
  }
}

export class ApplicationError extends Error {
  constructor(code, message, data) {
    super(message);
    Object.assign(this, { name: "ApplicationError", code: String(code), data });
  }
}

export class PermanentError extends Error {
  name = "PermanentError";
}

brand(QueenError, "QueenError");
brand(GapError, "GapError");
brand(ApplicationError, "ApplicationError");
brand(PermanentError, "PermanentError");

/** Returns an error that one operation can change without affecting the others that have failed with it. */
export const copyError = (error, message = error.message) =>
  error instanceof QueenError
    ? new QueenError(error.code, message, { ...error, ...(error.cause && { cause: error.cause }) })
    : error;

export const closedError = () => new QueenError("closed", "the client or service is closed");

export const handlerError = (name, text, cause) =>
  new QueenError("handler_error", `the handler of "${name}" failed: ${text}`, { cause });

export const tooLargeError = (what, maxBytes) =>
  new QueenError("body_too_large", `the ${what} exceeds the broker's limit of ${maxBytes} bytes`, {
    status: 413,
  });

/** Whether the body of an error response is the broker's. That of a gateway may have a `code` too. */
export const isBrokerError = (body) =>
  typeof body?.code === "string" && typeof (body.detail ?? body.error) === "string";

/** Converts a `result` or `ended` frame. */
export const brokerError = ({ code, error, status }) => new QueenError(code, error, { status });

/** Whether the client, its user or its arguments are the cause, so that waiting would not help. */
export const isRefusal = ({ status, code }) =>
  code === "user_limit_exceeded" || (status < 500 && status !== 408 && status !== 429);
