//! Hibernation: a compact representation of idle queues.
//!
//! Request-reply workloads create very many reply queues that are empty most of the time. Once a
//! queue has no messages, no waiting pops and at most one ring (partition) on this shard, and has
//! been idle for `linger_ms` (at least a second), its local state is replaced by a record of at
//! most 64 bytes.
//!
//! `due` hibernates a queue at its deadline, and the next lookup restores the
//! queue, ring and groups. Clients cannot tell.

use std::sync::Arc;

use super::Store;
use super::candidates::CandidateId;
use super::deadlines::DeadlineKind;
use crate::registry::SharedQueue;
use crate::shard::keys::{HibernatedId, QueueId};
use crate::shard::partition::{Cursor, Ring, RingCheckpoint};
use crate::shard::queue::LocalQueue;
use crate::shard::queue::name_index::QueueKey;
use crate::types::GroupId;
use queen_types::MonoTime;

#[derive(Debug)]
pub(crate) struct HibernatedQueue {
    pub(crate) shared: Arc<SharedQueue>,
    ring: Option<HibernatedRing>,
    /// Last use of the ring, or of the queue if it has no ring.
    touched: MonoTime,
    /// The ring's cursor count, which remains charged to the registry.
    pub(crate) cursors: u32,
    /// Whether the queue's first group has named the ring.
    is_named: bool,
    /// `Ring::had_reader`.
    had_reader: bool,
    /// `Cursor::has_gap` of that cursor.
    pub(crate) has_gap: bool,
    /// See `LocalQueue::collects`.
    collects: bool,
}

#[derive(Debug)]
struct HibernatedRing {
    partition: Arc<str>,
    checkpoint: RingCheckpoint,
}

const _: () = assert!(size_of::<Option<HibernatedQueue>>() <= 64);

/// The id of the queue's first group, unless that has been deleted.
fn first_group(queue: &LocalQueue) -> Option<GroupId> {
    let (id, group) = queue.groups.entries().next()?;
    (group.shared.serial() == 0 && !group.is_deleted()).then_some(id)
}

/// Whether a [`HibernatedQueue`] can represent the ring and its cursors.
fn can_restore(queue: &LocalQueue, ring: &Ring) -> bool {
    let mut named = ring.cursors.iter().filter(|cursor| cursor.is_named());
    ring.checkpoint().is_some()
        && named.all(|it| Some(it.id) == first_group(queue) && it.named_at == ring.touched)
}

impl Store {
    /// Whether the queue's state allows hibernation, regardless of idle time.
    pub(crate) fn can_hibernate(&self, key: QueueId) -> bool {
        let queue = &self.queues[key];
        let is_drained = match queue.partitions.only() {
            Some(ring) => can_restore(queue, &self.rings[ring]),
            None => queue.partitions.len() == 0,
        };
        is_drained
            && !queue.is_sweeping
            && queue.wildcard_groups.iter().all(|&group| queue.groups[group].waiters.is_empty())
    }

    /// The earliest time to hibernate. An empty wildcard pop touches the queue but not the ring, so
    /// both timestamps count; otherwise a polled queue would hibernate again and again.
    pub(crate) fn hibernates_at(&self, key: QueueId) -> MonoTime {
        let queue = &self.queues[key];
        let ring = queue.partitions.only().map(|ring| &self.rings[ring]);
        let touched = ring.map_or(MonoTime::ZERO, |ring| ring.touched);
        self.settings.shrink_at(touched.max(queue.shared.touched()))
    }

    /// Schedules hibernation if the queue is eligible.
    pub(crate) fn arm_hibernation(&mut self, now: MonoTime, key: QueueId) {
        if !self.can_hibernate(key) {
            return;
        }
        let Some(ring) = self.queues[key].partitions.only() else {
            self.arm_queue(now, key);
            return;
        };
        let armed = self.rings[ring].armed;
        if armed.is_none_or(|at| at > self.hibernates_at(key)) {
            self.arm_ring(now, ring);
        }
    }

    /// Hibernates the queue if it is eligible and has been idle long enough. Returns whether it
    /// did.
    pub(crate) fn hibernate(&mut self, now: MonoTime, key: QueueId) -> bool {
        if !self.can_hibernate(key) || self.hibernates_at(key) > now {
            return false;
        }
        self.clear_shared_state(key);
        self.traffic().flush(now, key);
        let queue = self.queues.remove(key);
        let generation = queue.shared.generation();
        for (id, group) in queue.groups.entries() {
            if group.next_shard != 0 {
                let position = (generation, id);
                self.hibernated_next_shard.insert(position, group.next_shard);
            }
        }
        let ring = queue.partitions.only().map(|ring| {
            self.reclaimer.remove(&queue.shared, CandidateId::Partition(ring));
            self.rings.remove(ring)
        });
        self.overhead.add_storage(&queue.shared, -queue.overhead_bytes());
        if let Some(ring) = &ring {
            self.overhead.remove_ring(&queue.shared, ring);
            self.overhead.add_storage(&queue.shared, ring.partition.len() as i64);
        }
        let hibernated = self.hibernated.insert(HibernatedQueue {
            touched: match &ring {
                Some(ring) => self.idle_since(now, ring.touched),
                // Collection is overdue because other shards still use the queue. Wait another idle
                // period.
                None if self.settings.collection_at(queue.shared.touched()) <= now => now,
                None => queue.shared.touched(),
            },
            cursors: ring.as_ref().map_or(0, |ring| ring.cursors.len() as u32),
            is_named: ring.as_ref().is_some_and(|ring| ring.cursors.iter().any(Cursor::is_named)),
            had_reader: ring.as_ref().is_some_and(|ring| ring.had_reader),
            has_gap: ring.as_ref().is_some_and(|ring| ring.cursors.iter().any(|it| it.has_gap)),
            collects: queue.collects,
            shared: queue.shared,
            ring: ring.map(|ring| HibernatedRing {
                checkpoint: ring.checkpoint().expect("checked above"),
                partition: ring.partition,
            }),
        });
        self.set_hibernated_gaps(hibernated);
        let entry = &self.hibernated[hibernated];
        let before = QueueKey::Active(key);
        let after = QueueKey::Hibernated(hibernated);
        self.names.replace(&entry.shared, before, after);
        let kind = DeadlineKind::Hibernated(hibernated, generation);
        self.deadlines.insert(self.restores_at(entry), kind);
        true
    }

    /// Clears this shard's ready bits, window counts and oldest-message time in the shared state.
    fn clear_shared_state(&mut self, key: QueueId) {
        self.report_oldest(key);
        if let Some(ring) = self.queues[key].partitions.only() {
            self.index_by_expiry(ring, MonoTime::NEVER);
            for cursor in self.rings[ring].cursors.iter_mut() {
                self.queues[key].groups[cursor.id].set_has_stored_deliveries(cursor, false);
            }
        }
        for group in self.queues[key].groups.ids() {
            self.ready_lists().clear_ready_bit(key, group);
        }
        self.ready_lists().clear_window_counts(key);
    }

    /// When the queue must be restored for idle collection.
    pub(crate) fn restores_at(&self, hibernated: &HibernatedQueue) -> MonoTime {
        if hibernated.ring.is_none() && !hibernated.collects {
            return MonoTime::NEVER;
        }
        self.settings.collection_at(hibernated.touched)
    }

    /// Restores a hibernated queue and returns its key in `queues`.
    pub(crate) fn restore(&mut self, now: MonoTime, hibernated_key: HibernatedId) -> QueueId {
        let hibernated = self.hibernated.remove(hibernated_key);
        let home = self.home_of(&hibernated.shared);
        let touched = hibernated.shared.touched();
        let generation = hibernated.shared.generation();
        let mut queue = LocalQueue::new(hibernated.shared, home);
        queue.collects = hibernated.collects;
        queue.sync_groups();
        for (id, group) in queue.groups.entries_mut() {
            let position = self.hibernated_next_shard.remove(&(generation, id));
            group.next_shard = position.unwrap_or(0);
        }
        self.overhead.add_storage(&queue.shared, queue.overhead_bytes());
        let key = self.queues.insert(queue);
        let before = QueueKey::Hibernated(hibernated_key);
        let after = QueueKey::Active(key);
        self.names.replace(&self.queues[key].shared, before, after);
        if let Some(HibernatedRing { partition, checkpoint }) = hibernated.ring {
            let mut ring =
                Ring::from_checkpoint(Arc::clone(&partition), key, self.next_serial(), checkpoint);
            self.overhead.add_storage(&self.queues[key].shared, -(partition.len() as i64));
            ring.touched = hibernated.touched;
            ring.had_reader = hibernated.had_reader;
            let queue = &mut self.queues[key];
            queue.wildcard_groups.iter().for_each(|&group| ring.add_cursor(group));
            if let Some(group) = first_group(queue).filter(|_| hibernated.is_named) {
                ring.add_cursor(group);
                ring.cursors[group].named_at = ring.touched;
                ring.cursors[group].has_gap = hibernated.has_gap;
            }
            self.overhead.update_ring(&queue.shared, &mut ring);
            self.registry.update_cursors(hibernated.cursors as usize, ring.cursors.len());
            let ring = self.rings.insert(ring);
            queue.partitions.insert(partition, ring);
            self.add_reclaim_candidate(now, ring);
            self.review_cursors(now, ring);
            self.arm_ring(now, ring);
        }
        self.arm_queue(touched, key);
        // Groups or window options may have changed during hibernation.
        self.ready_lists().recompute_ready_bits(key);
        key
    }
}

#[cfg(test)]
mod tests;
