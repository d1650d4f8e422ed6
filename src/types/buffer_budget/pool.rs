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

#[derive(Debug)]
pub(super) struct Pool {
    pub(super) limit: usize,
    used: AtomicUsize,
    /// Indexed by [`TenantSlot`], and allocated by the first charge for a tenant.
    held: OnceLock<Vec<AtomicUsize>>,
}

impl Pool {
    pub(super) fn new(limit: usize) -> Arc<Pool> {
        Arc::new(Pool { limit, used: 0.into(), held: OnceLock::new() })
    }

    #[inline]
    pub(super) fn used_bytes(&self) -> usize {
        self.used.load(Relaxed)
    }

    pub(super) fn held_bytes(&self, tenant: Option<TenantSlot>) -> usize {
        let counter = tenant.and_then(|slot| self.held.get()?.get(usize::from(slot.0)));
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
            self.counter(slot).fetch_add(bytes, Relaxed);
        }
        self.used.fetch_add(bytes, Relaxed)
    }

    pub(super) fn subtract(&self, tenant: Option<TenantSlot>, bytes: usize) {
        if let Some(slot) = tenant {
            self.counter(slot).fetch_sub(bytes, Relaxed);
        }
        self.used.fetch_sub(bytes, Relaxed);
    }

    fn counter(&self, slot: TenantSlot) -> &AtomicUsize {
        let allocate = || (0..1 << TenantSlot::BITS).map(|_| AtomicUsize::new(0)).collect();
        &self.held.get_or_init(allocate)[usize::from(slot.0)]
    }
}

/// Whether a tenant may start another buffer, of any size.
pub(super) fn is_below_share(held_bytes: usize, used_bytes: usize, limit_bytes: usize) -> bool {
    fits_fair_share(held_bytes as u64, 1, used_bytes as u64, limit_bytes as u64)
}
