//! Limits the memory that the connections and sessions of one core have beyond
//! [`CONNECTION_BYTES`](queen_types::limits::CONNECTION_BYTES) each: pipelined requests, large heads
//! and large read buffers.
//!
//! A connection needs none of it to run one ordinary request at a time. A client that uses the
//! budget up therefore slows others down, but does not make their requests fail.
//!
//! Clients whose tenant is not known, `None`, have one small share between them. Without tenancy,
//! those are the anonymous connections, and the others may use all of the rest. With tenancy, each
//! limit also applies once a tenant has its fair share of it.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;

use queen_types::{TenantId, TenantLedger, fits_fair_share};

/// The anonymous share is a limit divided by this. It is small because any tenant can fill it in
/// addition to its own.
const ANONYMOUS_DIVISOR: usize = 8;

/// The budget of one core. Clones share it.
#[derive(Clone, Debug)]
pub struct ConnectionBudget(Rc<Usage>);

#[derive(Debug)]
struct Usage {
    quarter_bytes: usize,
    /// Only this core writes it.
    used_bytes: Arc<AtomicUsize>,
    /// The part of `used_bytes` that has no tenant.
    anonymous_bytes: Cell<usize>,
    /// `None` without tenancy.
    ledger: Option<RefCell<ConnectionLedger>>,
}

impl ConnectionBudget {
    pub(super) fn new(limit_bytes: usize, has_tenancy: bool) -> ConnectionBudget {
        let ledger =
            ConnectionLedger { limit_bytes, held_bytes: TenantLedger::default(), counted_bytes: 0 };
        ConnectionBudget(Rc::new(Usage {
            quarter_bytes: limit_bytes / 4,
            used_bytes: Arc::default(),
            anonymous_bytes: Cell::new(0),
            ledger: has_tenancy.then(|| RefCell::new(ledger)),
        }))
    }

    /// The bytes in use, for other threads to read.
    pub fn gauge(&self) -> Arc<AtomicUsize> {
        Arc::clone(&self.0.used_bytes)
    }

    /// Whether buffers may be larger than necessary. Idle connections keep those, so they get only
    /// the first quarter.
    #[inline]
    pub(super) fn allows_large_buffers(&self, tenant: Option<TenantId>) -> bool {
        self.has_room(tenant, self.0.quarter_bytes)
    }

    /// Like `allows_pipelining`, for a request of a session that can just as well wait. Those
    /// leave a quarter to calls and long polls, which would fail.
    #[inline]
    pub fn allows_deferrable(&self, tenant: Option<TenantId>) -> bool {
        self.has_room(tenant, 2 * self.0.quarter_bytes)
    }

    /// Whether a client may start a request before its earlier ones are complete.
    #[inline]
    pub(super) fn allows_pipelining(&self, tenant: Option<TenantId>) -> bool {
        self.has_room(tenant, 3 * self.0.quarter_bytes)
    }

    /// Whether even the last quarter is used, which is for requests that would otherwise fail.
    pub fn is_full(&self, tenant: Option<TenantId>) -> bool {
        !self.has_room(tenant, 4 * self.0.quarter_bytes)
    }

    #[inline]
    fn has_room(&self, tenant: Option<TenantId>, limit_bytes: usize) -> bool {
        let used_bytes = self.0.used_bytes.load(Relaxed);
        // Below the smallest share, the tenant need not be looked up.
        used_bytes < limit_bytes / ANONYMOUS_DIVISOR
            || self.has_share(tenant, used_bytes, limit_bytes)
    }

    fn has_share(&self, tenant: Option<TenantId>, used_bytes: usize, limit_bytes: usize) -> bool {
        let anonymous_bytes = self.0.anonymous_bytes.get();
        let share_bytes = limit_bytes / ANONYMOUS_DIVISOR;
        if tenant.is_none() && anonymous_bytes >= share_bytes {
            return false;
        }
        match &self.0.ledger {
            Some(ledger) => ledger.borrow().has_room(tenant, limit_bytes),
            None => used_bytes - anonymous_bytes.saturating_sub(share_bytes) < limit_bytes,
        }
    }

    /// Counts `bytes`, even beyond the limit.
    pub fn charge(&self, tenant: Option<TenantId>, bytes: usize) -> ConnectionCharge {
        let charge =
            ConnectionCharge { budget: self.clone(), tenant: tenant.into(), bytes: Cell::new(0) };
        charge.set(bytes);
        charge
    }
}

/// The usage of each tenant that has any.
#[derive(Debug)]
struct ConnectionLedger {
    limit_bytes: usize,
    held_bytes: TenantLedger,
    /// The sum of `held_bytes`, each up to the largest possible share. The first request of a
    /// connection cannot be refused, so many connections could otherwise fill the whole budget.
    counted_bytes: usize,
}

impl ConnectionLedger {
    fn has_room(&self, tenant: Option<TenantId>, limit_bytes: usize) -> bool {
        let held_bytes = self.held_bytes.held(tenant);
        fits_fair_share(held_bytes as u64, 1, self.counted_bytes as u64, limit_bytes as u64)
    }

    fn replace(&mut self, tenant: Option<TenantId>, previous_bytes: usize, bytes: usize) {
        let share_bytes = self.limit_bytes / if tenant.is_some() { 2 } else { ANONYMOUS_DIVISOR };
        let held_bytes = self.held_bytes.replace(tenant, previous_bytes, bytes);
        self.counted_bytes -= share_bytes.min(held_bytes + previous_bytes - bytes);
        self.counted_bytes += share_bytes.min(held_bytes);
    }
}

/// Bytes that count against a [`ConnectionBudget`] until this is dropped.
#[derive(Debug)]
pub struct ConnectionCharge {
    budget: ConnectionBudget,
    tenant: Cell<Option<TenantId>>,
    bytes: Cell<usize>,
}

impl ConnectionCharge {
    #[inline]
    pub fn bytes(&self) -> usize {
        self.bytes.get()
    }

    #[inline]
    pub fn set(&self, bytes: usize) {
        let previous_bytes = self.bytes.replace(bytes);
        if previous_bytes == bytes {
            return;
        }
        let Usage { used_bytes, anonymous_bytes, ledger, .. } = &*self.budget.0;
        used_bytes.store(used_bytes.load(Relaxed) - previous_bytes + bytes, Relaxed);
        if self.tenant.get().is_none() {
            anonymous_bytes.update(|total| total - previous_bytes + bytes);
        }
        if let Some(ledger) = ledger {
            ledger.borrow_mut().replace(self.tenant.get(), previous_bytes, bytes);
        }
    }

    #[inline]
    pub(super) fn tenant(&self) -> Option<TenantId> {
        self.tenant.get()
    }

    /// Moves the bytes to the share of `tenant`.
    pub fn set_tenant(&self, tenant: TenantId) {
        let bytes = self.bytes();
        self.set(0);
        self.tenant.set(Some(tenant));
        self.set(bytes);
    }
}

impl Drop for ConnectionCharge {
    fn drop(&mut self) {
        self.set(0);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn without_tenancy_admitted_clients_get_all_but_the_anonymous_share() {
        let admitted = Some(TenantId::DEFAULT);
        let budget = ConnectionBudget::new(8_000, false);
        let anonymous = budget.charge(None, 1_000);
        assert!(budget.is_full(None));
        anonymous.set(20_000);
        let charge = budget.charge(admitted, 6_999);
        assert!(!budget.is_full(admitted));
        charge.set(7_000);
        assert!(budget.is_full(admitted));
        drop(anonymous);
        assert!(!budget.is_full(admitted) && !budget.is_full(None));
    }

    #[test]
    fn one_tenant_and_anonymous_clients_leave_room_for_others() {
        let [greedy, other] = [1, 2].map(|number| Some(TenantId::from_u128(number)));
        let budget = ConnectionBudget::new(1 << 20, true);
        let charges = [greedy, None].map(|tenant| budget.charge(tenant, 2 << 20));
        assert!(budget.is_full(greedy) && budget.is_full(None));
        assert!(budget.allows_pipelining(other) && !budget.is_full(other));

        charges[1].set_tenant(greedy.unwrap());
        assert!(!budget.is_full(None));
        drop(charges);
        let ledger = budget.0.ledger.as_ref().unwrap().borrow();
        assert_eq!((ledger.held_bytes.total(), ledger.held_bytes.tenants()), (0, 0));
    }
}
