//! Early collection of implicit queues while memory is short.
//!
//! Request/reply with an inbox per request leaves an empty queue behind for each, and their idle
//! time would let them use up the overhead limit. Well before that limit, every shard therefore
//! collects the unused queues that it has created, oldest first, until the [`Pressure`] has ended.
//!
//! Commands call [`Shard::reclaim`] before they use more memory. `Shard::run_due` continues its work,
//! and repeats it while the pressure lasts, because queues also become empty when their messages expire.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use crate::registry::{Pressure, SharedQueue};
use crate::shard::event::Event;
use crate::shard::{Effect, Shard};
use crate::types::ShardMessage;
use queen_types::{MonoTime, TenantId};

/// The queues that one event examines at most.
const STEPS_MAX: usize = 128;

/// The minimum time between two searches for tenants under pressure, which all shards take part in.
const SEARCH_INTERVAL_MS: u64 = 2;

/// The time until a search is repeated that has not ended the pressure.
const REPEAT_MS: u64 = 1_000;

/// A search is followed by a further pause of 1 ms for this many tenants.
const TENANTS_PER_PAUSE_MS: u64 = 500;

/// Limits the work spent on queues that stay in use, however many there are.
const RECHECKS_PER_MS: u64 = 25;

/// This many of the newest queues are kept unless the pressure is severe. They use little memory, and
/// their consumers have yet to show how often they poll.
const NEWEST_KEPT: usize = 64;

/// The implicit queues that a shard has created.
#[derive(Debug, Default)]
pub(crate) struct Reclaimer {
    tenants: BTreeMap<TenantId, Candidates>,
    /// The number of queues of all tenants.
    count: u64,
    /// The tenants whose queues are being examined.
    turns: VecDeque<TenantId>,
    next_search_at: MonoTime,
    pub(crate) repeat_at: Option<MonoTime>,
}

#[derive(Debug, Default)]
struct Candidates {
    /// By generation, which is the order of creation.
    queues: BTreeMap<u64, Candidate>,
    /// The `due` time and generation of each queue.
    schedule: BTreeSet<(MonoTime, u64)>,
    has_turn: bool,
}

#[derive(Debug)]
struct Candidate {
    queue: Arc<SharedQueue>,
    created: MonoTime,
    /// It is not examined before this time.
    due: MonoTime,
}

impl Reclaimer {
    pub(crate) fn insert(&mut self, now: MonoTime, queue: &Arc<SharedQueue>) {
        let candidates = self.tenants.entry(queue.tenant().id()).or_default();
        candidates.queues.entry(queue.generation()).or_insert_with(|| {
            self.count += 1;
            candidates.schedule.insert((now, queue.generation()));
            Candidate { queue: Arc::clone(queue), created: now, due: now }
        });
    }

    pub(crate) fn remove(&mut self, queue: &SharedQueue) {
        let tenant = queue.tenant().id();
        if let Some(candidates) = self.tenants.get_mut(&tenant)
            && let Some(removed) = candidates.queues.remove(&queue.generation())
        {
            self.count -= 1;
            candidates.schedule.remove(&(removed.due, queue.generation()));
            if candidates.queues.is_empty() {
                self.tenants.remove(&tenant);
                self.turns.retain(|&other| other != tenant);
            }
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

    /// Examines one queue, and returns it if it should be collected.
    fn step(&mut self, now: MonoTime) -> Option<Arc<SharedQueue>> {
        let tenant = self.turns.pop_front()?;
        let candidates = self.tenants.get_mut(&tenant).expect("a turn ends with its last queue");
        let Candidates { queues, schedule, has_turn } = candidates;
        let &(_, generation) = schedule.first().expect("not empty");
        let Candidate { queue, created, due } = queues.get_mut(&generation).expect("scheduled");
        let pressure = queue.tenant().overhead().pressure();
        if pressure.is_some() {
            self.repeat_at = Some(now.after_ms(REPEAT_MS));
        }
        let Some(pressure) = pressure.filter(|_| *due <= now) else {
            *has_turn = false;
            return None;
        };
        self.turns.push_back(tenant);
        // The interval doubles with the queue's age, so a new inbox is found soon after its reply.
        let age_ms = (now.as_us() - created.as_us()) / 1_000;
        // Queues with unread messages can keep the pressure up for months.
        let touched = queue.touched();
        let idle_ms = now.as_us().saturating_sub(touched.as_us()) / 1_000;
        let backoff_ms = if queue.length() > 0 { idle_ms / 4 } else { 0 };
        *due = now.after_ms(1 + age_ms.min(self.count / RECHECKS_PER_MS).max(backoff_ms));
        schedule.pop_first();
        schedule.insert((*due, generation));
        if !queue.is_disposable() {
            return None;
        }
        let queue = Arc::clone(queue);
        // A queue that has been in use for long is likely to be polled again.
        let is_abandoned = now.since(touched) >= touched.since(*created)
            && queues.range(generation..).nth(NEWEST_KEPT).is_some();
        (is_abandoned || pressure == Pressure::Severe).then_some(queue)
    }
}

impl Shard {
    /// Collects unused queues if the broker or `tenant` is short of memory.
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
        for _ in 0..STEPS_MAX {
            if !self.reclaimer.has_work() {
                return;
            }
            if let Some(queue) = self.reclaimer.step(event.now)
                && let Some(key) = self.find_local_queue(event, queue.tenant().id(), queue.name())
                && self.queues[key].shared.generation() == queue.generation()
            {
                self.remove_queue(event, key);
                self.publish_overhead();
            }
        }
    }
}

#[cfg(test)]
mod tests;
