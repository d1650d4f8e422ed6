//! The JSON frames of docs/sessions.md.

use serde::Deserialize;
use serde_json::value::RawValue;

use crate::{Error, Member};

pub(crate) const VERSION: u32 = 2;
pub(crate) const UNSUPPORTED_VERSION: &str = "unsupported_version";

/// A frame from the broker. Its `op` determines which fields are present.
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct Frame<'a> {
    pub(crate) op: &'a str,
    pub(crate) id: Option<u32>,
    pub(crate) member: u32,
    max_message_bytes: Option<usize>,
    members: Vec<Member>,
    next: Option<String>,
    status: u16,
    code: String,
    error: String,
}

/// The fields of a successful result. Only that of `members` has any.
pub(crate) struct Response {
    pub(crate) members: Vec<Member>,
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
        let Frame { status, code, error, members, next, .. } = self;
        if (200..300).contains(&status) {
            return Ok(Response { members, next });
        }
        Err(Error::of_broker(status, code, error))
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
