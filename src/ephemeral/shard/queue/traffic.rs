//! The traffic counters that a shard keeps for one queue.

use super::pollers::Pollers;

/// The counts of one queue that this shard has not flushed yet, and its pollers.
#[derive(Debug, Default)]
pub(crate) struct LocalTraffic {
    pub(crate) pushed: u64,
    pub(crate) rejected: u64,
    pub(crate) popped: u64,
    pub(crate) wait_us: u64,
    pub(crate) pollers: Pollers,
    /// The memory of `pollers` that is counted in the shard's overhead.
    pub(crate) charged_bytes: i64,
    pub(crate) is_changed: bool,
}
