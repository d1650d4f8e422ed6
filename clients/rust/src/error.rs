use std::fmt::Display;

use serde_json::Value;

/// A failed call.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// The handler returned this error, panicked or could not decode the request.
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
    /// The handler has run, but this client has not read its earlier replies, or the broker had no
    /// memory for the reply.
    #[error("the broker dropped the reply")]
    ReplyDropped,
    /// The connection failed after the message was sent, so it may have been processed.
    #[error("outcome unknown: {0}")]
    OutcomeUnknown(String),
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
    pub(crate) fn invalid(reason: impl ToString) -> Error {
        Error::Invalid(reason.to_string())
    }

    pub(crate) fn has_code(&self, expected: &str) -> bool {
        matches!(self, Error::Rejected { code, .. } if code == expected)
    }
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
}

impl<E: Display> From<E> for HandlerError {
    fn from(error: E) -> HandlerError {
        HandlerError { code: None, message: error.to_string(), data: Value::Null }
    }
}
