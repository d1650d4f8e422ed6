use std::fmt::Display;

use serde_json::Value;

/// A failed call.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// The handler returned this error or panicked. If the code is `invalid_payload`, the worker
    /// could not decode the request, and no handler has run.
    #[error("the handler failed: {}", .0.message)]
    Handler(HandlerError),
    /// The message was sent and may have been processed.
    #[error("no response before the timeout")]
    Timeout,
    /// The timeout of [`Client::request_many`](crate::Client::request_many) has passed.
    #[error("{missing} of the workers did not reply before the timeout")]
    MissingReplies {
        /// The number of workers that have not replied. They may have processed the request.
        missing: usize,
    },
    /// The worker or its broker ended after the call was sent to it. The handler may have run.
    #[error("the worker was lost during the call")]
    WorkerLost,
    /// The handler has run, but this client has not read its earlier replies, or a broker had no
    /// memory for the reply.
    #[error("the broker dropped the reply")]
    ReplyDropped,
    /// The workers could not have started the call within its timeout or wait limit, so no handler
    /// has run. Sending it again at once would add to the overload.
    #[error("the service is overloaded")]
    ServiceOverloaded,
    /// The connection failed after the message was sent, so it may have been processed.
    #[error("outcome unknown: {0}")]
    OutcomeUnknown(String),
    /// The blocking handler that made this call has been cancelled. The call may have run.
    #[error("the calling handler was cancelled")]
    Cancelled,
    /// No broker accepted the message before the timeout, so it is safe to retry.
    #[error("not executed: {0}")]
    Unavailable(String),
    /// The broker rejected the message, and no handler has run.
    #[error("{code}: {message}")]
    Rejected {
        /// The HTTP status.
        status: u16,
        /// The broker's error code, such as `no_responders` or `queue_full`.
        code: String,
        /// The broker's description.
        message: String,
    },
    /// An option is invalid, or a payload cannot be encoded or decoded intact.
    #[error("{0}")]
    Invalid(String),
}

impl Error {
    /// Names the kind of error, for logs and metrics: the broker's code if there is one.
    pub fn code(&self) -> &str {
        match self {
            Error::Handler(_) => "handler_error",
            Error::Timeout | Error::MissingReplies { .. } => "timeout",
            Error::WorkerLost => "worker_lost",
            Error::ReplyDropped => "reply_dropped",
            Error::ServiceOverloaded => "service_overloaded",
            Error::OutcomeUnknown(_) => "outcome_unknown",
            Error::Cancelled => "cancelled",
            Error::Unavailable(_) => "unavailable",
            Error::Rejected { code, .. } => code,
            Error::Invalid(_) => "invalid",
        }
    }

    pub(crate) fn invalid(reason: impl ToString) -> Error {
        Error::Invalid(reason.to_string())
    }

    /// Returns [`Error::Unavailable`] if nothing was executed and a later attempt can succeed.
    pub(crate) fn of_broker(status: u16, code: String, message: String) -> Error {
        match &*code {
            "owner_moved"
            | "overloaded"
            | "rate_limited"
            | "ephemeral_forward_failed"
            | "ephemeral_unavailable" => Error::Unavailable(format!("{code}: {message}")),
            "timeout" => Error::Timeout,
            "worker_lost" => Error::WorkerLost,
            "reply_dropped" => Error::ReplyDropped,
            "invalid_reply" => Error::Invalid(message),
            "service_overloaded" => Error::ServiceOverloaded,
            "" | "outcome_unknown" => Error::OutcomeUnknown(message),
            _ => Error::Rejected { status, code, message },
        }
    }
}

/// Whether [`Error::of_broker`] has made this reason of [`Error::Unavailable`] from `overloaded`.
pub(crate) fn is_overloaded(reason: &str) -> bool {
    reason.starts_with("overloaded: ")
}

/// An error that a handler returns to its caller. Any type with `Display` converts into one.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HandlerError {
    /// Chosen by the application. The worker logs errors that have none.
    pub code: Option<String>,
    /// A description for people.
    pub message: String,
    /// Details for the caller, or `null`.
    pub data: Value,
}

impl HandlerError {
    /// Creates an application error.
    pub fn new(code: impl Into<String>, message: impl Into<String>, data: Value) -> HandlerError {
        HandlerError { code: Some(code.into()), message: message.into(), data }
    }

    /// The caller is at fault, so this has a code and does not count against the worker.
    pub(crate) fn invalid_payload(error: Error) -> HandlerError {
        HandlerError::new("invalid_payload", error.to_string(), Value::Null)
    }
}

impl<E: Display> From<E> for HandlerError {
    fn from(error: E) -> HandlerError {
        HandlerError { code: None, message: error.to_string(), data: Value::Null }
    }
}
