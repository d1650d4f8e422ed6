//! The rule by which tenants share a limited resource, and the ledger of their use.

use hashbrown::HashMap;

use crate::TenantId;

/// Whether a tenant that holds `held` units may take `wanted` more, if all tenants together have
/// `used` of `limit`.
///
/// A tenant that holds nothing may take what is free. Any other may hold at most as much as stays
/// free, so one tenant gets half of the limit, the next a quarter, and so on.
#[inline]
pub fn fits_fair_share(held: u64, wanted: u64, used: u64, limit: u64) -> bool {
    let left = limit.checked_sub(used).and_then(|free| free.checked_sub(wanted));
    left.is_some_and(|left| held == 0 || held.saturating_add(wanted) <= left)
}

/// Counts the units of one resource that each tenant holds, such as bytes or slots.
///
/// The tenant `None` stands for use that belongs to no single tenant, and for all use without
/// tenancy. It needs no lookup, and is not limited to a share.
#[derive(Debug, Default)]
pub struct TenantLedger {
    total: usize,
    without_tenant: usize,
    /// No value is zero.
    by_tenant: HashMap<TenantId, usize>,
}

impl TenantLedger {
    #[inline]
    pub fn total(&self) -> usize {
        self.total
    }

    /// The number of tenants that hold anything, not counting `None`.
    pub fn tenants(&self) -> usize {
        self.by_tenant.len()
    }

    #[inline]
    pub fn held(&self, tenant: Option<TenantId>) -> usize {
        match tenant {
            Some(tenant) => self.by_tenant.get(&tenant).copied().unwrap_or(0),
            None => self.without_tenant,
        }
    }

    /// Whether the tenant may take `wanted` more of `limit`, by [`fits_fair_share`].
    #[inline]
    pub fn fits(&self, tenant: Option<TenantId>, wanted: usize, limit: usize) -> bool {
        let held = if tenant.is_some() { self.held(tenant) } else { 0 };
        fits_fair_share(held as u64, wanted as u64, self.total as u64, limit as u64)
    }

    #[inline]
    pub fn add(&mut self, tenant: Option<TenantId>, amount: usize) {
        self.replace(tenant, 0, amount);
    }

    /// The tenant must hold at least `amount`.
    #[inline]
    pub fn subtract(&mut self, tenant: Option<TenantId>, amount: usize) {
        self.replace(tenant, amount, 0);
    }

    /// Subtracts `previous` and adds `amount`. Returns the units that the tenant then holds.
    #[inline]
    pub fn replace(&mut self, tenant: Option<TenantId>, previous: usize, amount: usize) -> usize {
        self.total = self.total - previous + amount;
        let counter = match tenant {
            Some(tenant) => self.by_tenant.entry(tenant).or_default(),
            None => &mut self.without_tenant,
        };
        let held = *counter - previous + amount;
        *counter = held;
        if let (Some(tenant), 0) = (tenant, held) {
            self.by_tenant.remove(&tenant);
        }
        held
    }

    /// Sets all counts to zero, and keeps the allocation.
    pub fn clear(&mut self) {
        self.total = 0;
        self.without_tenant = 0;
        self.by_tenant.clear();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_greedy_tenant_gets_half_of_the_rest() {
        let mut used = 0;
        let shares = [(); 3].map(|()| {
            let mut held = 0;
            while fits_fair_share(held, 1, used, 1_000) {
                held += 1;
                used += 1;
            }
            held
        });
        assert_eq!(shares, [500, 250, 125]);
    }

    #[test]
    fn only_tenants_are_limited_to_a_share() {
        let [greedy, other] = [1, 2].map(|number| Some(TenantId::from_u128(number)));
        let mut ledger = TenantLedger::default();
        ledger.add(greedy, 40);
        ledger.add(None, 40);
        assert_eq!([greedy, other, None].map(|tenant| ledger.held(tenant)), [40, 0, 40]);
        assert_eq!([greedy, other, None].map(|one| ledger.fits(one, 20, 100)), [false, true, true]);
        assert!(!ledger.fits(None, 21, 100));
    }

    #[test]
    fn a_tenant_that_holds_nothing_is_forgotten() {
        let tenant = Some(TenantId::DEFAULT);
        let mut ledger = TenantLedger::default();
        ledger.add(tenant, 0);
        assert_eq!(ledger.tenants(), 0);
        ledger.add(tenant, 5);
        assert_eq!((ledger.replace(tenant, 2, 4), ledger.tenants()), (7, 1));
        ledger.subtract(tenant, 7);
        assert_eq!((ledger.total(), ledger.tenants()), (0, 0));
    }
}
