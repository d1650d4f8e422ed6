//! Reassembles the WebSocket messages that a client sends (RFC 6455 section 5), without I/O.

use std::io::Cursor;

use bytes::{Buf, Bytes, BytesMut};
use tungstenite::protocol::frame::FrameHeader;
use tungstenite::protocol::frame::coding::{CloseCode, Control, Data, OpCode};

use super::CloseReason;

const CONTROL_BYTES_MAX: usize = 125;

/// The result of [`Decoder::next`].
#[derive(Debug, PartialEq, Eq)]
pub enum Event {
    NeedsInput,
    /// The message in progress needs a buffer of this many bytes; see [`Decoder::reserve`].
    NeedsCapacity(usize),
    /// A complete text or binary message. Text has not been validated.
    Message(Bytes),
    Ping(Bytes),
    Pong,
    Close,
}

/// The message in progress. Its buffer grows only on request, so that the caller can charge it to a
/// budget first.
#[derive(Debug, Default)]
pub struct Decoder {
    message: Vec<u8>,
    /// A message has started, and its last fragment is incomplete.
    is_in_message: bool,
    fragment: Option<Fragment>,
}

/// A data frame whose header has been read.
#[derive(Debug)]
struct Fragment {
    remaining_bytes: usize,
    /// Rotated so that it starts at the next byte.
    mask: [u8; 4],
    is_final: bool,
}

impl Decoder {
    /// Consumes `input` up to the next event. After [`Event::NeedsInput`], at most a partial header
    /// or control frame is left in it.
    ///
    /// # Errors
    /// The input violates the protocol, or a message is longer than `bytes_max`.
    pub fn next(&mut self, input: &mut BytesMut, bytes_max: usize) -> Result<Event, CloseReason> {
        loop {
            let event = match self.fragment.take() {
                Some(fragment) => self.read_fragment(fragment, input, bytes_max),
                None => self.read_header(input, bytes_max)?,
            };
            if let Some(event) = event {
                return Ok(event);
            }
        }
    }

    pub fn reserve(&mut self, capacity_bytes: usize) {
        self.message.reserve_exact(capacity_bytes.saturating_sub(self.message.len()));
    }

    pub fn is_in_message(&self) -> bool {
        self.is_in_message
    }

    fn read_header(
        &mut self,
        input: &mut BytesMut,
        bytes_max: usize,
    ) -> Result<Option<Event>, CloseReason> {
        let mut cursor = Cursor::new(&input[..]);
        let parsed = FrameHeader::parse(&mut cursor).map_err(|_| violation("unknown opcode"))?;
        let Some((header, length)) = parsed else {
            return Ok(Some(Event::NeedsInput));
        };
        let header_bytes = cursor.position() as usize;
        let length = usize::try_from(length).unwrap_or(usize::MAX);
        let mask = header.mask.ok_or(violation("a client must mask its frames"))?;
        if header.rsv1 || header.rsv2 || header.rsv3 {
            return Err(violation("no extension has been negotiated"));
        }
        let kind = match header.opcode {
            OpCode::Data(kind) => kind,
            OpCode::Control(_) if !header.is_final || length > CONTROL_BYTES_MAX => {
                return Err(violation("a control frame is fragmented or too long"));
            }
            OpCode::Control(_) if input.len() < header_bytes + length => {
                return Ok(Some(Event::NeedsInput));
            }
            OpCode::Control(kind) => {
                let mut payload = input[header_bytes..][..length].to_vec();
                input.advance(header_bytes + length);
                unmask(&mut payload, mask);
                return control_event(kind, payload).map(Some);
            }
        };
        if (kind == Data::Continue) != self.is_in_message {
            return Err(violation("the fragments of a message are out of order"));
        }
        if length.saturating_add(self.message.len()) > bytes_max {
            return Err(CloseReason::TOO_LARGE);
        }
        input.advance(header_bytes);
        self.is_in_message = true;
        self.fragment = Some(Fragment { remaining_bytes: length, mask, is_final: header.is_final });
        Ok(None)
    }

    fn read_fragment(
        &mut self,
        mut fragment: Fragment,
        input: &mut BytesMut,
        bytes_max: usize,
    ) -> Option<Event> {
        let start = self.message.len();
        let end = start + fragment.remaining_bytes;
        if end > self.message.capacity() {
            // Doubling keeps many small fragments from costing quadratic time.
            let doubled = if fragment.is_final { 0 } else { (2 * start).min(bytes_max) };
            self.fragment = Some(fragment);
            return Some(Event::NeedsCapacity(end.max(doubled)));
        }
        let count = fragment.remaining_bytes.min(input.len());
        self.message.extend_from_slice(&input[..count]);
        input.advance(count);
        unmask(&mut self.message[start..], fragment.mask);
        if count < fragment.remaining_bytes {
            fragment.remaining_bytes -= count;
            fragment.mask.rotate_left(count % 4);
            self.fragment = Some(fragment);
            return Some(Event::NeedsInput);
        }
        if !fragment.is_final {
            return None;
        }
        self.is_in_message = false;
        // A stored payload may share this buffer, so it must have no spare capacity.
        Some(Event::Message(std::mem::take(&mut self.message).into_boxed_slice().into()))
    }
}

fn control_event(kind: Control, payload: Vec<u8>) -> Result<Event, CloseReason> {
    let is_allowed = |code| CloseCode::from(u16::from_be_bytes(code)).is_allowed();
    match (kind, &payload[..]) {
        (Control::Ping, _) => Ok(Event::Ping(payload.into())),
        (Control::Pong, _) => Ok(Event::Pong),
        (Control::Close, []) => Ok(Event::Close),
        (Control::Close, &[high, low, ..]) if is_allowed([high, low]) => Ok(Event::Close),
        _ => Err(violation("invalid close code")),
    }
}

fn violation(text: &'static str) -> CloseReason {
    CloseReason { code: 1002, text }
}

fn unmask(bytes: &mut [u8], mask: [u8; 4]) {
    let (words, rest) = bytes.as_chunks_mut::<4>();
    for word in words {
        *word = (u32::from_ne_bytes(*word) ^ u32::from_ne_bytes(mask)).to_ne_bytes();
    }
    for (byte, key) in rest.iter_mut().zip(mask) {
        *byte ^= key;
    }
}
