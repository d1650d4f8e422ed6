//! The startup parameters of a shard, and the idle times that follow from them.

use crate::types::Incarnation;
use queen_types::MonoTime;

/// Startup parameters of a shard.
#[derive(Clone, Copy, Debug)]
pub struct ShardSettings {
    /// Identifies this process in message ids.
    pub incarnation: Incarnation,
    /// Index of this shard, in `0..shards`.
    pub shard: u16,
    pub shards: u16,
    /// Granularity of background TTL expiry.
    pub ttl_tick_ms: u64,
    /// The age up to which a consumed message may linger; 0 disables lingering.
    pub linger_ms: u64,
    /// Idle time after which empty rings and implicit queues are collected; 0 disables collection.
    pub implicit_idle_ms: u64,
}

impl ShardSettings {
    /// When a ring or implicit queue that was last used at `touched` may be collected.
    pub(crate) fn collection_at(&self, touched: MonoTime) -> MonoTime {
        match self.implicit_idle_ms {
            0 => MonoTime::NEVER,
            idle_ms => touched.after_ms(idle_ms),
        }
    }

    /// When an idle ring frees its lingering messages and spare slots. Applies even if lingering is
    /// off.
    pub(crate) fn shrink_at(&self, touched: MonoTime) -> MonoTime {
        touched.after_ms(self.linger_ms.max(1_000))
    }
}
