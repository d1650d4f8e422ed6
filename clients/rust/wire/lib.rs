//! The frames of a session, for the broker and the Rust library. `docs/reference/sessions.md` specifies them.
//!
//! A text message has control frames, which are JSON. A binary message has data frames, each of which
//! is a [`Header`] followed by a name, headers and a payload. A large data frame that is sent to a
//! browser continues in the following messages.

pub mod text;

use serde::de::IgnoredAny;

/// The version of the protocol, which a client names in `connect`.
pub const VERSION: u32 = 2;
/// The error code with which a broker rejects any other version.
pub const UNSUPPORTED_VERSION: &str = "unsupported_version";

pub const HEADER_BYTES: usize = 24;

// The values of `Header::kind`.
pub const CALL: u8 = 1;
pub const REPLY: u8 = 2;
pub const ERROR: u8 = 3;
pub const FAILURE: u8 = 4;
pub const END: u8 = 5;
pub const CANCEL: u8 = 6;
pub const RECIPIENTS: u8 = 7;
pub const CREDIT: u8 = 8;
pub const PUBLISH: u8 = 9;
pub const MESSAGE: u8 = 10;
pub const GAP: u8 = 11;
pub const REQUEST: u8 = 12;
pub const RESPONSE: u8 = 13;
pub const RECEIPT: u8 = 14;
pub const CANCEL_REQUEST: u8 = 15;

// The bits of `Header::flags`.
pub const JSON: u8 = 1;
pub const WAIT: u8 = 2;
pub const BROADCAST: u8 = 4;
pub const PART: u8 = 8;
pub const TTL: u8 = 16;
pub const END_USER: u8 = 32;
/// The name of a call starts with `maxWaitMs` in four bytes, the length of the routing key in one,
/// and the key. Zero stands for none.
pub const OPTIONS: u8 = 64;
/// A response has messages, which the broker takes back at `cancel-request` until it gets `receipt`.
pub const NEEDS_RECEIPT: u8 = 128;

/// The header of a data frame, apart from its [`Lengths`].
#[derive(Clone, Copy, Debug, Default)]
pub struct Header {
    pub kind: u8,
    pub flags: u8,
    /// The call, as its caller or its worker numbers it, or the request.
    pub id: u32,
    /// The worker or subscriber, or 0 in the frames of a caller. It is 1 in a call that a handler makes.
    pub member: u32,
    /// A timeout, a TTL, a status, a count or credit, depending on `kind`.
    pub value: u32,
}

/// The sizes of the parts that follow a header.
#[derive(Clone, Copy, Debug, Default)]
pub struct Lengths {
    pub name_bytes: u16,
    pub headers_bytes: u32,
    pub payload_bytes: u32,
}

impl Header {
    /// Sets when a `message` expires, on the broker's clock. `id` takes the high half.
    #[inline]
    #[must_use]
    pub fn with_expiry_ms(self, clock_ms: u64) -> Header {
        Header {
            flags: self.flags | TTL,
            id: (clock_ms >> 32) as u32,
            value: clock_ms as u32,
            ..self
        }
    }

    /// The inverse of [`Self::with_expiry_ms`]. Returns `None` if the message has no TTL.
    #[inline]
    pub fn expiry_ms(self) -> Option<u64> {
        (self.flags & TTL != 0).then_some((u64::from(self.id) << 32) | u64::from(self.value))
    }

    #[inline]
    pub fn encode(self, lengths: Lengths) -> [u8; HEADER_BYTES] {
        let [name_low, name_high] = lengths.name_bytes.to_le_bytes();
        let words = [
            [self.kind, self.flags, name_low, name_high],
            self.id.to_le_bytes(),
            self.member.to_le_bytes(),
            self.value.to_le_bytes(),
            lengths.headers_bytes.to_le_bytes(),
            lengths.payload_bytes.to_le_bytes(),
        ];
        words.as_flattened().try_into().expect("six words")
    }

    #[inline]
    pub fn decode(bytes: &[u8; HEADER_BYTES]) -> (Header, Lengths) {
        let (words, _) = bytes.as_chunks::<4>();
        let word = |index: usize| u32::from_le_bytes(words[index]);
        let [kind, flags, name_low, name_high] = words[0];
        let name_bytes = u16::from_le_bytes([name_low, name_high]);
        let header = Header { kind, flags, id: word(1), member: word(2), value: word(3) };
        (header, Lengths { name_bytes, headers_bytes: word(4), payload_bytes: word(5) })
    }
}

/// Returns the text of each control frame in `array`. `RawValue` would fail them all if one has the
/// key that serde_json reserves.
///
/// # Errors
/// The text is not a JSON array.
pub fn split_control(array: &str) -> serde_json::Result<impl ExactSizeIterator<Item = &str>> {
    let count = serde_json::from_str::<Vec<IgnoredAny>>(array)?.len();
    let mut rest = array;
    Ok((0..count).map(move |_| {
        // Skips the bracket or the comma.
        rest = rest.trim_ascii_start()[1..].trim_ascii_start();
        let mut values = serde_json::Deserializer::from_str(rest).into_iter::<IgnoredAny>();
        values.next();
        let frame;
        (frame, rest) = rest.split_at(values.byte_offset());
        frame
    }))
}
