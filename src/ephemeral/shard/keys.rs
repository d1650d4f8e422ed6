//! The keys by which a shard refers to its queues, rings (partitions) and parked pops.

use queen_types::MonoTime;

/// Identifies a parked pop and orders it by (arrival time, serial). A pop that is resubmitted after
/// an empty cross-shard attempt keeps its arrival time, and therefore its position.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct WaiterId(MonoTime, u64);

impl WaiterId {
    pub(super) fn new(since: MonoTime, serial: u64) -> WaiterId {
        WaiterId(since, serial)
    }

    pub(super) fn since(self) -> MonoTime {
        self.0
    }

    /// Unique within the shard.
    pub(super) fn serial(self) -> u64 {
        self.1
    }

    /// Sorts after every parked pop.
    pub(super) const YOUNGEST: WaiterId = WaiterId(MonoTime::NEVER, u64::MAX);
}
