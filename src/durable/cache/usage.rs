//! Memory accounting and least-recently-used order for every kind of cache entry.

use hashbrown::{HashMap, HashSet};
use hashlink::LinkedHashMap;
use uuid::Uuid;

use super::ledger::{CacheLedger, OWNER_OVERHEAD_BYTES};
use super::{DiscoveryKey, PartitionRef, QueueKey};
use queen_types::TenantId;

/// Approximate bytes that an entry occupies in this module's list and in its lookup tables.
const ENTRY_OVERHEAD_BYTES: usize = 192;
/// Maximum number of reserved entries of one budget that eviction passes over after a batch.
const RESERVED_SKIPS_MAX: usize = 32_768;

/// Memory budgets of the engine's cache.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CacheLimits {
    /// Queues, partitions, cursors, leases, KV entries and timers.
    pub metadata_bytes: usize,
    /// Message segments.
    pub segment_bytes: usize,
    /// Indexes of transaction ids.
    pub dedup_bytes: usize,
}

/// A unit of eviction.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) enum CacheEntry {
    Queue(QueueKey),
    Partition(PartitionRef),
    PartitionOwner {
        partition_id: i64,
    },
    Discovery(DiscoveryKey),
    Lease(Uuid),
    /// A KV entry, a timer or a tenant's usage totals.
    State(u64),
    Semaphore(u64),
    Segment {
        partition_id: i64,
        base_offset: i64,
    },
    Dedup {
        partition_id: i64,
    },
}

/// The entries that share one budget, least recently used first, with their sizes.
#[derive(Debug, Default)]
struct Pool {
    entries: LinkedHashMap<CacheEntry, usize>,
    bytes: usize,
    limit_bytes: usize,
    ledger: CacheLedger,
    /// Once this is zero, reserved entries are evicted too, so that the budget is always met.
    skips_left: usize,
}

impl Pool {
    /// Moves the reserved entries at the front to the back.
    fn skip_reserved(&mut self) {
        while self.skips_left > 0
            && let Some((&entry, _)) = self.entries.front()
            && self.ledger.is_reserved(entry, self.limit_bytes)
        {
            self.skips_left -= 1;
            self.entries.to_back(&entry);
        }
    }
}

/// Decides which entries to evict.
///
/// A blocked request pins the entries it has used so far. It therefore makes progress with each
/// load, even if it alone needs more than the budget. `engine::budget` limits the pins.
#[derive(Debug, Default)]
pub(crate) struct Usage {
    /// For metadata, segments and dedup indexes, in that order.
    pools: [Pool; 3],
    /// Reference counts of the entries that must not be evicted.
    pins: HashMap<CacheEntry, u32>,
    /// Entries used by the request being planned.
    touched: Vec<CacheEntry>,
    pub(super) has_tenancy: bool,
}

impl Usage {
    pub(super) fn new(limits: CacheLimits, has_tenancy: bool) -> Usage {
        let limits = [limits.metadata_bytes, limits.segment_bytes, limits.dedup_bytes];
        Usage {
            pools: limits.map(|limit_bytes| Pool { limit_bytes, ..Pool::default() }),
            pins: HashMap::new(),
            touched: Vec::new(),
            has_tenancy,
        }
    }

    fn pool(&mut self, entry: CacheEntry) -> &mut Pool {
        match entry {
            CacheEntry::Segment { .. } => &mut self.pools[1],
            CacheEntry::Dedup { .. } => &mut self.pools[2],
            _ => &mut self.pools[0],
        }
    }

    /// Bytes charged to all budgets.
    #[cfg(test)]
    pub(crate) fn bytes(&self) -> usize {
        self.pools.iter().map(|pool| pool.bytes).sum()
    }

    /// Marks an entry as most recently used.
    pub(crate) fn touch(&mut self, entry: CacheEntry) {
        // The items of one request usually repeat the same few entries.
        if !self.touched.iter().rev().take(4).any(|last| *last == entry) {
            self.pool(entry).entries.to_back(&entry);
            self.touched.push(entry);
        }
    }

    /// Adds an entry, or updates its size without changing its position.
    pub(super) fn charge(&mut self, entry: CacheEntry, bytes: usize) {
        let owner_bytes = if self.has_tenancy { OWNER_OVERHEAD_BYTES } else { 0 };
        let bytes = bytes + ENTRY_OVERHEAD_BYTES + owner_bytes;
        let pool = self.pool(entry);
        let old_bytes = pool.entries.replace(entry, bytes).unwrap_or(0);
        if old_bytes != bytes {
            pool.bytes = pool.bytes + bytes - old_bytes;
            pool.ledger.resize(entry, old_bytes, bytes);
        }
    }

    /// Counts an entry that has been charged against a tenant's share. An entry without a tenant is
    /// never reserved.
    pub(super) fn assign(&mut self, entry: CacheEntry, tenant: TenantId) {
        if self.has_tenancy {
            let pool = self.pool(entry);
            pool.ledger.assign(entry, tenant, pool.entries[&entry]);
        }
    }

    pub(super) fn remove(&mut self, entry: CacheEntry) {
        let pool = self.pool(entry);
        let bytes = pool.entries.remove(&entry).unwrap_or(0);
        pool.bytes -= bytes;
        pool.ledger.remove(entry, bytes);
    }

    /// Releases a request's pins and clears the list of touched entries. Called before each attempt
    /// to plan a request, and when the request is removed.
    pub(crate) fn unpin(&mut self, pins: Vec<CacheEntry>) {
        self.touched.clear();
        for entry in pins {
            match self.pins.get_mut(&entry) {
                Some(count @ 2..) => *count -= 1,
                _ => {
                    self.pins.remove(&entry);
                }
            }
        }
    }

    /// The memory that pinning the touched entries would keep from being evicted.
    pub(crate) fn touched_bytes(&mut self) -> usize {
        let mut distinct = HashSet::new();
        self.touched.retain(|entry| distinct.insert(*entry));
        let evictable = distinct.into_iter().filter(|one| !matches!(one, CacheEntry::Dedup { .. }));
        evictable.map(|entry| self.pool(entry).entries.get(&entry).copied().unwrap_or(0)).sum()
    }

    pub(super) fn touched(&self) -> &[CacheEntry] {
        &self.touched
    }

    /// Pins the entries touched since [`Usage::unpin`] that pass `filter`, and returns them.
    pub(crate) fn pin_touched(&mut self, filter: impl Fn(&CacheEntry) -> bool) -> Vec<CacheEntry> {
        self.touched.retain(filter);
        for entry in &self.touched {
            *self.pins.entry(*entry).or_default() += 1;
        }
        std::mem::take(&mut self.touched)
    }

    pub(super) fn is_pinned(&self, entry: CacheEntry) -> bool {
        self.pins.contains_key(&entry)
    }

    /// Starts a series of calls to [`Usage::next_victim`].
    pub(super) fn begin_eviction(&mut self) {
        for pool in &mut self.pools {
            pool.skips_left = pool.entries.len().min(RESERVED_SKIPS_MAX);
        }
    }

    /// Returns the next entry to evict, if a pool is over its budget.
    ///
    /// Pins do not protect dedup indexes, because a request can search the database instead.
    pub(super) fn next_victim(&mut self) -> Option<CacheEntry> {
        let pools = self.pools.iter_mut().rev();
        for pool in pools.filter(|pool| pool.bytes > pool.limit_bytes) {
            // Skipping a bounded number of pinned entries keeps each call cheap.
            for _ in 0..pool.entries.len().min(1_024) {
                pool.skip_reserved();
                let entry = *pool.entries.front()?.0;
                if matches!(entry, CacheEntry::Dedup { .. }) || !self.pins.contains_key(&entry) {
                    return Some(entry);
                }
                pool.entries.to_back(&entry);
            }
        }
        None
    }
}
