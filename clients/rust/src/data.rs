//! The binary frames of docs/sessions.md.

use std::io;

use serde::Deserialize;
use serde_json::{Value, json, value::RawValue};

use crate::websocket::{Reader, Writer, malformed};
use crate::{Error, HandlerError, json};

const HEADER_BYTES: usize = 24;

pub(crate) const CALL: u8 = 1;
pub(crate) const REPLY: u8 = 2;
pub(crate) const ERROR: u8 = 3;
pub(crate) const FAILURE: u8 = 4;
pub(crate) const END: u8 = 5;
pub(crate) const CANCEL: u8 = 6;
pub(crate) const RECIPIENTS: u8 = 7;
pub(crate) const CREDIT: u8 = 8;
pub(crate) const PUBLISH: u8 = 9;
pub(crate) const MESSAGE: u8 = 10;
pub(crate) const GAP: u8 = 11;

const JSON: u8 = 1;
pub(crate) const WAIT: u8 = 2;
pub(crate) const BROADCAST: u8 = 4;
pub(crate) const PART: u8 = 8;
pub(crate) const TTL: u8 = 16;

/// The fields of a frame's header that do not describe its [`Content`].
#[derive(Clone, Copy, Default)]
pub(crate) struct Header {
    pub(crate) kind: u8,
    pub(crate) flags: u8,
    pub(crate) id: u32,
    pub(crate) member: u32,
    pub(crate) value: u32,
}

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
    pub(crate) async fn write(&self, header: Header, writer: &mut Writer) -> io::Result<()> {
        let [name_low, name_high] = (self.name.len() as u16).to_le_bytes();
        let flags = header.flags | if self.is_json { JSON } else { 0 };
        let words = [
            [header.kind, flags, name_low, name_high],
            header.id.to_le_bytes(),
            header.member.to_le_bytes(),
            header.value.to_le_bytes(),
            (self.headers.len() as u32).to_le_bytes(),
            (self.payload.len() as u32).to_le_bytes(),
        ];
        writer.append(words.as_flattened());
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
        let (words, _) = head.as_chunks();
        let [kind, flags, name_low, name_high] = words[0];
        let [id, member, value, headers_bytes, payload_bytes] =
            [1, 2, 3, 4, 5].map(|index| u32::from_le_bytes(words[index]));
        let mut content = Content { is_json: flags & JSON != 0, ..Content::default() };
        if let name_bytes @ 1.. = u16::from_le_bytes([name_low, name_high]) {
            let mut name = Vec::new();
            reader.read(name_bytes.into(), &mut name).await?;
            content.name = String::from_utf8(name).map_err(|_| malformed())?;
        }
        if headers_bytes > 0 {
            reader.read(headers_bytes as usize, &mut content.headers).await?;
        }
        reader.read(payload_bytes as usize, &mut content.payload).await?;
        Ok(Frame { header: Header { kind, flags, id, member, value }, content })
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
                let details: Value =
                    serde_json::from_slice(&self.content.payload).unwrap_or_default();
                let message = details["error"].as_str().unwrap_or_default().to_owned();
                Err(Error::of_broker(self.header.value as u16, self.content.name, message))
            }
            _ => Err(Error::OutcomeUnknown("the call has ended without a reply".to_owned())),
        }
    }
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
