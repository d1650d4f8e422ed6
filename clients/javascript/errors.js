// The errors of the library. See "Errors" in docs/request-reply.md.

export class QueenError extends Error {
  constructor(code, message, status) {
    super(message);
    Object.assign(this, { name: "QueenError", code, status });
  }
}

export const closedError = () => new QueenError("closed", "the client is closed");

/** Converts a `result` or `ended` frame. */
export const brokerError = ({ code, error, status }) =>
  new QueenError(code === "ephemeral_forward_failed" ? "outcome_unknown" : code, error, status);
