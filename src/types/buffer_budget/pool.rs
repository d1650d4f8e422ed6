//! One part of a buffer budget, with the usage of each tenant.

use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, OnceLock};

use crate::{TenantId, fits_fair_share};

/// The index of a tenant's counter. A table of fixed size needs no lock. Tenants that hash to the
/// same slot have one share between them.
#[derive(Clone, Copy, Debug)]
pub(super) struct TenantSlot(u16);

impl TenantSlot {
    const BITS: u32 = 14;

    /// Uses Fibonacci hashing, which also spreads consecutive ids.
    #[inline]
    pub(super) fn of(tenant: TenantId) -> TenantSlot {
        let (high, low) = tenant.as_uuid().as_u64_pair();
        let hash = (high.rotate_left(32) ^ low).wrapping_mul(0x9e37_79b9_7f4a_7c15);
        TenantSlot((hash >> (u64::BITS - Self::BITS)) as u16)
    }
}

/// The bytes of each [`TenantSlot`]. A page is allocated by its first charge, because every broker
/// that joins the cluster uses further pools, usually for a few tenants.
#[derive(Debug, Default)]
struct TenantCounters {
    pages: OnceLock<Box<[OnceLock<Box<Page>>]>>,
}

type Page = [AtomicUsize; PAGE_SLOTS];
const PAGE_SLOTS: usize = 128;

impl TenantCounters {
    fn get(&self, slot: TenantSlot) -> Option<&AtomicUsize> {
        let index = usize::from(slot.0);
        Some(&self.pages.get()?[index / PAGE_SLOTS].get()?[index % PAGE_SLOTS])
    }

    fn get_or_allocate(&self, slot: TenantSlot) -> &AtomicUsize {
        const PAGES: usize = (1 << TenantSlot::BITS) / PAGE_SLOTS;
        let index = usize::from(slot.0);
        let pages = self.pages.get_or_init(|| (0..PAGES).map(|_| OnceLock::new()).collect());
        let new_page = || Box::new([const { AtomicUsize::new(0) }; PAGE_SLOTS]);
        &pages[index / PAGE_SLOTS].get_or_init(new_page)[index % PAGE_SLOTS]
    }
}

#[derive(Debug)]
pub(super) struct Pool {
    pub(super) limit: usize,
    used: AtomicUsize,
    held: TenantCounters,
}

impl Pool {
    pub(super) fn new(limit: usize) -> Arc<Pool> {
        Arc::new(Pool { limit, used: 0.into(), held: TenantCounters::default() })
    }

    #[inline]
    pub(super) fn used_bytes(&self) -> usize {
        self.used.load(Relaxed)
    }

    pub(super) fn held_bytes(&self, tenant: Option<TenantSlot>) -> usize {
        let counter = tenant.and_then(|slot| self.held.get(slot));
        counter.map_or(0, |counter| counter.load(Relaxed))
    }

    #[inline]
    pub(super) fn has_room(&self, tenant: Option<TenantSlot>) -> bool {
        match tenant {
            None => self.used_bytes() < self.limit,
            Some(_) => is_below_share(self.held_bytes(tenant), self.used_bytes(), self.limit),
        }
    }

    /// Returns the previous total.
    pub(super) fn add(&self, tenant: Option<TenantSlot>, bytes: usize) -> usize {
        if let Some(slot) = tenant {
            self.held.get_or_allocate(slot).fetch_add(bytes, Relaxed);
        }
        self.used.fetch_add(bytes, Relaxed)
    }

    pub(super) fn subtract(&self, tenant: Option<TenantSlot>, bytes: usize) {
        if let Some(slot) = tenant {
            self.held.get_or_allocate(slot).fetch_sub(bytes, Relaxed);
        }
        self.used.fetch_sub(bytes, Relaxed);
    }
}

/// Whether a tenant may start another buffer, of any size.
pub(super) fn is_below_share(held_bytes: usize, used_bytes: usize, limit_bytes: usize) -> bool {
    fits_fair_share(held_bytes as u64, 1, used_bytes as u64, limit_bytes as u64)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_slot_has_its_own_counter() {
        let pool = Pool::new(0);
        let slots = || (0..1 << TenantSlot::BITS).map(|index| (Some(TenantSlot(index)), index));
        for (slot, index) in slots() {
            assert_eq!(pool.held_bytes(slot), 0);
            pool.add(slot, usize::from(index) + 1);
        }
        assert!(slots().all(|(slot, index)| pool.held_bytes(slot) == usize::from(index) + 1));
    }

    #[test]
    fn few_tenants_allocate_few_counters() {
        let pool = Pool::new(0);
        for number in 1..=6 {
            pool.add(Some(TenantSlot::of(TenantId::from_u128(number))), 1);
        }
        let slots = (0..1 << TenantSlot::BITS).map(TenantSlot);
        assert!(slots.filter_map(|slot| pool.held.get(slot)).count() <= 1024);
    }
}
