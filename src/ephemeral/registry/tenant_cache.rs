//! A shard's cache of tenants, which avoids the registry lock. Its references are weak, so that the
//! registry can remove a tenant that holds nothing.

use std::sync::{Arc, Weak};

use hashbrown::HashMap;

use super::{PushRate, QueueRegistry, SharedTenant};
use queen_types::{MonoTime, RequestError, TenantId};

#[derive(Debug, Default)]
pub struct TenantCache {
    entries: HashMap<TenantId, CachedTenant>,
}

#[derive(Debug)]
struct CachedTenant {
    shared: Weak<SharedTenant>,
    rate: Arc<PushRate>,
}

impl TenantCache {
    /// Returns a tenant that this shard has seen, and that is still registered.
    pub(crate) fn find(&self, tenant: TenantId) -> Option<Arc<SharedTenant>> {
        self.entries.get(&tenant)?.shared.upgrade()
    }

    /// Like [`QueueRegistry::tenant`].
    pub fn get(
        &mut self,
        registry: &QueueRegistry,
        tenant: TenantId,
    ) -> Result<Arc<SharedTenant>, RequestError> {
        if let Some(shared) = self.find(tenant) {
            return Ok(shared);
        }
        let shared = registry.tenant(tenant)?;
        // At least half of the entries are then for removed tenants.
        if self.entries.len() / 2 >= registry.config().tenants {
            self.entries.retain(|_, cached| cached.shared.strong_count() > 0);
        }
        let rate = Arc::clone(shared.rate());
        self.entries.insert(tenant, CachedTenant { shared: Arc::downgrade(&shared), rate });
        Ok(shared)
    }

    /// Charges `messages` to the tenant's rate limit, or fails with [`RequestError::RateLimited`].
    pub fn charge(
        &mut self,
        registry: &QueueRegistry,
        tenant: TenantId,
        messages: u64,
        is_end_user: bool,
        now: MonoTime,
    ) -> Result<(), RequestError> {
        // Upgrading the reference would write to a cache line that all shards share.
        match self.entries.get(&tenant).filter(|cached| cached.shared.strong_count() > 0) {
            Some(cached) => cached.rate.charge(messages, is_end_user, now),
            None => self.get(registry, tenant)?.rate().charge(messages, is_end_user, now),
        }
    }
}
