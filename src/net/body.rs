//! Accumulates request bodies that are chunked or too large for the read buffer.
//!
//! Each part of a large body must be *admitted* before it is read: it is charged to the broker's
//! memory budget for requests (see [`queen_types::BufferBudget`]).

use bytes::{Bytes, BytesMut};

use super::input::Input;
use queen_http::{ChunkedDecoder, ParseError};
use queen_types::limits::{INPUT_GROWTH_FACTOR, MEDIUM_BUFFER_BYTES, UNBUDGETED_BYTES};
use queen_types::{BufferCharge, TenantBudget};

const INITIAL_CAPACITY: usize = 64 * 1024;
/// Maximum size of one read. A socket can hold megabytes, and copying them at once would delay
/// other connections.
const READ_BYTES_MAX: usize = 256 * 1024;

/// A partially received body and its request head.
#[derive(Debug)]
pub(super) struct PendingBody {
    /// Raw head, parsed again once the body is complete.
    pub(super) head: Vec<u8>,
    bytes: BytesMut,
    framing: BodyFraming,
    /// At least one body byte has been received.
    started: bool,
    /// A complete body is kept while its request is held.
    is_complete: bool,
    /// The size that the body may reach with its current charge.
    admitted_bytes: usize,
    charge: BufferCharge,
}

#[derive(Debug)]
enum BodyFraming {
    Length(usize),
    Chunked { decoder: ChunkedDecoder, bytes_max: usize },
}

impl PendingBody {
    pub(super) fn sized(head: &[u8], length: usize) -> Box<PendingBody> {
        PendingBody::new(head, BodyFraming::Length(length))
    }

    /// A chunked body of at most `bytes_max` bytes.
    pub(super) fn chunked(head: &[u8], bytes_max: u64) -> Box<PendingBody> {
        PendingBody::new(
            head,
            BodyFraming::Chunked {
                decoder: ChunkedDecoder::new(bytes_max),
                bytes_max: bytes_max as usize,
            },
        )
    }

    fn new(head: &[u8], framing: BodyFraming) -> Box<PendingBody> {
        let is_large = matches!(framing, BodyFraming::Length(length) if length > UNBUDGETED_BYTES);
        Box::new(PendingBody {
            head: head.to_vec(),
            bytes: BytesMut::new(),
            framing,
            started: false,
            is_complete: false,
            admitted_bytes: if is_large { 0 } else { UNBUDGETED_BYTES },
            charge: BufferCharge::NONE,
        })
    }

    /// The size to admit before more is read, if the current charge is too small.
    pub(super) fn bytes_to_admit(&self) -> Option<usize> {
        let bytes = match (&self.framing, self.bytes.len()) {
            (BodyFraming::Length(_), received) if received < self.admitted_bytes => 0,
            (BodyFraming::Length(length), received) => {
                (received * INPUT_GROWTH_FACTOR).max(UNBUDGETED_BYTES).min(*length)
            }
            (_, ..=UNBUDGETED_BYTES) => 0,
            (_, ..=MEDIUM_BUFFER_BYTES) => MEDIUM_BUFFER_BYTES,
            (BodyFraming::Chunked { bytes_max, .. }, _) => *bytes_max,
        };
        (bytes > self.admitted_bytes && !self.is_complete).then_some(bytes)
    }

    /// Lets the body grow to `bytes`, if `budget` allows that.
    pub(super) fn try_admit(&mut self, bytes: usize, budget: &TenantBudget<'_>) -> bool {
        let final_bytes = match self.framing {
            BodyFraming::Length(length) => length,
            BodyFraming::Chunked { .. } => bytes,
        };
        // A body is not started while the budget is too full for it.
        let may_start = self.admitted_bytes > 0 || budget.allows(final_bytes);
        if !may_start || !budget.try_grow(&mut self.charge, bytes, final_bytes) {
            return false;
        }
        self.admitted_bytes = bytes.max(self.charge.bytes());
        // Growing a large buffer later would copy it. Pages become resident only when written.
        let missing = self.admitted_bytes.saturating_sub(self.bytes.len());
        if matches!(self.framing, BodyFraming::Length(_)) || bytes > MEDIUM_BUFFER_BYTES {
            grow(&mut self.bytes, missing, self.admitted_bytes);
        }
        true
    }

    /// Consumes body bytes from `input`. Returns whether the body is complete.
    pub(super) fn feed(&mut self, input: &mut Input) -> Result<bool, ParseError> {
        self.started |= !input.is_empty();
        self.is_complete = match &mut self.framing {
            _ if self.is_complete => true,
            BodyFraming::Length(length) => {
                let length = *length;
                let count = (length - self.bytes.len()).min(input.unread().len());
                if count > 0 {
                    grow(&mut self.bytes, count, length);
                    self.bytes.extend_from_slice(&input.unread()[..count]);
                    input.consume(count);
                }
                self.bytes.len() == length
            }
            BodyFraming::Chunked { decoder, .. } => {
                let progress = decoder.decode(input.unread(), &mut self.bytes)?;
                input.consume(progress.consumed);
                progress.complete
            }
        };
        Ok(self.is_complete)
    }

    pub(super) fn bytes(&self) -> &[u8] {
        &self.bytes
    }

    /// The memory that the request budget does not count.
    pub(super) fn unbudgeted_bytes(&self) -> usize {
        self.head.len() + self.bytes.len().saturating_sub(self.charge.bytes())
    }

    pub(super) fn has_started(&self) -> bool {
        self.started
    }

    /// Lends the buffer for a direct socket read, along with the number of bytes to read.
    /// Returns `None` for a complete body, and for a chunked one, which must pass through the decoder.
    pub(super) fn lend(&mut self) -> Option<(BytesMut, usize)> {
        let (&BodyFraming::Length(length), false) = (&self.framing, self.is_complete) else {
            return None;
        };
        assert!(self.bytes.len() < length);
        let remaining = self.admitted_bytes.clamp(self.bytes.len() + 1, length) - self.bytes.len();
        grow(&mut self.bytes, 1, length);
        Some((std::mem::take(&mut self.bytes), remaining.min(READ_BYTES_MAX)))
    }

    /// Returns the buffer taken by [`Self::lend`].
    pub(super) fn restore(&mut self, bytes: BytesMut) {
        self.started |= !bytes.is_empty();
        self.bytes = bytes;
    }

    /// Returns the raw head, the completed body and its charge.
    pub(super) fn into_parts(self) -> (Vec<u8>, Bytes, BufferCharge) {
        (self.head, self.bytes.freeze(), self.charge)
    }
}

/// Reserves `count` more bytes by doubling, up to `length`. Growing on demand stops a client from
/// allocating memory merely by declaring a large `Content-Length`.
fn grow(bytes: &mut BytesMut, count: usize, length: usize) {
    let needed = bytes.len() + count;
    if needed <= bytes.capacity() {
        return;
    }
    let capacity = needed.max(bytes.capacity() * 2).max(INITIAL_CAPACITY).min(length);
    assert!(capacity >= needed);
    let mut larger = BytesMut::with_capacity(capacity);
    larger.extend_from_slice(bytes);
    *bytes = larger;
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn capacity_never_exceeds_content_length() {
        let mut bytes = BytesMut::new();
        let length = INITIAL_CAPACITY * 3;
        while bytes.len() < length {
            grow(&mut bytes, 1, length);
            assert!(bytes.capacity() <= length);
            bytes.resize(bytes.capacity(), 0);
        }
        assert_eq!(bytes.len(), length);
    }
}
