//! Reassembles the WebSocket messages that a client sends (RFC 6455 section 5), without I/O.

use std::io::Cursor;

use bytes::{Buf, Bytes, BytesMut};
use tungstenite::protocol::frame::FrameHeader;
use tungstenite::protocol::frame::coding::{CloseCode, Control, Data, OpCode};

use super::CloseReason;
use queen_http::unmask;
use queen_types::limits::{INPUT_GROWTH_FACTOR, MEDIUM_BUFFER_BYTES, UNBUDGETED_BYTES};

const CONTROL_BYTES_MAX: usize = 125;

/// The result of [`Decoder::next`].
#[derive(Debug, PartialEq, Eq)]
pub enum Event {
    NeedsInput,
    /// The message in progress needs a buffer of this many bytes; see [`Decoder::reserve`].
    NeedsCapacity(usize),
    Message(Payload),
    Ping(Bytes),
    Pong,
    Close,
}

/// A complete message.
#[derive(Debug, PartialEq, Eq)]
pub struct Payload {
    pub bytes: Bytes,
    /// Text has not been validated.
    pub is_text: bool,
    /// The bytes have an allocation of their own. Otherwise they are a part of the input buffer, and
    /// must not be kept.
    pub is_owned: bool,
}

/// The message in progress. Its buffer grows only on request, so that the caller can charge it to a
/// budget first.
#[derive(Debug, Default)]
pub struct Decoder {
    message: BytesMut,
    is_text: bool,
    /// A message has started, and its last fragment is incomplete.
    is_in_message: bool,
    fragment: Option<Fragment>,
    /// The frames that have not completed a message, since [`Self::take_extra_frames`].
    extra_frames: u32,
}

/// A data frame whose header has been read.
#[derive(Debug)]
struct Fragment {
    remaining_bytes: usize,
    /// Rotated so that it starts at the next byte.
    mask: [u8; 4],
    is_final: bool,
}

impl Fragment {
    /// Unmasks the next bytes.
    fn consume(&mut self, bytes: &mut [u8]) {
        unmask(bytes, self.mask);
        self.remaining_bytes -= bytes.len();
        self.mask.rotate_left(bytes.len() % 4);
    }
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

    /// The size to expect of the message that needs a buffer of `bytes`. It is known only during
    /// the last fragment.
    pub fn final_bytes(&self, bytes: usize, bytes_max: usize) -> usize {
        match &self.fragment {
            Some(fragment) if fragment.is_final => self.message.len() + fragment.remaining_bytes,
            _ if bytes <= MEDIUM_BUFFER_BYTES => MEDIUM_BUFFER_BYTES,
            _ => bytes_max,
        }
    }

    pub fn reserve(&mut self, capacity_bytes: usize) {
        let mut message = Vec::from(std::mem::take(&mut self.message));
        message.reserve_exact(capacity_bytes.saturating_sub(message.len()));
        self.message = Bytes::from(message).into();
    }

    /// Lends the message's buffer, so that the rest of a large fragment is read straight into it.
    /// Also returns the number of bytes to read at most. [`Self::restore`] must follow.
    pub fn lend(&mut self, bytes_min: usize) -> Option<(BytesMut, usize)> {
        let room_bytes = self.message.capacity() - self.message.len();
        let missing_bytes = self.fragment.as_ref()?.remaining_bytes.min(room_bytes);
        (missing_bytes >= bytes_min).then(|| (std::mem::take(&mut self.message), missing_bytes))
    }

    /// Takes the buffer back, after `count` bytes have been appended.
    pub fn restore(&mut self, message: BytesMut, count: usize) {
        self.message = message;
        let start = self.message.len() - count;
        self.fragment.as_mut().expect("the buffer was lent").consume(&mut self.message[start..]);
    }

    pub fn is_in_message(&self) -> bool {
        self.is_in_message
    }

    /// Returns the number of control frames and non-final fragments since the last call.
    pub fn take_extra_frames(&mut self) -> u32 {
        std::mem::take(&mut self.extra_frames)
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
                self.extra_frames = self.extra_frames.saturating_add(1);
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
        if !self.is_in_message {
            self.is_text = kind == Data::Text;
            if header.is_final && length <= input.len() {
                unmask(&mut input[..length], mask);
                let bytes = input.split_to(length).freeze();
                return Ok(Some(Event::Message(Payload {
                    bytes,
                    is_text: self.is_text,
                    is_owned: false,
                })));
            }
        }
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
        let count = fragment.remaining_bytes.min(input.len());
        // With a full buffer, the next read could not go straight into it.
        let needed = start + fragment.remaining_bytes.min(count + 1);
        if needed > self.message.capacity() {
            let end = if fragment.is_final { start + fragment.remaining_bytes } else { bytes_max };
            self.fragment = Some(fragment);
            let capacity = needed.saturating_mul(INPUT_GROWTH_FACTOR).max(UNBUDGETED_BYTES);
            return Some(Event::NeedsCapacity(capacity.min(end).max(needed)));
        }
        self.message.extend_from_slice(&input[..count]);
        input.advance(count);
        fragment.consume(&mut self.message[start..]);
        if fragment.remaining_bytes > 0 {
            self.fragment = Some(fragment);
            return Some(Event::NeedsInput);
        }
        if !fragment.is_final {
            self.extra_frames = self.extra_frames.saturating_add(1);
            return None;
        }
        self.is_in_message = false;
        // A stored payload may share this buffer, so it must have no spare capacity.
        let bytes = Vec::from(std::mem::take(&mut self.message)).into_boxed_slice().into();
        Some(Event::Message(Payload { bytes, is_text: self.is_text, is_owned: true }))
    }
}

fn control_event(kind: Control, payload: Vec<u8>) -> Result<Event, CloseReason> {
    let is_allowed = |code| CloseCode::from(u16::from_be_bytes(code)).is_allowed();
    match (kind, &payload[..]) {
        (Control::Ping, _) => Ok(Event::Ping(payload.into())),
        (Control::Pong, _) => Ok(Event::Pong),
        (Control::Close, []) => Ok(Event::Close),
        (Control::Close, &[high, low, ref reason @ ..]) if is_allowed([high, low]) => {
            let invalid = CloseReason { code: 1007, text: "the reason for closing is not UTF-8" };
            str::from_utf8(reason).map(|_| Event::Close).map_err(|_| invalid)
        }
        _ => Err(violation("invalid close code")),
    }
}

fn violation(text: &'static str) -> CloseReason {
    CloseReason { code: 1002, text }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MASK: [u8; 4] = [1, 2, 4, 8];
    const BYTES_MAX: usize = 100;

    fn frame(first_byte: u8, payload: &[u8]) -> Vec<u8> {
        let masked = payload.iter().zip(MASK.iter().cycle()).map(|(byte, key)| byte ^ key);
        [first_byte, 0x80 | payload.len() as u8].into_iter().chain(MASK).chain(masked).collect()
    }

    /// Returns the next event other than a request for capacity.
    fn next(decoder: &mut Decoder, input: &mut BytesMut) -> Event {
        loop {
            match decoder.next(input, BYTES_MAX).unwrap() {
                Event::NeedsCapacity(bytes) => decoder.reserve(bytes),
                event => return event,
            }
        }
    }

    fn message(bytes: &'static [u8], is_text: bool, is_owned: bool) -> Event {
        Event::Message(Payload { bytes: bytes.into(), is_text, is_owned })
    }

    #[test]
    fn only_a_message_that_has_arrived_in_one_frame_stays_in_the_input() {
        let frames =
            [frame(0x82, b"whole"), frame(1, b"in "), frame(0x8a, b""), frame(0x80, b"parts")];
        let mut input = BytesMut::from(&frames.concat()[..]);
        let mut decoder = Decoder::default();
        assert_eq!(next(&mut decoder, &mut input), message(b"whole", false, false));
        assert_eq!(next(&mut decoder, &mut input), Event::Pong);
        assert_eq!(next(&mut decoder, &mut input), message(b"in parts", true, true));
        assert_eq!(next(&mut decoder, &mut input), Event::NeedsInput);
    }

    #[test]
    fn bytes_read_into_the_lent_buffer_are_unmasked_from_any_offset() {
        let bytes = frame(0x82, b"0123456789abcdef");
        for (first_read, lent_read) in
            (6..11).flat_map(|first| [1, 2, 3, 5, 99].map(|lent| (first, lent)))
        {
            let mut decoder = Decoder::default();
            let mut input = BytesMut::from(&bytes[..first_read]);
            let mut missing = bytes.len() - first_read;
            for read in bytes[first_read..].chunks(lent_read) {
                assert_eq!(next(&mut decoder, &mut input), Event::NeedsInput);
                assert_eq!(decoder.lend(missing + 1), None);
                let (mut buffer, missing_bytes) = decoder.lend(missing).unwrap();
                assert!(missing_bytes == missing && buffer.capacity() - buffer.len() >= missing);
                buffer.extend_from_slice(read);
                decoder.restore(buffer, read.len());
                missing -= read.len();
            }
            assert_eq!(next(&mut decoder, &mut input), message(b"0123456789abcdef", false, true));
            assert_eq!(decoder.lend(0), None);
        }
    }

    #[test]
    fn capacity_follows_the_bytes_that_have_arrived() {
        const LENGTH: usize = 1 << 20;
        let header = [&[0x82, 0xff][..], &(LENGTH as u64).to_be_bytes(), &MASK].concat();
        let mut input = BytesMut::from(&header[..]);
        let mut decoder = Decoder::default();
        let mut arrived = 0;
        loop {
            match decoder.next(&mut input, LENGTH).unwrap() {
                Event::NeedsCapacity(bytes) => {
                    let limit =
                        UNBUDGETED_BYTES.max(INPUT_GROWTH_FACTOR * (arrived + 1)).min(LENGTH);
                    assert!(bytes <= limit, "{bytes} after {arrived}");
                    decoder.reserve(bytes);
                }
                Event::NeedsInput => {
                    input.extend_from_slice(&[0; 1024]);
                    arrived += 1024;
                }
                _ => break,
            }
        }
        assert_eq!(arrived, LENGTH);
    }

    #[test]
    fn fragments_count_towards_the_limit_together() {
        let bytes = [frame(2, b"x"), frame(0, b"x").repeat(BYTES_MAX)].concat();
        let mut input = BytesMut::from(&bytes[..]);
        let mut decoder = Decoder::default();
        assert_eq!(decoder.next(&mut input, BYTES_MAX), Ok(Event::NeedsCapacity(BYTES_MAX)));
        decoder.reserve(BYTES_MAX);
        assert_eq!(decoder.next(&mut input, BYTES_MAX), Err(CloseReason::TOO_LARGE));
    }
}
