//! Timer operations and their results. A timer pushes a message to a queue after a delay.

use std::sync::Arc;

use bytes::{Buf, Bytes};
use ruzstd::decoding::{BlockDecodingStrategy, FrameDecoder};
use uuid::Uuid;

/// A zstd frame may have this many blocks, and one more per [`BYTES_PER_BLOCK`] of content.
/// Encoders put up to 128 KiB in a block.
const FREE_BLOCKS: usize = 4;
const BYTES_PER_BLOCK: usize = 4_096;

#[derive(Clone, Debug)]
pub struct TimerOp {
    pub(crate) queue: Arc<str>,
    pub(crate) key: Arc<str>,
    pub(crate) action: TimerAction,
}

#[derive(Clone, Debug)]
pub(crate) enum TimerAction {
    /// Creates the timer or replaces it.
    Schedule(Schedule),
    /// Deletes the timer. The transaction id is only echoed in the result.
    Cancel { transaction_id: Option<Arc<str>> },
}

#[derive(Clone, Debug)]
pub(crate) struct Schedule {
    pub(crate) partition: Box<str>,
    /// Zero or less fires the timer in the commit that schedules it.
    pub(crate) delay_us: i64,
    /// The TTL of the message, counted from when the timer fires.
    pub(crate) ttl_ms: Option<u64>,
    pub(crate) transaction_id: Arc<str>,
    pub(crate) payload: Bytes,
    pub(crate) format: PayloadFormat,
    pub(crate) producer: Option<Arc<str>>,
}

/// Describes a timer's payload as the client sent it.
#[derive(Clone, Copy, Debug, Default)]
pub struct PayloadFormat {
    pub zstd: bool,
    /// The client encrypted the payload itself. The broker delivers it unchanged.
    pub client_encrypted: bool,
    /// The larger of the stored and the decompressed size.
    pub bytes: i32,
}

#[derive(Clone, Copy, Debug)]
pub enum DecompressError {
    Invalid,
    TooLarge,
}

impl PayloadFormat {
    /// Whether a compressed payload has more blocks than `bytes` of content justify. Each block can
    /// make the decoder build its tables anew, even if it has no content. Decodes no block.
    pub(crate) fn has_excess_blocks(self, mut payload: &[u8], bytes: usize) -> bool {
        const RUN_LENGTH_TYPE: u64 = 1;
        if !self.zstd || FrameDecoder::new().init(&mut payload).is_err() {
            return false;
        }
        // A block header has a flag for the last block, two bits for the type, and the size.
        for _ in 0..FREE_BLOCKS + bytes / BYTES_PER_BLOCK {
            let Ok(header) = payload.try_get_uint_le(3) else {
                return false;
            };
            if header & 1 == 1 {
                return false;
            }
            let size = if (header >> 1) & 3 == RUN_LENGTH_TYPE { 1 } else { header >> 3 };
            payload = payload.get(size as usize..).unwrap_or_default();
        }
        true
    }

    /// Returns the payload of the timer's message. Decompression stops with the block that exceeds
    /// `bytes_max`; a streaming decoder would first fill a window whose size the client chooses.
    pub fn decode(self, payload: &Bytes, bytes_max: usize) -> Result<Bytes, DecompressError> {
        let mut payload = payload.clone();
        if self.zstd {
            let mut decoder = FrameDecoder::new();
            let mut input = &*payload;
            let limit = BlockDecodingStrategy::UptoBytes(bytes_max + 1);
            let is_finished =
                decoder.init(&mut input).and_then(|()| decoder.decode_blocks(&mut input, limit));
            payload = match is_finished {
                Ok(true) if input.is_empty() => decoder.collect().unwrap_or_default().into(),
                Ok(false) => return Err(DecompressError::TooLarge),
                _ => return Err(DecompressError::Invalid),
            };
        }
        Ok(if payload.is_empty() { "null".into() } else { payload })
    }
}

impl TimerOp {
    pub(crate) fn schedule(&self) -> Option<&Schedule> {
        match &self.action {
            TimerAction::Schedule(schedule) => Some(schedule),
            TimerAction::Cancel { .. } => None,
        }
    }
}

#[derive(Clone, Debug)]
pub struct TimerResult {
    pub(crate) queue: Arc<str>,
    pub(crate) key: Arc<str>,
    /// Whether a timer was pending under the key before the operation.
    pub(crate) was_pending: bool,
    pub(crate) transaction_id: Option<Arc<str>>,
    /// The message id and delivery time of a scheduled timer; `None` for a cancellation.
    pub(crate) scheduled: Option<(Uuid, i64)>,
}
