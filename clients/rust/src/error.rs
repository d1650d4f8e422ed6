/// A failed call.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// The handler returned this error, panicked or could not decode the request.
    #[error("the handler failed: {0}")]
    Handler(String),
    /// The message was sent and may have been processed.
    #[error("no response before the timeout")]
    Timeout,
    /// The connection failed after the message was sent, so it may have been processed.
    #[error("outcome unknown: {0}")]
    OutcomeUnknown(String),
    /// The message was not sent, so it is safe to retry.
    #[error("not sent: {0}")]
    Unavailable(String),
    /// The broker rejected the message.
    #[error("{code}: {message}")]
    Rejected {
        /// The HTTP status.
        status: u16,
        /// The broker's error code, such as `queue_full`.
        code: String,
        /// The broker's description.
        message: String,
    },
    /// An option is invalid, or a payload cannot be converted to or from JSON.
    #[error("{0}")]
    Invalid(String),
}

impl Error {
    pub(crate) fn invalid(reason: impl ToString) -> Error {
        Error::Invalid(reason.to_string())
    }
}
