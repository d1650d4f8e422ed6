//! The traffic of one queue, in the same form for both classes.

use std::ops::AddAssign;

/// Running totals since this broker began to count for the queue. They restart from zero when the
/// queue is created again, moves to another broker or has long been unused.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct QueueTraffic {
    /// Messages accepted, including requests and published messages.
    pub pushed: u64,
    /// Deliveries to consumers, including repeated ones.
    pub popped: u64,
    /// Messages refused because of a limit, or because a service had no worker.
    pub rejected: u64,
    /// Messages lost to a size limit, a TTL or the retry limit.
    pub dropped: u64,
    /// Deliveries whose wait for a consumer was measured.
    pub waits: u64,
    /// The sum of those waits. It wraps around.
    pub wait_us: u64,
    /// Consumers that are subscribed, waiting or working on messages now. Not a running total.
    pub consumers: u64,
    /// The subscribers of sessions among them, which take neither calls nor a backlog.
    pub subscribers: u64,
}

impl AddAssign for QueueTraffic {
    fn add_assign(&mut self, other: QueueTraffic) {
        self.pushed += other.pushed;
        self.popped += other.popped;
        self.rejected += other.rejected;
        self.dropped += other.dropped;
        self.waits += other.waits;
        self.wait_us = self.wait_us.wrapping_add(other.wait_us);
        self.consumers += other.consumers;
        self.subscribers += other.subscribers;
    }
}
