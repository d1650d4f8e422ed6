//! The DLQ replay command and its results.

use uuid::Uuid;

/// Moves dead letters back into a queue.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Replay {
    /// The newest dead letter of a message, to its original partition.
    Newest(MessageAddress),
    /// One dead letter, optionally to a different queue or partition.
    ById {
        /// The id as the client sent it.
        raw_id: Box<str>,
        /// `None` if `raw_id` is not numeric, in which case nothing matches.
        id: Option<i64>,
        queue: Option<Box<str>>,
        partition: Option<Box<str>>,
    },
    /// The first matching dead letters that fit in one commit and in their queues, to their original
    /// partitions.
    Matching(DeadLetterFilter),
}

/// Identifies a message the way clients do: by partition id and transaction id.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MessageAddress {
    /// The partition id as the client sent it.
    pub raw_partition_id: Box<str>,
    /// `None` if `raw_partition_id` is not numeric, in which case nothing matches.
    pub partition_id: Option<i64>,
    pub transaction_id: Box<str>,
}

/// Selects the dead letters that match every field that is set.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DeadLetterFilter {
    pub queue: Option<Box<str>>,
    pub group: Option<Box<str>>,
    /// A partition name.
    pub partition: Option<Box<str>>,
    /// Earliest failure time, inclusive, in Unix microseconds.
    pub from_us: Option<i64>,
    /// Latest failure time, inclusive, in Unix microseconds.
    pub last_us: Option<i64>,
    /// Queues to leave out. A replay adds those that it finds full.
    pub except_queues: Vec<Box<str>>,
}

/// The result of a [`Replay`].
#[derive(Debug)]
pub enum ReplayOutcome {
    One(Replayed),
    Bulk(BulkReplay),
    MessageNotFound(MessageAddress),
    IdNotFound(Box<str>),
}

/// A dead letter that was removed from the DLQ and pushed to `queue` and `partition`.
#[derive(Clone, Debug)]
pub struct Replayed {
    pub(crate) dead_letter_id: i64,
    pub(crate) queue: Box<str>,
    pub(crate) partition: Box<str>,
    /// The consumer group that dead-lettered the message.
    pub(crate) group: Box<str>,
    /// The original transaction id. The new message uses [`replay_transaction_id`].
    pub(crate) transaction_id: Box<str>,
    pub(crate) message_id: Uuid,
    pub(crate) offset: i64,
    /// The push was deduplicated; `message_id` and `offset` refer to the existing message.
    pub(crate) duplicate: bool,
}

/// The totals of a [`Replay::Matching`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct BulkReplay {
    pub(crate) moved: u64,
    /// Removed from the DLQ, but deduplicated in the destination.
    pub(crate) duplicates: u64,
    /// Left in the DLQ because they are corrupt or cannot be decrypted.
    pub(crate) unreadable: u64,
    /// Left in the DLQ because their group has been deleted. With `more`, there may be further ones.
    pub(crate) orphaned: u64,
    /// More dead letters match than fit in one request, or in their queues.
    pub(crate) more: bool,
}

/// The transaction id of a replayed message. It is deterministic so that retries are deduplicated.
pub(crate) fn replay_transaction_id(dead_letter_id: i64) -> Box<str> {
    format!("dlq:{dead_letter_id}").into()
}
