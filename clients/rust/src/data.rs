//! The binary frames of docs/reference/sessions.md.

use std::io;

use serde::Deserialize;
use serde_json::{json, value::RawValue};

use crate::websocket::{Reader, Writer, malformed};
use crate::{Error, HandlerError, json};
pub(crate) use queen_wire::*;

/// The name, headers and payload of a frame.
#[derive(Default)]
pub struct Content {
    pub(crate) name: String,
    pub(crate) headers: Vec<u8>,
    pub(crate) payload: Vec<u8>,
    pub(crate) is_json: bool,
}

impl Content {
    pub(crate) fn json(payload: Vec<u8>) -> Content {
        Content { payload, is_json: true, ..Content::default() }
    }

    pub(crate) fn error(HandlerError { code, message, data }: HandlerError) -> Content {
        let mut payload = json!({"error": message});
        if !data.is_null() {
            payload["data"] = data;
        }
        Content { name: code.unwrap_or_default(), ..Content::json(payload.to_string().into()) }
    }

    pub(crate) fn frame_bytes(&self) -> usize {
        HEADER_BYTES + self.name.len() + self.headers.len() + self.payload.len()
    }

    /// Writes a frame. The outbox has checked that its lengths fit their fields.
    pub(crate) async fn write(
        &self,
        header: Header,
        options: &[u8],
        writer: &mut Writer,
    ) -> io::Result<()> {
        let flags = header.flags | if self.is_json { JSON } else { 0 };
        writer.append(&Header { flags, ..header }.encode(Lengths {
            name_bytes: (options.len() + self.name.len()) as u16,
            headers_bytes: self.headers.len() as u32,
            payload_bytes: self.payload.len() as u32,
        }));
        writer.append(options);
        writer.append(self.name.as_bytes());
        writer.append(&self.headers);
        writer.write(&self.payload).await
    }
}

/// A frame from the broker.
pub(crate) struct Frame {
    pub(crate) header: Header,
    pub(crate) content: Content,
}

impl Frame {
    /// Reads the next frame of the current message. `head` is a buffer that is reused.
    pub(crate) async fn read(reader: &mut Reader, head: &mut Vec<u8>) -> io::Result<Frame> {
        head.clear();
        reader.read(HEADER_BYTES, head).await?;
        let (header, Lengths { name_bytes, headers_bytes, payload_bytes }) =
            Header::decode(head.first_chunk().ok_or_else(malformed)?);
        let mut content = Content { is_json: header.flags & JSON != 0, ..Content::default() };
        if name_bytes > 0 {
            let mut name = Vec::new();
            reader.read(name_bytes.into(), &mut name).await?;
            content.name = String::from_utf8(name).map_err(|_| malformed())?;
        }
        if headers_bytes > 0 {
            reader.read(headers_bytes as usize, &mut content.headers).await?;
        }
        reader.read(payload_bytes as usize, &mut content.payload).await?;
        Ok(Frame { header, content })
    }

    /// Whether this frame for a caller is the last of its call.
    pub(crate) fn ends_call(&self) -> bool {
        self.header.flags & PART == 0 && self.header.kind != RECIPIENTS
    }

    /// Interprets a `reply`, `error` or `failure`.
    pub(crate) fn into_outcome(self) -> Result<Content, Error> {
        match self.header.kind {
            REPLY => Ok(self.content),
            ERROR => Err(Error::Handler(handler_error(self.content)?)),
            FAILURE => {
                let Failure { error } =
                    serde_json::from_slice(&self.content.payload).unwrap_or_default();
                Err(Error::of_broker(self.header.value as u16, self.content.name, error))
            }
            _ => Err(Error::OutcomeUnknown("the call has ended without a reply".to_owned())),
        }
    }
}

#[derive(Default, Deserialize)]
struct Failure {
    error: String,
}

fn handler_error(Content { name, payload, .. }: Content) -> Result<HandlerError, Error> {
    #[derive(Deserialize)]
    struct Fields<'a> {
        error: String,
        #[serde(borrow)]
        data: Option<&'a RawValue>,
    }

    let Fields { error, data } = serde_json::from_slice(&payload).map_err(Error::invalid)?;
    let data = json::decode(data.unwrap_or(RawValue::NULL).get())?;
    Ok(HandlerError { code: (!name.is_empty()).then_some(name), message: error, data })
}
