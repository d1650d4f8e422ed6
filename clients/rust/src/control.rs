//! The JSON frames of docs/sessions.md.

use serde::Deserialize;
use serde_json::value::RawValue;

use crate::Error;

pub(crate) const VERSION: u32 = 2;
pub(crate) const UNSUPPORTED_VERSION: &str = "unsupported_version";

/// A frame from the broker. Its `op` determines which fields are present.
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct Frame<'a> {
    pub(crate) op: &'a str,
    pub(crate) id: Option<u32>,
    pub(crate) member: u32,
    pub(crate) messages: Vec<Message<'a>>,
    max_message_bytes: Option<usize>,
    members: Option<&'a RawValue>,
    next: Option<String>,
    status: u16,
    code: String,
    reason: Option<String>,
    error: String,
}

#[derive(Deserialize)]
pub(crate) struct Message<'a> {
    #[serde(borrow)]
    pub(crate) payload: &'a RawValue,
}

/// The fields of a successful result. Only that of `members` has any.
pub(crate) struct Response {
    pub(crate) members: Option<Box<RawValue>>,
    pub(crate) next: Option<String>,
}

impl Frame<'_> {
    pub(crate) fn parse_all(text: &str) -> serde_json::Result<Vec<Frame<'_>>> {
        serde_json::from_str(text).or_else(|_| {
            // An unknown frame may use a known field name for another type.
            let frames: Vec<&RawValue> = serde_json::from_str(text)?;
            let known = frames.iter().filter_map(|frame| serde_json::from_str(frame.get()).ok());
            Ok(known.collect())
        })
    }

    /// Interprets a `result` or `ended`.
    pub(crate) fn into_result(self) -> Result<Response, Error> {
        let Frame { status, code, reason, error, members, next, .. } = self;
        if (200..300).contains(&status) {
            return Ok(Response { members: members.map(ToOwned::to_owned), next });
        }
        let is_temporary =
            code == "ephemeral_unavailable" || reason.as_deref() == Some("not_executed");
        Err(Failure { status, code, error }.into_error(is_temporary))
    }

    /// Interprets the result of `connect`, and returns the size limit of a message.
    pub(crate) fn into_connected(self) -> Result<usize, Error> {
        // The broker of version 0.2 does not know the field.
        let is_old = self.code == "ephemeral_bad_request" && self.error.contains("version");
        if is_old || self.code == UNSUPPORTED_VERSION {
            let message = format!(
                "the broker does not support version {VERSION} of the session protocol; use a \
                 broker and a library of the same release"
            );
            return Err(Error::Rejected { status: 400, code: UNSUPPORTED_VERSION.into(), message });
        }
        let limit = self.max_message_bytes;
        self.into_result()?;
        limit.ok_or_else(|| Error::Unavailable("malformed result of `connect`".to_owned()))
    }
}

/// An error of the broker.
#[derive(Default, Deserialize)]
pub(crate) struct Failure {
    #[serde(skip)]
    pub(crate) status: u16,
    #[serde(skip)]
    pub(crate) code: String,
    pub(crate) error: String,
}

impl Failure {
    pub(crate) fn of_call(self) -> Error {
        match self.code.as_str() {
            "timeout" => Error::Timeout,
            "worker_lost" => Error::WorkerLost,
            "reply_dropped" => Error::ReplyDropped,
            code => {
                let is_temporary = code == "ephemeral_forward_failed";
                self.into_error(is_temporary)
            }
        }
    }

    /// Returns [`Error::Unavailable`] if nothing was executed and a later attempt can succeed.
    fn into_error(self, is_temporary: bool) -> Error {
        let Failure { status, code, error } = self;
        if is_temporary || matches!(&*code, "owner_moved" | "overloaded" | "rate_limited") {
            Error::Unavailable(format!("{code}: {error}"))
        } else if matches!(&*code, "" | "outcome_unknown" | "ephemeral_forward_failed") {
            Error::OutcomeUnknown(error)
        } else {
            Error::Rejected { status, code, message: error }
        }
    }
}
