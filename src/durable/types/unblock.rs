//! An operator's request to skip or retry the message that blocks a group, and its outcome.

use uuid::Uuid;

/// Applies `remedy` to a message, only if the group must settle it next in its partition.
#[derive(Debug)]
pub struct Unblock {
    pub(crate) queue: Box<str>,
    pub(crate) group: Box<str>,
    /// Unlike a name, an id cannot refer to a partition that was deleted and created again.
    pub(crate) partition_id: i64,
    pub(crate) offset: i64,
    /// A live lease is ended only if it is this one, so that a repeated or late request cannot
    /// interrupt a newer delivery.
    pub(crate) lease_id: Option<Uuid>,
    pub(crate) remedy: Remedy,
}

#[derive(Debug)]
pub(crate) enum Remedy {
    /// Moves the message to the dead letters, with this error. A damaged message cannot be copied
    /// there, so it is passed only with `discards_damaged`. See also [`Skipped::Expired`].
    Skip { error: String, discards_damaged: bool },
    /// Ends the retry delay.
    Retry,
}

/// Only `Applied` has changed anything.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum UnblockOutcome {
    /// `still_leased` counts the later messages of the partition that remain under a lease.
    Applied {
        still_leased: i64,
        /// `None` after a retry.
        skipped: Option<Skipped>,
    },
    /// The queue, the group or the partition does not exist.
    NotFound,
    NotBlocking,
    /// The message is under a lease that the retry did not name.
    Leased,
    /// The stored message cannot be read, so it cannot be copied.
    Damaged,
}

/// How a skipped message has ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Skipped {
    DeadLettered,
    /// It had expired under its lease, so the queue's `onExpired` applied.
    Expired,
    /// It was damaged, and has no dead letter.
    Discarded,
}
