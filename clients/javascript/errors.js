// The errors of the library. See "Errors" in docs/request-reply.md.

const TRANSIENT_CODES = ["owner_moved", "overloaded", "rate_limited", "ephemeral_unavailable"];

export class QueenError extends Error {
  constructor(code, message, details) {
    super(message);
    Object.assign(this, { name: "QueenError", code }, details);
  }
}

export class GapError extends QueenError {
  constructor(queue) {
    const message = `messages of "${queue}" may be missing; pass onGap to subscribe, or catch this`;
    super("gap", message, { name: "GapError" });
  }
}

export class ApplicationError extends Error {
  constructor(code, message, data) {
    super(message);
    Object.assign(this, { name: "ApplicationError", code: String(code), data });
  }
}

export const closedError = () => new QueenError("closed", "the client or service is closed");

/** Converts a `result` or `ended` frame. */
export function brokerError({ code, error, status }) {
  const isUnknown = code === "ephemeral_forward_failed";
  return new QueenError(isUnknown ? "outcome_unknown" : code, error, { status });
}

/** Whether a push was not executed, for a reason that will pass. */
export const isTransient = ({ code, reason }) =>
  code === "ephemeral_forward_failed" ? reason === "not_executed" : TRANSIENT_CODES.includes(code);

/** Whether the broker has refused the client or its arguments, so that waiting would not help. */
export const isRefusal = ({ status }) => status < 500 && status !== 408 && status !== 429;
