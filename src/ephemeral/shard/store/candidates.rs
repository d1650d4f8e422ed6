//! The implicit queues and the partitions that `reclaim` may collect early, in the order in which it
//! examines them.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use crate::registry::{Pressure, SharedQueue};
use crate::shard::collections::chunked_slab::ChunkedSlab;
use crate::shard::keys::RingId;
use crate::shard::partition::Ring;
use queen_types::{MonoTime, TenantId};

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
    pub(crate) count: u64,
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
    pub(super) fn set_kept_bytes(&mut self, queue: &SharedQueue, id: CandidateId, bytes: u32) {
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
    pub(crate) fn step(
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
