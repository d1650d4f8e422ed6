//! Runs the sweeps in `store::sweeps`, which visit all rings (partitions) of a large queue.
//!
//! `Shard::run_due` runs one slice per call. A whole-queue command replies after its sweep.

use std::sync::Arc;

use crate::shard::event::Event;
use crate::shard::keys::{QueueId, RingId};
use crate::shard::store::sweeps::{MESSAGES_PER_STEP, Pass, RING_VISIT_STEPS};
use crate::shard::{Shard, delivery};
use crate::types::ShardOpResult;
use queen_types::limits;

impl Shard {
    /// Runs one slice of one sweep.
    pub(crate) fn continue_sweep(&mut self, event: &mut Event<'_>) {
        let Some(generation) = self.store.sweeps.turns.pop_front() else {
            return;
        };
        let sweep = self.store.sweeps.get(generation);
        let queue = sweep.queue;
        let after = sweep.after.take();
        let Some(mut pass) = sweep.current.take().or_else(|| sweep.passes.pop_front()) else {
            self.store.sweeps.by_queue_generation.remove(&generation);
            self.store.queues[queue].is_sweeping = false;
            if self.store.queues[queue].is_dropped {
                self.store.free_queue(queue);
            } else {
                self.store.arm_hibernation(event.now, queue);
            }
            return;
        };
        self.store.sweeps.turns.push_back(generation);
        if let Pass::Measure { shard, token, cancel_at, .. } = &pass
            && cancel_at.get().is_some_and(|&at| at <= event.now)
        {
            return self.report_op(event, *shard, *token, ShardOpResult::Cancelled);
        }
        match self.run_slice(event, queue, &mut pass, after) {
            Some(last) => {
                let sweep = self.store.sweeps.get(generation);
                sweep.current = Some(pass);
                sweep.after = Some(last);
            }
            None => self.finish_pass(event, queue, pass),
        }
    }

    /// Returns the partition after which to continue, or `None` if the pass has visited them all.
    fn run_slice(
        &mut self,
        event: &mut Event<'_>,
        queue: QueueId,
        pass: &mut Pass,
        mut after: Option<Arc<str>>,
    ) -> Option<Arc<str>> {
        let mut steps = limits::EXPIRE_STEP_MAX;
        while steps > 0 {
            let local = &self.store.queues[queue];
            let (partition, ring) = local.partitions.next_after(after.as_deref())?;
            let cost = RING_VISIT_STEPS
                + self.store.rings[ring].cursors.len().max(local.wildcard_groups.len())
                + self.store.rings[ring].slots.capacity() / MESSAGES_PER_STEP;
            match pass {
                Pass::Update(_) if local.is_dropped => self.store.free_ring(ring),
                Pass::Update(_) => self.update_ring(event, ring, &mut steps),
                Pass::Measure { scan, .. } => {
                    delivery::refresh_ring_within(&mut self.store, event, ring, &mut steps);
                    // Serving a waiter may have added a group.
                    self.store.sync_ring(ring);
                    self.store.wake_cursors(ring);
                    scan.add(&self.store.queues[queue], &self.store.rings[ring]);
                }
                Pass::Report { .. } => return None,
            }
            steps = steps.saturating_sub(cost);
            after = Some(partition);
        }
        after
    }

    pub(crate) fn update_ring(&mut self, event: &mut Event<'_>, ring: RingId, steps: &mut usize) {
        delivery::refresh_ring_within(&mut self.store, event, ring, steps);
        for group in self.store.rings[ring].cursors.awake_ids() {
            delivery::wake_waiters(&mut self.store, event, ring, group);
        }
        self.store.wake_cursors(ring);
        self.store.report_ring_use(event.now, ring);
        self.store.arm_ring(event.now, ring);
    }

    fn finish_pass(&mut self, event: &mut Event<'_>, queue: QueueId, pass: Pass) {
        let local = &mut self.store.queues[queue];
        match pass {
            Pass::Update(version) => {
                local.swept_version = version;
                self.store.ready_lists().recompute_ready_bits(queue);
                self.store.report_oldest(queue);
            }
            Pass::Measure { scan, shard, token, .. } => {
                let result = ShardOpResult::Depth(Box::new(scan.finish(local)));
                self.report_op(event, shard, token, result);
            }
            Pass::Report { shard, token, is_reset } => {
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
    use queen_types::{MonoTime, PartitionName, QueueName, RequestId, TenantId};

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
                payloads: vec![bytes::Bytes::from_static(b"1")].into(),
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
