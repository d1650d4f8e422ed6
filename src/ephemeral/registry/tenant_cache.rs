//! A shard's cache of tenants, which avoids the registry lock. Its references are weak, so that the
//! registry can remove a tenant that holds nothing.

use std::sync::{Arc, Weak};

use hashbrown::HashMap;

use super::{PushRate, QueueRegistry, SharedTenant, TENANT_LIMIT, lock};
use queen_types::{MonoTime, RequestError, TenantId};

/// A full registry visits every tenant to find one that it can remove. If there is none, the next
/// search waits for 1 ms for this many tenants.
const TENANTS_PER_PAUSE_MS: usize = 100;

#[derive(Debug, Default)]
pub struct TenantCache {
    entries: HashMap<TenantId, CachedTenant>,
    next_search_at: MonoTime,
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

    /// Like [`Self::get`], but rejects a new tenant without a search if one has just failed. It is
    /// for the first lookup of a request.
    pub fn admit(
        &mut self,
        registry: &QueueRegistry,
        tenant: TenantId,
        now: MonoTime,
    ) -> Result<Arc<SharedTenant>, RequestError> {
        if now < self.next_search_at && self.find(tenant).is_none() {
            let tenants = lock(&registry.tenants);
            if tenants.len() >= registry.config().tenants && !tenants.contains_key(&tenant) {
                return Err(TENANT_LIMIT);
            }
        }
        let pause_ms = registry.config().tenants / TENANTS_PER_PAUSE_MS;
        self.get(registry, tenant)
            .inspect_err(|_| self.next_search_at = now.after_ms(pause_ms as u64))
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
            None => self.admit(registry, tenant, now)?.rate().charge(messages, is_end_user, now),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::registry::RegistryConfig;
    use crate::registry::tests::config;

    #[test]
    fn full_registry_is_searched_once_per_pause() {
        let registry = QueueRegistry::new(RegistryConfig { tenants: 2_000, ..config() });
        let register = |number| registry.tenant(TenantId::from_u128(number)).unwrap();
        let mut held = Vec::from_iter((0..2_000).map(register));
        let mut cache = TenantCache::default();
        let mut admits = |number, now_ms| {
            let now = MonoTime::ZERO.after_ms(now_ms);
            cache.charge(&registry, TenantId::from_u128(number), 1, false, now).is_ok()
        };
        assert!(!admits(5_000, 0));
        // Only a search would find this tenant.
        held.pop();
        assert!(!admits(5_001, 19));
        assert!(admits(7, 19));
        assert!(admits(5_001, 20));
    }

    #[test]
    fn room_that_another_search_has_made_is_used_during_a_pause() {
        let registry = QueueRegistry::new(RegistryConfig { tenants: 200, ..config() });
        let register = |number| registry.tenant(TenantId::from_u128(number)).unwrap();
        let held = Vec::from_iter((0..200).map(register));
        let mut cache = TenantCache::default();
        let mut admits =
            |number| cache.admit(&registry, TenantId::from_u128(number), MonoTime::ZERO).is_ok();
        assert!(!admits(5_000));
        drop(held);
        register(5_001);
        assert!(admits(5_000));
    }
}
