//! References to cached queues, partitions and cursors.

/// Identifies a cached queue. A reloaded queue gets a new key, so old references find nothing.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub(crate) struct QueueKey(pub(super) u64);

/// A partition of a cached queue.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub(crate) struct PartitionRef {
    pub(crate) queue: QueueKey,
    pub(crate) id: i64,
}

impl PartitionRef {
    pub(crate) fn cursor(self, group_id: i64) -> CursorRef {
        CursorRef { partition: self, group_id }
    }
}

/// A group's cursor in a partition.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub(crate) struct CursorRef {
    pub(crate) partition: PartitionRef,
    pub(crate) group_id: i64,
}
