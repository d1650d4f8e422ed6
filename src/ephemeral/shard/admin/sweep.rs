//! Visits all rings (partitions) of a queue in bounded slices, so that other requests can run in
//! between.
//!
//! [`Shard::rings_to_update_now`] starts a sweep, and `Shard::run_due` runs one slice per call.
//!
//! A reset, a gap, a new TTL, or a new or deleted group takes effect at once, by incrementing
//! `LocalQueue::version`. [`Shard::sync_ring`] applies it to a ring before that ring is next used,
//! and a *sweep* visits the remaining ones. Sweeps also measure depth and free deleted queues. A
//! whole-queue command replies after its sweep. Small queues are updated at once, without a sweep.

use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, OnceLock};

use crate::shard::Shard;
use crate::shard::admin::depth::DepthScan;
use crate::shard::event::Event;
use crate::shard::keys::{QueueId, RingId};
use crate::shard::partition::Changes;
use crate::types::{ShardOp, ShardOpResult};
use queen_types::{MonoTime, limits};

/// The cost of visiting a ring, in the unit of [`limits::EXPIRE_STEP_MAX`].
pub(crate) const RING_VISIT_STEPS: usize = 32;

/// Messages that can be freed in bulk for the cost of one step.
const MESSAGES_PER_STEP: usize = 16;

#[derive(Debug)]
enum Task {
    /// Brings every ring to at least this version, or frees it if the queue has been dropped.
    Update(u64),
    /// Measures the queue depth and reports it to the coordinating shard.
    Measure { scan: DepthScan, shard: u16, token: u64, cancel_at: Arc<OnceLock<MonoTime>> },
    /// Reports the result of the preceding tasks to the shard that coordinates a command.
    Report { shard: u16, token: u64, is_reset: bool },
}

/// The pending tasks of one queue, and the progress of the current one.
#[derive(Debug)]
struct Sweep {
    queue: QueueId,
    tasks: VecDeque<Task>,
    current: Option<Task>,
    /// The last partition that `current` has visited.
    after: Option<Arc<str>>,
}

#[derive(Debug, Default)]
pub(crate) struct Sweeps {
    by_queue_generation: BTreeMap<u64, Sweep>,
    /// The generations of the queues that have a sweep, in round-robin order. Each turn is a slice.
    turns: VecDeque<u64>,
}

impl Sweeps {
    pub(crate) fn is_empty(&self) -> bool {
        self.turns.is_empty()
    }

    /// Postpones this shard's result of `op` if the queue has a sweep, and returns whether it did.
    pub(crate) fn defer(&mut self, generation: u64, op: &ShardOp, shard: u16, token: u64) -> bool {
        let Some(sweep) = self.by_queue_generation.get_mut(&generation) else {
            return false;
        };
        sweep.tasks.push_back(match op {
            ShardOp::Depth { group, cancel_at } => Task::Measure {
                scan: DepthScan::new(group.as_deref()),
                shard,
                token,
                cancel_at: Arc::clone(cancel_at),
            },
            _ => Task::Report { shard, token, is_reset: matches!(op, ShardOp::Reset) },
        });
        true
    }

    fn get(&mut self, generation: u64) -> &mut Sweep {
        self.by_queue_generation.get_mut(&generation).expect("the queue has a sweep")
    }
}

impl Shard {
    /// Whether all local rings of the queue can be visited in the current event.
    pub(crate) fn fits_one_slice(&self, queue: QueueId) -> bool {
        let local = &self.queues[queue];
        let rings = local.partitions.len();
        let steps = rings * (RING_VISIT_STEPS + local.groups.len())
            + local.shared.length() as usize / MESSAGES_PER_STEP;
        !local.is_sweeping && (rings <= 1 || steps <= limits::EXPIRE_STEP_MAX)
    }

    /// Returns the rings for the caller to update now. If there are too many, returns none and
    /// leaves them to a sweep.
    pub(crate) fn rings_to_update_now(&mut self, queue: QueueId) -> Vec<RingId> {
        if self.fits_one_slice(queue) {
            let local = &mut self.queues[queue];
            local.swept_version = local.version;
            return local.rings();
        }
        let local = &mut self.queues[queue];
        let generation = local.shared.generation();
        if !std::mem::replace(&mut local.is_sweeping, true) {
            self.sweeps.turns.push_back(generation);
            let sweep = Sweep { queue, tasks: VecDeque::new(), current: None, after: None };
            self.sweeps.by_queue_generation.insert(generation, sweep);
        }
        let sweep = self.sweeps.get(generation);
        match sweep.tasks.back_mut() {
            Some(Task::Update(version)) => *version = local.version,
            _ if local.version > local.swept_version => {
                sweep.tasks.push_back(Task::Update(local.version))
            }
            _ => {}
        }
        Vec::new()
    }

    /// Applies the changes to the queue that the ring has missed.
    #[inline]
    pub(crate) fn sync_ring(&mut self, key: RingId) {
        let ring = &self.rings[key];
        if ring.version != self.queues[ring.queue].version {
            self.apply_queue_changes(key);
        }
    }

    #[cold]
    pub(crate) fn apply_queue_changes(&mut self, key: RingId) {
        self.ring_visits += 1;
        let ring = &mut self.rings[key];
        let queue = ring.queue;
        let mut changes = Changes::default();
        let local = &mut self.queues[queue];
        let seen = std::mem::replace(&mut ring.version, local.version);
        ring.keep_expired(local.expired_before);
        if seen < local.reset_version {
            local.reset_dropped += ring.slots.live();
            self.linger.account(&local.shared, ring.lingering(), Default::default());
            if local.shared.was_abandoned() {
                changes.dropped.abandoned += ring.slots.live();
            }
            ring.reset(&mut changes, &mut self.garbage);
        }
        if seen < local.gap_version {
            ring.cursors.iter_mut().for_each(|cursor| cursor.has_other_loss |= cursor.is_named());
        }
        let known = ring.cursors.len();
        let touched = ring.touched;
        ring.remove_cursors(&mut self.garbage, |cursor| {
            let group = &local.groups[cursor.id];
            // A change of the group has emptied its ready list.
            cursor.ready &= seen >= group.version;
            let is_deleted = seen < group.deleted_version;
            if !is_deleted && (cursor.is_named() || group.holds_all()) {
                return false;
            }
            if !is_deleted {
                group.shared.losses.add_skipped(cursor.skipped);
                group.set_has_stored_deliveries(cursor, false);
                if cursor.in_use {
                    group.shared.end_use(touched);
                }
            }
            self.overhead.add_leases(&local.shared, -i64::from(cursor.charged_bytes));
            true
        });
        local.wildcard_groups.iter().for_each(|&group| ring.add_cursor(group));
        self.overhead.update_ring(&local.shared, ring);
        self.registry.update_cursors(known, ring.cursors.len());
        changes.publish_counts(&local.shared, &self.registry, &mut self.statistics.dropped);
        local.count_nonempty(ring);
        local.index_by_age(key, ring);
        for group in ring.cursors.awake_ids() {
            if seen < self.queues[queue].groups[group].version {
                self.mark_ready(key, group);
            }
        }
        self.publish_losses(key);
    }

    /// Runs one slice of one sweep.
    pub(crate) fn continue_sweep(&mut self, event: &mut Event<'_>) {
        let Some(generation) = self.sweeps.turns.pop_front() else {
            return;
        };
        let sweep = self.sweeps.get(generation);
        let queue = sweep.queue;
        let after = sweep.after.take();
        let Some(mut task) = sweep.current.take().or_else(|| sweep.tasks.pop_front()) else {
            self.sweeps.by_queue_generation.remove(&generation);
            self.queues[queue].is_sweeping = false;
            if self.queues[queue].is_dropped {
                self.free_queue(queue);
            } else {
                self.arm_hibernation(event.now, queue);
            }
            return;
        };
        self.sweeps.turns.push_back(generation);
        if let Task::Measure { shard, token, cancel_at, .. } = &task
            && cancel_at.get().is_some_and(|&at| at <= event.now)
        {
            return self.report_op(event, *shard, *token, ShardOpResult::Cancelled);
        }
        match self.run_slice(event, queue, &mut task, after) {
            Some(last) => {
                let sweep = self.sweeps.get(generation);
                sweep.current = Some(task);
                sweep.after = Some(last);
            }
            None => self.finish_task(event, queue, task),
        }
    }

    /// Returns the partition after which to continue, or `None` if the task has visited them all.
    fn run_slice(
        &mut self,
        event: &mut Event<'_>,
        queue: QueueId,
        task: &mut Task,
        mut after: Option<Arc<str>>,
    ) -> Option<Arc<str>> {
        let mut steps = limits::EXPIRE_STEP_MAX;
        while steps > 0 {
            let local = &self.queues[queue];
            let (partition, ring) = local.partitions.next_after(after.as_deref())?;
            let cost = RING_VISIT_STEPS
                + self.rings[ring].cursors.len().max(local.wildcard_groups.len())
                + self.rings[ring].slots.capacity() / MESSAGES_PER_STEP;
            match task {
                Task::Update(_) if local.is_dropped => self.free_ring(ring),
                Task::Update(_) => self.update_ring(event, ring, &mut steps),
                Task::Measure { scan, .. } => {
                    self.refresh_ring_within(event, ring, &mut steps);
                    // Serving a waiter may have added a group.
                    self.sync_ring(ring);
                    self.wake_cursors(ring);
                    scan.add(&self.queues[queue], &self.rings[ring]);
                }
                Task::Report { .. } => return None,
            }
            steps = steps.saturating_sub(cost);
            after = Some(partition);
        }
        after
    }

    fn update_ring(&mut self, event: &mut Event<'_>, ring: RingId, steps: &mut usize) {
        self.refresh_ring_within(event, ring, steps);
        for group in self.rings[ring].cursors.awake_ids() {
            self.wake_waiters(event, ring, group);
        }
        self.wake_cursors(ring);
        self.publish_ring_use(event.now, ring);
        self.arm_ring(event.now, ring);
    }

    fn finish_task(&mut self, event: &mut Event<'_>, queue: QueueId, task: Task) {
        let local = &mut self.queues[queue];
        match task {
            Task::Update(version) => {
                local.swept_version = version;
                self.republish_ready_bits(queue);
                self.publish_oldest(queue);
            }
            Task::Measure { scan, shard, token, .. } => {
                let result = ShardOpResult::Depth(Box::new(scan.finish(local)));
                self.report_op(event, shard, token, result);
            }
            Task::Report { shard, token, is_reset } => {
                let result = if is_reset {
                    ShardOpResult::Dropped(std::mem::take(&mut local.reset_dropped))
                } else {
                    ShardOpResult::Done
                };
                self.report_op(event, shard, token, result);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::registry::{QueueRegistry, RegistryConfig};
    use crate::shard::{Effect, ShardSettings};
    use crate::types::{Command, Incarnation, Push, Reply};
    use queen_types::{PartitionName, QueueName, RequestId, TenantId};

    const CLIENT: RequestId =
        RequestId { core: 0, connection: 1, request: 0, followers: 0, generation: 0 };

    /// Returns a shard that has run one slice of a depth report.
    fn measuring_shard() -> Shard {
        let registry = QueueRegistry::new(RegistryConfig {
            broker_bytes: 1 << 30,
            queue_bytes: 1 << 30,
            queue_length: 10_000,
            lease_ms: 30_000,
            retry_limit: 5,
            rate: None,
            require_grant: false,
            tenants: 1,
            shards: 1,
            group_expires_ms: None,
            max_ttl_ms: None,
        });
        let settings = ShardSettings {
            incarnation: Incarnation(1),
            shard: 0,
            shards: 1,
            ttl_tick_ms: 100,
            linger_ms: 0,
            implicit_idle_ms: 0,
        };
        let mut shard = Shard::new(settings, Arc::new(registry));
        let queue = || QueueName::new("q").unwrap();
        let names = Vec::from_iter((0..3_000).map(|number| number.to_string()));
        let pushes = names.iter().map(|name| {
            Command::Push(Push {
                queue: queue(),
                partition: PartitionName::new(name.as_str()).unwrap(),
                payloads: vec![bytes::Bytes::from_static(b"1")],
                ttls_ms: Vec::new(),
            })
        });
        for mut command in pushes.chain([Command::Depth { queue: queue(), group: None }]) {
            shard.apply(MonoTime::ZERO, CLIENT, TenantId::DEFAULT, &mut command, &mut Vec::new());
        }
        assert!(run_one_slice(&mut shard, 0).is_none());
        shard
    }

    fn run_one_slice(shard: &mut Shard, at_ms: u64) -> Option<Reply> {
        let mut effects = Vec::new();
        shard.run_due(MonoTime::ZERO.after_ms(at_ms), &mut effects);
        match effects.pop()? {
            Effect::Reply { reply, .. } => Some(reply),
            Effect::Send { .. } | Effect::Queue(_) => None,
        }
    }

    #[test]
    fn slice_visits_at_most_128_partitions() {
        let mut shard = measuring_shard();
        assert!((2..3_000 / 128).all(|_| run_one_slice(&mut shard, 0).is_none()));
    }

    #[test]
    fn depth_report_stops_when_its_client_leaves() {
        let mut shard = measuring_shard();
        shard.cancel(MonoTime::ZERO, CLIENT, &mut Vec::new());
        assert!(matches!(run_one_slice(&mut shard, 0), Some(Reply::Rejected(_))));

        let mut shard = measuring_shard();
        shard.on_half_close(MonoTime::ZERO, CLIENT, &mut Vec::new());
        assert!(run_one_slice(&mut shard, limits::HALF_CLOSE_GRACE_MS - 1).is_none());
        let reply = run_one_slice(&mut shard, limits::HALF_CLOSE_GRACE_MS);
        assert!(matches!(reply, Some(Reply::Rejected(_))));
    }
}
