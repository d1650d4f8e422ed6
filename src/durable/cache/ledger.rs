//! The bytes that each tenant holds of one cache budget.
//!
//! Half of the budget is reserved for the tenants in equal parts, and eviction passes over the
//! entries of a tenant that is within its part. Reserving all of it would let idle tenants keep
//! memory that active ones need.

use hashbrown::HashMap;
use hashbrown::hash_map::Entry;

use super::CacheEntry;
use queen_types::{TenantId, TenantLedger};

/// Approximate bytes that an entry occupies in [`CacheLedger`].
pub(super) const OWNER_OVERHEAD_BYTES: usize = 96;

/// Empty without tenancy.
#[derive(Debug, Default)]
pub(super) struct CacheLedger {
    owners: HashMap<CacheEntry, TenantId>,
    bytes: TenantLedger,
}

impl CacheLedger {
    /// Counts an entry of `bytes` for a tenant, unless it already has an owner.
    pub(super) fn assign(&mut self, entry: CacheEntry, tenant: TenantId, bytes: usize) {
        if let Entry::Vacant(owner) = self.owners.entry(entry) {
            owner.insert(tenant);
            self.bytes.add(Some(tenant), bytes);
        }
    }

    pub(super) fn resize(&mut self, entry: CacheEntry, old_bytes: usize, new_bytes: usize) {
        if let Some(&tenant) = self.owners.get(&entry) {
            self.bytes.replace(Some(tenant), old_bytes, new_bytes);
        }
    }

    pub(super) fn remove(&mut self, entry: CacheEntry, bytes: usize) {
        if self.owners.is_empty() {
            return;
        }
        if let Some(tenant) = self.owners.remove(&entry) {
            self.bytes.subtract(Some(tenant), bytes);
        }
    }

    /// Whether the entry belongs to a tenant that is within its part of `limit_bytes`.
    pub(super) fn is_reserved(&self, entry: CacheEntry, limit_bytes: usize) -> bool {
        self.owners.get(&entry).is_some_and(|&tenant| {
            self.bytes.held(Some(tenant)) <= limit_bytes / 2 / self.bytes.tenants().max(1)
        })
    }
}
