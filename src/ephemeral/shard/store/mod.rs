//! The state of a shard, and its accounting.

pub(super) mod candidates;
mod cursor_rules;
mod cursors;
pub(super) mod deadlines;
mod gaps;
pub(super) mod hibernate;
mod kept;
pub(super) mod left_partitions;
mod lifecycle;
mod limits;
pub(super) mod linger;
pub(super) mod moves;
pub(super) mod overhead;
pub(super) mod parking;
mod partition_limit;
mod ready;
pub(super) mod responses;
pub(super) mod rings;
mod schedule;
pub(super) mod sweeps;
mod sync;
pub(super) mod traffic;
pub(super) mod unused;
pub(super) mod waiters;
mod window;

use crate::registry::SharedQueue;
use crate::routing;
use crate::shard::Shard;
use crate::shard::keys::{QueueId, RingId, RingRef};
use crate::shard::partition::RingOptions;
use crate::shard::queue::name_index::QueueKey;
use crate::types::{EffectiveOptions, PushStamp};
use queen_types::{DEFAULT_PARTITION, TenantId};

impl Shard {
    pub(crate) fn options(&self, queue: QueueId) -> &EffectiveOptions {
        &self.queues[queue].options
    }

    /// Returns the queue's home shard, on which pops that name no partition wait.
    fn home_of(&self, shared: &SharedQueue) -> u16 {
        let tenant = shared.tenant().id();
        routing::owner(tenant, shared.name(), DEFAULT_PARTITION, self.settings.shards)
    }

    /// Returns the ring's key unless the reference is stale.
    pub(crate) fn resolve_ring(&self, entry: RingRef) -> Option<RingId> {
        let ring = self.rings.get(entry.key)?;
        (ring.serial == entry.serial).then_some(entry.key)
    }

    #[inline(always)]
    fn find_name(&self, tenant: TenantId, name: &str) -> Option<QueueKey> {
        self.names.find(tenant, name, |known| match known {
            QueueKey::Active(key) => &self.queues[key].shared,
            QueueKey::Hibernated(key) => &self.hibernated[key].shared,
        })
    }

    fn next_serial(&mut self) -> u32 {
        self.ring_serial = self.ring_serial.wrapping_add(1);
        self.ring_serial
    }

    pub(crate) fn ring_options(&self, queue: QueueId) -> RingOptions {
        let arriving = self.arriving.map_or(PushStamp::NEVER, |_| self.last_push);
        RingOptions::new(self.options(queue), self.settings.linger_ms, arriving)
    }

    /// Publishes the stamp of the oldest local message, if the queue tracks it.
    pub(crate) fn publish_oldest(&mut self, queue: QueueId) {
        let local = &self.queues[queue];
        if local.shared.tracks_oldest() {
            let oldest = local.oldest().map(|(pushed_at, _)| pushed_at);
            // During a sweep, this shard may have older messages than any other.
            let oldest = if local.is_indexed_by_age() { oldest } else { Some(PushStamp::ZERO) };
            local.shared.set_oldest(self.settings.shard, oldest);
        }
    }
}
