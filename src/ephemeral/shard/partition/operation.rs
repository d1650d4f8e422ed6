//! The arguments and results of operations on a ring (partition).

use std::ops::Range;

use crate::types::{Amount, DropCounts, EffectiveOptions, GroupId, PushStamp};
use queen_types::PeerSlot;

/// The subset of the queue options that ring operations need.
#[derive(Clone, Copy, Debug)]
pub(crate) struct RingOptions {
    pub(crate) ttl_ms: Option<u64>,
    pub(crate) lease_ms: u64,
    pub(crate) retry_limit: u32,
    /// The age up to which a consumed message may linger.
    pub(crate) linger_ms: u64,
    /// Messages with this stamp are not treated as expired, so that waiting pops can receive
    /// a message with a very short TTL; see `immediate`.
    pub(crate) arriving: PushStamp,
}

impl RingOptions {
    pub(crate) fn new(
        options: &EffectiveOptions,
        linger_ms: u64,
        arriving: PushStamp,
    ) -> RingOptions {
        RingOptions {
            ttl_ms: options.ttl_ms,
            lease_ms: options.lease_ms,
            retry_limit: options.retry_limit.max(1),
            linger_ms,
            arriving,
        }
    }
}

/// The parameters of a pop that `Ring::take` needs.
#[derive(Clone, Copy, Debug)]
pub(crate) struct TakeParams {
    pub(crate) group: GroupId,
    pub(crate) auto_ack: bool,
    pub(crate) gaps: bool,
    /// Maximum number of messages in the reply, across all rings.
    pub(crate) batch: usize,
    /// The broker that forwarded the pop, if any. Selects the share of the response budget.
    pub(crate) peer: Option<PeerSlot>,
}

impl TakeParams {
    /// Whether a reply with this many entries needs no further ring.
    #[inline]
    pub(crate) fn is_filled_by(self, entries: usize) -> bool {
        entries >= self.batch.max(1)
    }
}

/// Limits that can end `Ring::take` before the batch is full.
pub(crate) struct TakeLimits {
    /// Expired messages that may still be skipped.
    pub(crate) steps: usize,
    pub(crate) size: ResponseSize,
}

/// The space left in the response of the pop that is taking messages.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ResponseSize {
    bytes_left: usize,
    /// A message was left in the queue because it did not fit.
    pub(crate) is_full: bool,
}

impl ResponseSize {
    pub(crate) const UNLIMITED: ResponseSize = ResponseSize::new(usize::MAX);

    pub(crate) const fn new(bytes_left: usize) -> ResponseSize {
        ResponseSize { bytes_left, is_full: false }
    }

    pub(super) fn try_add(&mut self, bytes: usize) -> bool {
        self.is_full |= bytes > self.bytes_left;
        self.bytes_left = self.bytes_left.saturating_sub(bytes);
        !self.is_full
    }
}

/// The result of an operation whose work is limited to a number of steps.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Progress {
    Finished,
    /// The rest is left for another call.
    OutOfSteps,
}

/// Side effects of a ring operation, for the shard to apply.
#[derive(Debug, Default)]
pub(crate) struct Changes {
    /// Number of messages whose quota must be released.
    pub(crate) released: u64,
    pub(crate) released_bytes: u64,
    /// Messages of the current push that are stored without a reservation, and have yet to be released.
    pub(crate) unreserved: Amount,
    pub(crate) dropped: DropCounts,
    /// Sequence numbers of the messages that started to linger.
    pub(crate) lingered: Vec<Range<u64>>,
    /// Groups for which messages became available again.
    pub(crate) redelivered: Vec<GroupId>,
}

impl Changes {
    /// Leaves the quota that was never reserved out of what has to be released.
    #[cold]
    pub(crate) fn deduct_unreserved(&mut self) {
        let unreserved = self.unreserved;
        self.unreserved.messages = unreserved.messages.saturating_sub(self.released);
        self.unreserved.bytes = unreserved.bytes.saturating_sub(self.released_bytes);
        self.released = self.released.saturating_sub(unreserved.messages);
        self.released_bytes = self.released_bytes.saturating_sub(unreserved.bytes);
    }
}
