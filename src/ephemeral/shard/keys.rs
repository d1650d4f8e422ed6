//! The keys by which a shard refers to its queues, rings (partitions) and parked pops.
//! Consumer groups have a `GroupId`, which all shards share.

use crate::types::GroupId;
use queen_types::MonoTime;

/// A key into a `ChunkedSlab`. Each slab has its own key type, and reuses the keys of removed
/// entries.
pub(crate) trait SlabKey: Copy {
    fn from_raw(raw: u32) -> Self;
    fn raw(self) -> u32;
}

macro_rules! slab_key {
    ($(#[$doc:meta])* $name:ident) => {
        $(#[$doc])*
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
        pub(crate) struct $name(u32);

        impl SlabKey for $name {
            #[inline]
            fn from_raw(raw: u32) -> $name {
                $name(raw)
            }

            #[inline]
            fn raw(self) -> u32 {
                self.0
            }
        }
    };
}

slab_key! {
    /// A key into `Store::queues`. A queue may have a different one after hibernation.
    QueueId
}

slab_key! {
    /// A key into `Store::hibernated`.
    HibernatedId
}

slab_key! {
    /// A key into `Store::rings`.
    RingId
}

/// A weak reference to a ring. Slab keys are reused, so `serial` detects stale references.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct RingRef {
    pub(crate) key: RingId,
    pub(crate) serial: u32,
}

/// Identifies a parked pop and orders it by (arrival time, serial). A pop that is resubmitted after
/// an empty cross-shard attempt keeps its arrival time, and therefore its position.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct WaiterId(MonoTime, u64);

impl WaiterId {
    pub(crate) fn new(since: MonoTime, serial: u64) -> WaiterId {
        WaiterId(since, serial)
    }

    pub(crate) fn since(self) -> MonoTime {
        self.0
    }

    /// Unique within the shard.
    pub(crate) fn serial(self) -> u64 {
        self.1
    }

    /// Sorts after every parked pop.
    pub(crate) const YOUNGEST: WaiterId = WaiterId(MonoTime::NEVER, u64::MAX);
}

/// The rings (partitions) that a pop reads, and its consumer group.
#[derive(Clone, Copy, Debug)]
pub(crate) struct RingSelector {
    pub(crate) queue: QueueId,
    /// `None` selects all rings of the queue (a wildcard pop).
    pub(crate) ring: Option<RingId>,
    pub(crate) group: GroupId,
}
