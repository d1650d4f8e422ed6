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
    /// Durable messages that acks have completed.
    pub completed: u64,
    /// Deliveries of durable messages that have failed.
    pub failed: u64,
    /// Messages refused because of a limit.
    pub rejected: u64,
    /// Messages lost to a size limit, a TTL or the retry limit.
    pub dropped: u64,
    /// Lookups of a transaction id that read PostgreSQL because the dedup cache was full.
    pub dedup_misses: u64,
    /// Deliveries whose wait for a consumer was measured.
    pub waits: u64,
    /// The sum of those waits. It wraps around.
    pub wait_us: u64,
    /// Consumers that are subscribed, waiting or working on messages now. Not a running total.
    pub consumers: u64,
    /// The subscribers among them, which take neither calls nor a backlog.
    pub subscribers: u64,
    pub topic: TopicTraffic,
}

/// The part of a queue's totals that concerns the subscribers.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct TopicTraffic {
    /// Messages accepted while there were subscribers.
    pub published: u64,
    pub delivered: u64,
    pub gaps: u64,
    /// Messages that were evicted or expired before they were delivered, once for each subscriber.
    pub lost: u64,
}

impl TopicTraffic {
    /// Applies `combine` to each pair of totals.
    pub fn zip(self, other: TopicTraffic, combine: fn(u64, u64) -> u64) -> TopicTraffic {
        TopicTraffic {
            published: combine(self.published, other.published),
            delivered: combine(self.delivered, other.delivered),
            gaps: combine(self.gaps, other.gaps),
            lost: combine(self.lost, other.lost),
        }
    }
}

impl QueueTraffic {
    /// How busy a queue or topic has been. A push that has subscribers also counts as published.
    pub fn messages(&self) -> u64 {
        self.pushed.max(self.topic.published)
    }

    /// Whether the queue has or has had subscribers on sessions.
    pub fn is_topic(&self) -> bool {
        self.subscribers > 0 || self.topic != TopicTraffic::default()
    }
}

impl AddAssign for QueueTraffic {
    fn add_assign(&mut self, other: QueueTraffic) {
        self.pushed += other.pushed;
        self.popped += other.popped;
        self.completed += other.completed;
        self.failed += other.failed;
        self.rejected += other.rejected;
        self.dropped += other.dropped;
        self.dedup_misses += other.dedup_misses;
        self.waits += other.waits;
        self.wait_us = self.wait_us.wrapping_add(other.wait_us);
        self.consumers += other.consumers;
        self.subscribers += other.subscribers;
        self.topic = self.topic.zip(other.topic, u64::wrapping_add);
    }
}
