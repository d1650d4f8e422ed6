//! The JSON frames of docs/reference/sessions.md.

use serde::Deserialize;

use crate::Error;
use crate::data::{self, Content, FAILURE, Header, REPLY};
use queen_wire::{UNSUPPORTED_VERSION, VERSION, split_control};

/// A frame from the broker. Its `op` determines which fields are present.
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct Frame<'a> {
    pub(crate) op: &'a str,
    pub(crate) id: Option<u32>,
    pub(crate) member: u32,
    max_message_bytes: Option<usize>,
    pub(crate) detached: bool,
    pub(crate) clock_ms: Option<u64>,
    status: u16,
    code: String,
    error: String,
    #[serde(skip)]
    text: &'a str,
}

impl<'a> Frame<'a> {
    pub(crate) fn parse_all(text: &'a str) -> serde_json::Result<Vec<Frame<'a>>> {
        // An unknown frame may use a known field name for another type.
        let parse = |text| Some(Frame { text, ..serde_json::from_str(text).ok()? });
        Ok(split_control(text)?.filter_map(parse).collect())
    }

    /// Converts a `result` or `ended` into the `reply` or `failure` that would end a call.
    pub(crate) fn into_data(self) -> data::Frame {
        let kind = if (200..300).contains(&self.status) { REPLY } else { FAILURE };
        let (id, value) = (self.id.unwrap_or(0), self.status.into());
        let content = Content { name: self.code, ..Content::json(self.text.into()) };
        data::Frame { header: Header { kind, id, value, ..Header::default() }, content }
    }

    /// Interprets the result of `connect`, and returns the size limit of a message.
    pub(crate) fn into_connected(self) -> Result<usize, Error> {
        if self.code == UNSUPPORTED_VERSION {
            let message = format!(
                "the broker does not support version {VERSION} of the session protocol; use a \
                 broker and a library of the same release"
            );
            return Err(Error::Rejected { status: 400, code: UNSUPPORTED_VERSION.into(), message });
        }
        let limit = self.max_message_bytes;
        self.into_data().into_outcome()?;
        limit.ok_or_else(|| Error::Unavailable("malformed result of `connect`".to_owned()))
    }
}
