//! Shares the limit of a queue of forwarded requests or responses among tenants.

use hashbrown::HashMap;

use queen_types::{TenantId, fits_fair_share};

/// The bytes in one queue. A tenant of `None` counts only towards the total.
#[derive(Debug, Default)]
pub(super) struct TenantBytes {
    total: usize,
    by_tenant: HashMap<TenantId, usize>,
}

impl TenantBytes {
    pub(super) fn total(&self) -> usize {
        self.total
    }

    pub(super) fn add(&mut self, tenant: Option<TenantId>, bytes: usize) {
        self.total += bytes;
        if let Some(tenant) = tenant {
            *self.by_tenant.entry(tenant).or_default() += bytes;
        }
    }

    pub(super) fn subtract(&mut self, tenant: Option<TenantId>, bytes: usize) {
        self.total -= bytes;
        if let Some(tenant) = tenant {
            let held = self.by_tenant.entry(tenant).or_default();
            *held -= bytes;
            if *held == 0 {
                self.by_tenant.remove(&tenant);
            }
        }
    }

    pub(super) fn clear(&mut self) {
        self.total = 0;
        self.by_tenant.clear();
    }

    /// Whether the queue has reached `limit_bytes`, or the tenant its fair share of that.
    pub(super) fn is_full(&self, tenant: Option<TenantId>, limit_bytes: usize) -> bool {
        let held = tenant.and_then(|tenant| self.by_tenant.get(&tenant)).copied().unwrap_or(0);
        !fits_fair_share(held as u64, 1, self.total as u64, limit_bytes as u64)
    }
}
