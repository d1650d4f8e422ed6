//! A short-lived cache of slow query results, shared by the query workers.
//!
//! Aggregating 100,000 partitions takes about a second, and dashboards repeat the same queries.
//! Writes do not invalidate entries, so the cache adds nothing to the commit path.

use std::sync::Mutex;
use std::time::{Duration, Instant};

use queen_metrics::lock;
use queen_types::TenantId;

const TTL: Duration = Duration::from_secs(5);
const GENERATIONS: usize = 32;

#[derive(PartialEq)]
pub(super) struct CacheKey {
    pub(super) tenant: TenantId,
    pub(super) sql: &'static str,
    /// The `Debug` form of the parameters, which is unambiguous because it quotes strings.
    pub(super) params: String,
}

struct Entry<T> {
    key: CacheKey,
    value: T,
    bytes: usize,
    created: Instant,
}

pub(super) struct ResultCache<T>(Mutex<State<T>>);

struct State<T> {
    /// One tenant may use a quarter.
    bytes_max: usize,
    /// A list suffices: the workers complete at most a few thousand such queries per TTL.
    entries: Vec<Entry<T>>,
    /// Indexed by [`generation_index`], so that an invalidation affects few other tenants.
    generations: [u64; GENERATIONS],
}

fn generation_index(tenant: TenantId) -> usize {
    tenant.as_uuid().as_u128() as usize % GENERATIONS
}

impl<T: Clone> ResultCache<T> {
    pub(super) fn new(bytes_max: usize) -> ResultCache<T> {
        let state = State { bytes_max, entries: Vec::new(), generations: [0; GENERATIONS] };
        ResultCache(Mutex::new(state))
    }

    /// Returns the cached value and its age, after dropping all expired entries.
    pub(super) fn get(&self, key: &CacheKey, now: Instant) -> Option<(T, Duration)> {
        let mut state = lock(&self.0);
        state.entries.retain(|entry| now < entry.created + TTL);
        let entry = state.entries.iter().find(|entry| entry.key == *key)?;
        Some((entry.value.clone(), now.saturating_duration_since(entry.created)))
    }

    /// Counts invalidations. Read it before computing a value and pass it to [`Self::insert`].
    pub(super) fn generation(&self, tenant: TenantId) -> u64 {
        lock(&self.0).generations[generation_index(tenant)]
    }

    /// Caches `value`, unless it exceeds a byte budget or an invalidation overlapped its computation.
    pub(super) fn insert(
        &self,
        key: CacheKey,
        value: T,
        bytes: usize,
        generation: u64,
        now: Instant,
    ) {
        let mut state = lock(&self.0);
        state.entries.retain(|entry| entry.key != key);
        let mut total_bytes = bytes;
        let mut tenant_bytes = bytes;
        for entry in &state.entries {
            total_bytes += entry.bytes;
            if entry.key.tenant == key.tenant {
                tenant_bytes += entry.bytes;
            }
        }
        let fits = total_bytes <= state.bytes_max && tenant_bytes <= state.bytes_max / 4;
        if fits && generation == state.generations[generation_index(key.tenant)] {
            state.entries.push(Entry { key, value, bytes, created: now });
        }
    }

    pub(super) fn invalidate(&self, tenant: TenantId) {
        let mut state = lock(&self.0);
        state.generations[generation_index(tenant)] += 1;
        state.entries.retain(|entry| entry.key.tenant != tenant);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TENANT_BYTES_MAX: usize = 100;

    fn key(tenant: u128, params: &str) -> CacheKey {
        CacheKey { tenant: TenantId::from_u128(tenant), sql: "SELECT", params: params.to_owned() }
    }

    #[test]
    fn entries_match_their_key_until_expiry() {
        let cache = ResultCache::new(4 * TENANT_BYTES_MAX);
        let now = Instant::now();
        cache.insert(key(1, "a"), 7, 1, 0, now);
        assert_eq!(cache.get(&key(2, "a"), now), None);
        assert_eq!(cache.get(&key(1, "b"), now), None);
        assert_eq!(cache.get(&key(1, "a"), now + TTL / 2), Some((7, TTL / 2)));
        assert_eq!(cache.get(&key(1, "a"), now + Duration::from_secs(5)), None);
    }

    #[test]
    fn byte_budgets_are_enforced() {
        let cache = ResultCache::new(4 * TENANT_BYTES_MAX);
        let now = Instant::now();
        let admits = |tenant, params, bytes| {
            cache.insert(key(tenant, params), (), bytes, 0, now);
            cache.get(&key(tenant, params), now).is_some()
        };
        for tenant in 0..4 {
            assert!(admits(tenant, "a", TENANT_BYTES_MAX));
            assert!(!admits(tenant, "b", 1));
        }
        assert!(!admits(4, "a", 1));
    }

    #[test]
    fn invalidation_covers_queries_in_flight() {
        let cache = ResultCache::new(4 * TENANT_BYTES_MAX);
        let now = Instant::now();
        let generation = cache.generation(TenantId::from_u128(1));
        cache.insert(key(1, "a"), (), 1, generation, now);
        cache.insert(key(2, "a"), (), 1, generation, now);
        cache.invalidate(TenantId::from_u128(1));
        cache.insert(key(2, "b"), (), 1, generation, now);
        assert!(cache.get(&key(2, "b"), now).is_some());
        cache.insert(key(1, "b"), (), 1, generation, now);
        assert_eq!(cache.get(&key(1, "a"), now), None);
        assert_eq!(cache.get(&key(1, "b"), now), None);
        assert!(cache.get(&key(2, "a"), now).is_some());
    }
}
