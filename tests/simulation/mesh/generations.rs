//! Tracks the generations of each queue by polling the registry after every event.

use std::collections::BTreeMap;
use std::sync::Arc;

use queen_ephemeral::registry::{GroupScope, QueueRegistry, SharedQueue};
use queen_ephemeral::types::DropCounts;
use queen_types::TenantId;

use super::history::GROUPS;
use crate::ensure;

pub(crate) type Name = (TenantId, &'static str);

#[derive(Debug)]
pub(crate) struct Generation {
    pub(crate) shared: Arc<SharedQueue>,
    pub(crate) created_step: u64,
    pub(crate) removed_step: Option<u64>,
    /// Number of messages in the queue when it was removed.
    pub(crate) lost: u64,
    pub(crate) was_registered: [bool; GROUPS.len()],
    /// A step from which a group has held a partition, or all for `None`.
    pub(crate) holds: BTreeMap<(usize, Option<&'static str>), u64>,
    length: u64,
    partitions: u64,
}

/// The history of one queue name across generations.
#[derive(Debug)]
pub(crate) struct QueueHistory {
    pub(crate) generations: Vec<Generation>,
    /// Total number of messages that resets reported as dropped.
    pub(crate) reset: u64,
    pub(crate) resets: bool,
    /// A reset whose client disconnected may have dropped the pushes up to this step. It is
    /// `u64::MAX` until the next quiescent point.
    pub(crate) abandoned_reset_step: u64,
    pub(crate) deletes: bool,
    /// Whether `dropOldest` was ever configured.
    pub(crate) evicts: bool,
    /// Messages stored and deleted within one event.
    pub(crate) unseen: u64,
    /// The largest `maxLength` ever configured.
    pub(crate) length_max: u64,
    /// The shortest lease ever configured.
    pub(crate) lease_ms: u64,
    /// Whether a TTL was ever configured.
    pub(crate) expires: bool,
    /// Whether a TTL was ever below the deadline resolution. Such a message may be offered to
    /// another shard under a lease, even for an `autoAck` pop.
    pub(crate) offers: bool,
}

#[derive(Debug, Default)]
pub(crate) struct QueueTracker {
    pub(crate) names: BTreeMap<Name, QueueHistory>,
    /// Total messages pushed as of the previous poll.
    stored: u64,
    /// The queue being deleted by the current event.
    pub(crate) deleting: Option<Name>,
    pub(crate) has_collected_partition: bool,
}

impl Generation {
    /// Whether the group held the partition before `step`.
    pub(crate) fn held(&self, group: usize, partition: &'static str, step: u64) -> bool {
        [None, Some(partition)]
            .iter()
            .any(|&it| self.holds.get(&(group, it)).is_some_and(|&at| at < step))
    }
}

impl QueueHistory {
    pub(crate) fn current(&self) -> Option<&Generation> {
        self.generations.last().filter(|lifetime| lifetime.removed_step.is_none())
    }

    pub(crate) fn drops(&self) -> DropCounts {
        let mut sum = DropCounts::default();
        for drops in self.generations.iter().map(|lifetime| lifetime.shared.drops()) {
            sum.bounds += drops.bounds;
            sum.ttl += drops.ttl;
            sum.retry += drops.retry;
        }
        sum
    }

    /// Whether any generation has been removed.
    pub(crate) fn ended(&self) -> bool {
        self.generations.iter().any(|lifetime| lifetime.removed_step.is_some())
    }

    pub(crate) fn lost(&self) -> u64 {
        self.unseen + self.generations.iter().map(|lifetime| lifetime.lost).sum::<u64>()
    }
}

impl QueueTracker {
    /// Records new and removed generations and checks the limits. `stored` is the total pushed so
    /// far.
    pub(crate) fn poll(
        &mut self,
        registry: &QueueRegistry,
        (step, stored): (u64, u64),
    ) -> Result<(), String> {
        let stored_since = stored - std::mem::replace(&mut self.stored, stored);
        let deleted = self.deleting.take();
        if let Some(history) = deleted.and_then(|name| self.names.get_mut(&name)) {
            // Blocked pushes may have been stored in a generation that was deleted before this
            // poll.
            history.unseen += stored_since;
        }
        for ((tenant, name), history) in &mut self.names {
            let shared = registry.peek(*tenant, name);
            let known =
                history.generations.last_mut().filter(|lifetime| lifetime.removed_step.is_none());
            if let Some(lifetime) = known
                && shared.as_ref().is_none_or(|shared| !Arc::ptr_eq(shared, &lifetime.shared))
            {
                ensure!(lifetime.shared.is_dead(), "{name} was removed but is not dead");
                lifetime.removed_step = Some(step);
                lifetime.lost = lifetime.length;
            }
            let Some(shared) = shared else {
                continue;
            };
            ensure!(!shared.is_dead(), "{name} is dead but still registered");
            if history.current().is_none() {
                history.generations.push(Generation {
                    shared: Arc::clone(&shared),
                    created_step: step,
                    removed_step: None,
                    lost: 0,
                    was_registered: Default::default(),
                    holds: BTreeMap::new(),
                    length: 0,
                    partitions: 0,
                });
            }
            let lifetime = history.generations.last_mut().expect("just added");
            lifetime.length = shared.length();
            let before = std::mem::replace(&mut lifetime.partitions, shared.partitions());
            self.has_collected_partition |= lifetime.partitions < before;
            // `large_queues` checks that an eviction ends within the limit.
            ensure!(
                history.evicts || lifetime.length <= history.length_max,
                "{name} holds {} messages of {}",
                lifetime.length,
                history.length_max
            );
            for group in shared.groups_since(0) {
                let at = GROUPS.iter().position(|known| *known == &**group.name());
                let at = at.ok_or_else(|| format!("unknown group: {group:?}"))?;
                lifetime.was_registered[at] = true;
                if group.scope() == GroupScope::All {
                    lifetime.holds.entry((at, None)).or_insert(step);
                }
            }
        }
        let bytes = registry.broker().used();
        ensure!(bytes <= registry.config().broker_bytes, "the broker holds {bytes} bytes");
        Ok(())
    }
}
