//! Early collection of implicit queues and empty partitions while memory is short.
//!
//! Request/reply with an inbox per request leaves an empty queue or partition behind for each, and their
//! idle time would let them use up the overhead limit. Well before that limit, every shard therefore
//! collects the unused ones that it has created, oldest first, until the [`Pressure`] has ended. It leaves
//! the default partition alone: a queue has only one, and hibernation frees its memory.
//!
//! Commands call [`Shard::reclaim`] before they use more memory. `Shard::run_due` continues its work,
//! and repeats it while the pressure lasts, because queues also become empty when their messages expire.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use crate::registry::{Pressure, SharedQueue};
use crate::shard::admin::sweep::RING_VISIT_STEPS;
use crate::shard::collections::chunked_slab::ChunkedSlab;
use crate::shard::event::Event;
use crate::shard::keys::RingId;
use crate::shard::partition::{Progress, Ring};
use crate::shard::{Effect, Shard};
use crate::types::ShardMessage;
use queen_types::{DEFAULT_PARTITION, MonoTime, TenantId, limits};

/// The minimum time between two searches for tenants under pressure, which all shards take part in.
const SEARCH_INTERVAL_MS: u64 = 2;

/// The time until a search is repeated that has not ended the pressure.
const REPEAT_MS: u64 = 1_000;

/// A search is followed by a further pause of 1 ms for this many tenants.
const TENANTS_PER_PAUSE_MS: u64 = 500;

/// Limits the work spent on candidates that stay in use, however many there are.
const RECHECKS_PER_MS: u64 = 25;

/// This many of the newest candidates are kept unless the pressure is severe. They use little memory, and
/// their consumers have yet to show how often they poll.
const NEWEST_KEPT: u32 = 64;

/// The *candidates* of a shard: the implicit queues and the partitions that it has created.
#[derive(Debug, Default)]
pub(crate) struct Reclaimer {
    tenants: BTreeMap<TenantId, Candidates>,
    /// The number of candidates of all tenants.
    count: u64,
    /// The tenants whose candidates are being examined.
    turns: VecDeque<TenantId>,
    next_search_at: MonoTime,
    pub(crate) repeat_at: Option<MonoTime>,
}

#[derive(Debug, Default)]
struct Candidates {
    by_id: BTreeMap<CandidateId, Candidate>,
    /// The `due` time of each candidate.
    schedule: BTreeSet<(MonoTime, CandidateId)>,
    last_serial: u32,
    has_turn: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum CandidateId {
    Queue { generation: u64 },
    Partition(RingId),
}

#[derive(Debug)]
struct Candidate {
    queue: Arc<SharedQueue>,
    created: MonoTime,
    /// It is not examined before this time.
    due: MonoTime,
    /// Its place in the order of creation. It wraps around.
    serial: u32,
    /// The memory of a partition that was empty but had to stay, as of its last examination.
    kept_bytes: u32,
}

impl Reclaimer {
    pub(crate) fn insert(&mut self, now: MonoTime, queue: &Arc<SharedQueue>, id: CandidateId) {
        let candidates = self.tenants.entry(queue.tenant().id()).or_default();
        candidates.by_id.entry(id).or_insert_with(|| {
            self.count += 1;
            candidates.schedule.insert((now, id));
            let serial = candidates.last_serial.wrapping_add(1);
            candidates.last_serial = serial;
            Candidate { queue: Arc::clone(queue), created: now, due: now, serial, kept_bytes: 0 }
        });
    }

    pub(crate) fn remove(&mut self, queue: &SharedQueue, id: CandidateId) {
        let tenant = queue.tenant().id();
        if let Some(candidates) = self.tenants.get_mut(&tenant)
            && let Some(removed) = candidates.by_id.remove(&id)
        {
            self.count -= 1;
            queue.tenant().overhead().add_empty_partitions(-i64::from(removed.kept_bytes));
            candidates.schedule.remove(&(removed.due, id));
            if candidates.by_id.is_empty() {
                self.tenants.remove(&tenant);
                self.turns.retain(|&other| other != tenant);
            }
        }
    }

    /// Updates the count of bytes in empty partitions, which selects the text of out-of-memory errors.
    fn set_kept_bytes(&mut self, queue: &SharedQueue, id: CandidateId, bytes: u32) {
        let candidates = self.tenants.get_mut(&queue.tenant().id());
        if let Some(candidate) = candidates.and_then(|it| it.by_id.get_mut(&id)) {
            let before = std::mem::replace(&mut candidate.kept_bytes, bytes);
            queue.tenant().overhead().add_empty_partitions(i64::from(bytes) - i64::from(before));
        }
    }

    pub(crate) fn has_work(&self) -> bool {
        !self.turns.is_empty()
    }

    /// Gives each tenant a turn, which ends at once without pressure. Returns `false` if the
    /// last search was too recent.
    pub(crate) fn search(&mut self, now: MonoTime) -> bool {
        if now < self.next_search_at {
            return false;
        }
        self.repeat_at = None;
        self.next_search_at =
            now.after_ms(SEARCH_INTERVAL_MS + self.tenants.len() as u64 / TENANTS_PER_PAUSE_MS);
        for (&tenant, candidates) in &mut self.tenants {
            if !candidates.has_turn {
                candidates.has_turn = true;
                self.turns.push_back(tenant);
            }
        }
        true
    }

    /// Examines one candidate, and returns it if it has been unused for long enough at this pressure.
    fn step(
        &mut self,
        now: MonoTime,
        rings: &ChunkedSlab<RingId, Ring>,
    ) -> Option<(CandidateId, Arc<SharedQueue>)> {
        let tenant = self.turns.pop_front()?;
        let candidates =
            self.tenants.get_mut(&tenant).expect("a turn ends with its last candidate");
        let Candidates { by_id, schedule, last_serial, has_turn } = candidates;
        let &(_, id) = schedule.first().expect("not empty");
        let Candidate { queue, created, due, serial, .. } = by_id.get_mut(&id).expect("scheduled");
        let pressure = queue.tenant().overhead().pressure();
        if pressure.is_some() {
            self.repeat_at = Some(now.after_ms(REPEAT_MS));
        }
        let Some(pressure) = pressure.filter(|_| *due <= now) else {
            *has_turn = false;
            return None;
        };
        self.turns.push_back(tenant);
        let (touched, messages) = match id {
            CandidateId::Queue { .. } => (queue.touched(), queue.length()),
            CandidateId::Partition(key) => (rings[key].touched, rings[key].slots.live()),
        };
        // The interval doubles with the candidate's age, so a new inbox is found soon after its reply.
        let age_ms = (now.as_us() - created.as_us()) / 1_000;
        // Unread messages can keep the pressure up for months.
        let idle_ms = now.as_us().saturating_sub(touched.as_us()) / 1_000;
        let backoff_ms = if messages > 0 { idle_ms / 4 } else { 0 };
        *due = now.after_ms(1 + age_ms.min(self.count / RECHECKS_PER_MS).max(backoff_ms));
        schedule.pop_first();
        schedule.insert((*due, id));
        // A candidate that has been in use for long is likely to be polled again.
        let is_unused = now.since(touched) >= touched.since(*created)
            && last_serial.wrapping_sub(*serial) >= NEWEST_KEPT;
        (is_unused || pressure == Pressure::Severe).then(|| (id, Arc::clone(queue)))
    }
}

impl Shard {
    /// Makes a ring that has been created or restored a candidate.
    #[inline]
    pub(crate) fn add_reclaim_candidate(&mut self, now: MonoTime, key: RingId) {
        let ring = &self.rings[key];
        if self.settings.implicit_idle_ms > 0 && &*ring.partition != DEFAULT_PARTITION {
            let queue = &self.queues[ring.queue].shared;
            self.reclaimer.insert(now, queue, CandidateId::Partition(key));
        }
    }

    /// Collects unused queues and partitions if the broker or `tenant` is short of memory.
    #[inline]
    pub(crate) fn reclaim(&mut self, now: MonoTime, tenant: TenantId, effects: &mut Vec<Effect>) {
        if self.overhead.has_tenancy || self.registry.overhead().pressure().is_some() {
            self.start_reclaiming(&mut Event::new(now, effects), tenant);
        }
    }

    #[inline(never)]
    fn start_reclaiming(&mut self, event: &mut Event<'_>, tenant: TenantId) {
        let tenant = self.tenants.find(tenant);
        let pressure = tenant.and_then(|tenant| tenant.overhead().pressure());
        if pressure.or(self.registry.overhead().pressure()).is_none() {
            return;
        }
        if self.reclaimer.search(event.now) {
            for shard in (0..self.settings.shards).filter(|&shard| shard != self.settings.shard) {
                event.send(shard, ShardMessage::Reclaim);
            }
        }
        self.continue_reclaiming(event);
        self.finish_event(event);
    }

    pub(crate) fn continue_reclaiming(&mut self, event: &mut Event<'_>) {
        if self.reclaimer.repeat_at.take_if(|at| *at <= event.now).is_some() {
            self.reclaimer.search(event.now);
        }
        let mut steps = limits::EXPIRE_STEP_MAX;
        while steps > 0 && self.reclaimer.has_work() {
            // Looking up a queue would end its hibernation, so that comes last.
            if let Some((id, queue)) = self.reclaimer.step(event.now, &self.rings)
                && (matches!(id, CandidateId::Partition(_)) || queue.is_disposable())
                && let Some(key) = self.find_local_queue(event, queue.tenant().id(), queue.name())
                && self.queues[key].shared.generation() == queue.generation()
            {
                match id {
                    CandidateId::Queue { .. } => _ = self.remove_queue(event, key),
                    CandidateId::Partition(ring) => self.reclaim_ring(event.now, ring, &mut steps),
                }
                self.publish_overhead();
            }
            steps = steps.saturating_sub(RING_VISIT_STEPS);
        }
    }

    /// Collects a ring if it is empty, unless a client could lose a message by that.
    fn reclaim_ring(&mut self, now: MonoTime, key: RingId, steps: &mut usize) {
        self.sync_ring(key);
        let is_kept = self.is_kept_under_pressure(key);
        let ring = &self.rings[key];
        let queue = &self.queues[ring.queue];
        *steps = steps.saturating_sub(ring.cursors.len());
        let is_idle = ring.is_idle();
        let kept_bytes =
            if is_idle && is_kept { self.overhead.bytes_with_cursors(ring) } else { 0 };
        self.reclaimer.set_kept_bytes(&queue.shared, CandidateId::Partition(key), kept_bytes);
        if is_idle
            && !is_kept
            && self.with_ring(key, |ring, _| ring.shrink(steps)).value == Progress::Finished
        {
            // An eviction ends a lease without publishing that its group is no longer busy.
            self.publish_ring_use(now, key);
            self.collect_ring(now, key);
        }
    }
}

#[cfg(test)]
mod tests;
