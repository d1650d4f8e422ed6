//! The shard-wide memory limit for lingering messages.
//!
//! Fully consumed messages *linger*: they are kept briefly for consumer groups that register late.
//! They count towards no quota, so this FIFO limits their total size across all rings (partitions).
//! With tenancy each tenant has its own FIFO, and evicts only its own messages.

use std::collections::VecDeque;
use std::ops::Range;

use hashbrown::{HashMap, HashSet};

use crate::registry::SharedQueue;
use crate::shard::keys::RingRef;
use crate::shard::partition::LingerTotal;
use queen_types::{TenantId, fits_fair_share};

/// A tenant's lingering messages may use the overhead limit of its grant divided by this. Their
/// slots count towards that limit, and must leave room for pushes.
const GRANT_DIVISOR: u64 = 4;

/// Messages that started to linger together, and are evicted together with all older ones of their ring.
#[derive(Clone, Copy, Debug)]
pub(crate) struct LingerEntry {
    pub(crate) ring: RingRef,
    pub(crate) first: u64,
    pub(crate) last: u64,
}

#[derive(Debug, Default)]
struct Fifo {
    /// May include messages that their ring has already freed; see `compact`.
    entries: VecDeque<LingerEntry>,
    total: LingerTotal,
}

impl Fifo {
    #[inline]
    fn account(&mut self, before: LingerTotal, after: LingerTotal) {
        self.total.messages = self.total.messages - before.messages + after.messages;
        self.total.bytes = self.total.bytes - before.bytes + after.bytes;
    }
}

/// The `queue` arguments only select the tenant.
#[derive(Debug)]
pub(crate) struct Linger {
    /// With tenancy, it has the total but no entries.
    all: Fifo,
    /// The tenants that have lingering messages, or `None` without tenancy.
    tenants: Option<HashMap<TenantId, Fifo>>,
    cap_bytes: u64,
    shards: u16,
}

impl Linger {
    pub(crate) fn new(cap_bytes: u64, shards: u16, has_tenancy: bool) -> Linger {
        Linger { all: Fifo::default(), tenants: has_tenancy.then(HashMap::new), cap_bytes, shards }
    }

    #[inline]
    fn fifo(&mut self, queue: &SharedQueue) -> Option<&mut Fifo> {
        match &mut self.tenants {
            None => Some(&mut self.all),
            Some(tenants) => tenant_fifo(tenants, queue),
        }
    }

    /// Adds messages that [`Self::account`] has already counted.
    #[inline]
    pub(crate) fn push(&mut self, queue: &SharedQueue, ring: RingRef, runs: &[Range<u64>]) {
        if let Some(fifo) = self.fifo(queue) {
            for run in runs {
                fifo.entries.push_back(LingerEntry { ring, first: run.start, last: run.end - 1 });
            }
        }
    }

    /// Updates the total from one ring's usage before and after an operation.
    #[inline]
    pub(crate) fn account(&mut self, queue: &SharedQueue, before: LingerTotal, after: LingerTotal) {
        self.all.account(before, after);
        if let Some(tenants) = &mut self.tenants
            && before != after
        {
            account_tenant(tenants, queue, before, after);
        }
    }

    pub(crate) fn total(&self) -> LingerTotal {
        self.all.total
    }

    /// Returns the next messages to evict while the total exceeds the cap, or the tenant its limits.
    #[inline]
    pub(crate) fn pop_excess(&mut self, queue: &SharedQueue) -> Option<LingerEntry> {
        let total = self.all.total.bytes;
        let Some(tenants) = &mut self.tenants else {
            return if total > self.cap_bytes { self.all.entries.pop_front() } else { None };
        };
        let fifo = tenant_fifo(tenants, queue)?;
        let granted_bytes = queue.tenant().overhead().granted_bytes();
        let fits = fifo.total.bytes <= granted_bytes / GRANT_DIVISOR / u64::from(self.shards)
            && fits_fair_share(fifo.total.bytes, 0, total, self.cap_bytes);
        if fits { None } else { fifo.entries.pop_front() }
    }

    /// Removes the entries of freed messages once there are twice as many entries as lingering
    /// messages. `last_lingering` returns the newest message of an entry that still lingers.
    #[inline]
    pub(crate) fn compact(
        &mut self,
        queue: &SharedQueue,
        mut last_lingering: impl FnMut(&LingerEntry) -> Option<u64>,
    ) {
        if let Some(fifo) = self.fifo(queue)
            && fifo.entries.len() as u64 > 2 * fifo.total.messages + 64
        {
            fifo.entries
                .retain_mut(|entry| last_lingering(entry).inspect(|&it| entry.last = it).is_some());
            // A message that was revived and consumed again has an entry for each time.
            if fifo.entries.len() as u64 > fifo.total.messages {
                let mut seen = HashSet::new();
                fifo.entries.retain(|entry| seen.insert((entry.ring.serial, entry.last)));
            }
        }
    }
}

#[inline(never)]
fn tenant_fifo<'a>(
    tenants: &'a mut HashMap<TenantId, Fifo>,
    queue: &SharedQueue,
) -> Option<&'a mut Fifo> {
    tenants.get_mut(&queue.tenant().id())
}

#[inline(never)]
fn account_tenant(
    tenants: &mut HashMap<TenantId, Fifo>,
    queue: &SharedQueue,
    before: LingerTotal,
    after: LingerTotal,
) {
    let tenant = queue.tenant().id();
    let fifo = tenants.entry(tenant).or_default();
    fifo.account(before, after);
    if fifo.total.messages == 0 {
        tenants.remove(&tenant);
    }
}
