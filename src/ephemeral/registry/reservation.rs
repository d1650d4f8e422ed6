//! Quota reservations for queues about to be declared, and loading of persisted declarations. The
//! catalog thread reserves a name before it commits a declaration, and creates the queue
//! afterwards.

use std::sync::Arc;

use super::key::{Key, QueueByName, QueueKey};
use super::{QueueRegistry, QuotaCheck, SharedTenant, lock};
use crate::types::{QueueOptions, Tier};
use queen_types::{RequestError, TenantId};

/// Reserves quota for a queue while its declaration is written to the database, so that creating
/// the queue cannot fail after the commit.
///
/// A name counts once, however many reservations it has. Dropping the last one releases the quota
/// unless the queue exists by then.
pub struct QueueReservation {
    registry: Arc<QueueRegistry>,
    tenant: Arc<SharedTenant>,
    name: Arc<str>,
}

impl Drop for QueueReservation {
    fn drop(&mut self) {
        self.registry.release_reservation(&self.tenant, &self.name);
    }
}

impl QueueRegistry {
    /// Reserves quota for `name`. Returns `None` if the queue is already declared.
    ///
    /// # Errors
    /// Fails if the tenant's `maxQueues`, or the broker's tenant or queue limit, has been reached.
    pub fn reserve_queue(
        self: &Arc<QueueRegistry>,
        tenant: TenantId,
        name: &str,
    ) -> Result<Option<QueueReservation>, RequestError> {
        self.reserve(tenant, name, QuotaCheck::Enforce)
    }

    /// Like [`Self::reserve_queue`] for a declaration that is already persisted. May exceed
    /// `maxQueues`.
    ///
    /// # Errors
    /// Fails if the broker's tenant or queue limit has been reached.
    pub(crate) fn reserve_stored_queue(
        self: &Arc<QueueRegistry>,
        tenant: TenantId,
        name: &str,
    ) -> Result<Option<QueueReservation>, RequestError> {
        self.reserve(tenant, name, QuotaCheck::Bypass)
    }

    fn reserve(
        self: &Arc<QueueRegistry>,
        tenant: TenantId,
        name: &str,
        quota_check: QuotaCheck,
    ) -> Result<Option<QueueReservation>, RequestError> {
        let tenant = self.tenant(tenant)?;
        let key = (tenant.id(), name);
        let mut stripe = lock(self.stripe(key));
        let queue = stripe.queues.get(&key as &dyn Key);
        if queue.is_some_and(|QueueByName(queue)| queue.configuration().tier == Tier::Declared) {
            return Ok(None);
        }
        if !stripe.is_counted(key) {
            self.charge_queue(&tenant, quota_check)?;
        }
        let name: Arc<str> = Arc::from(name);
        let key = QueueKey(tenant.id(), Arc::clone(&name));
        *stripe.reserved.entry(key).or_default() += 1;
        drop(stripe);
        Ok(Some(QueueReservation { registry: Arc::clone(self), tenant, name }))
    }

    fn release_reservation(&self, tenant: &SharedTenant, name: &str) {
        let key = (tenant.id(), name);
        let mut stripe = lock(self.stripe(key));
        let outstanding = stripe.reserved.get_mut(&key as &dyn Key);
        let outstanding = outstanding.expect("reservation is registered");
        *outstanding -= 1;
        if *outstanding == 0 {
            stripe.reserved.remove(&key as &dyn Key);
            if !stripe.is_counted(key) {
                self.release_queue(tenant);
            }
        }
    }

    /// Creates and declares the reserved queue; shards attach to it on first use. An existing queue
    /// is left unchanged, because only its home shard may reconfigure it.
    pub fn create_reserved(&self, reservation: QueueReservation, options: &QueueOptions) {
        let tenant = &reservation.tenant;
        let name = &reservation.name;
        let mut stripe = lock(self.stripe((tenant.id(), name)));
        let created = self.get_or_insert(&mut stripe, tenant, name, QuotaCheck::Enforce);
        let (queue, is_new) = created.expect("quota is reserved");
        if is_new {
            self.declare_locked(&queue, options);
        }
    }

    /// Restores a persisted declaration before the shards start. May exceed `maxQueues`.
    ///
    /// # Errors
    /// Fails if the broker's tenant or queue limit has been reached.
    pub fn load(
        &self,
        tenant: TenantId,
        name: &str,
        options: &QueueOptions,
    ) -> Result<(), RequestError> {
        let tenant = self.tenant(tenant)?;
        let mut stripe = lock(self.stripe((tenant.id(), name)));
        let (queue, _) = self.get_or_insert(&mut stripe, &tenant, name, QuotaCheck::Bypass)?;
        self.declare_locked(&queue, options);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};
    use std::thread;

    use super::*;
    use crate::registry::tests::{config, grant_with_max_queues};

    const TENANT: TenantId = TenantId::DEFAULT;

    fn registry(queues: u64) -> Arc<QueueRegistry> {
        let registry = Arc::new(QueueRegistry::new(config()));
        registry.set_grants(vec![(TENANT, grant_with_max_queues(queues))]);
        registry
    }

    fn queue_counts(registry: &QueueRegistry) -> (u64, usize) {
        let tenant = registry.tenant(TENANT).expect("a tenant");
        (tenant.queues().used(), registry.queue_count())
    }

    fn reservation(registry: &Arc<QueueRegistry>, name: &str) -> QueueReservation {
        let reservation = registry.reserve_queue(TENANT, name).expect("within quota");
        reservation.expect("queue is undeclared")
    }

    fn create(registry: &QueueRegistry, name: &str) -> Result<(), RequestError> {
        let tenant = registry.tenant(TENANT).expect("a tenant");
        registry.find_or_create(0, &tenant, name).map(drop)
    }

    #[test]
    fn dropping_reservation_releases_quota() {
        let registry = registry(1);
        let outstanding = reservation(&registry, "q");
        assert_eq!(queue_counts(&registry), (1, 1));
        let rejected = registry.reserve_queue(TENANT, "other");
        assert!(matches!(rejected, Err(RequestError::QuotaExceeded { .. })));
        assert!(create(&registry, "other").is_err());
        drop(outstanding);
        assert_eq!(queue_counts(&registry), (0, 0));
        assert_eq!(create(&registry, "other"), Ok(()));
    }

    #[test]
    fn name_is_counted_once() {
        let registry = registry(1);
        let first = reservation(&registry, "q");
        let second = reservation(&registry, "q");
        assert_eq!(create(&registry, "q"), Ok(()), "implicit creation");
        assert_eq!(queue_counts(&registry), (1, 1));
        let queue = registry.peek(TENANT, "q").expect("a queue");
        drop(first);
        assert!(registry.collect(&queue));
        assert_eq!(queue_counts(&registry), (1, 1), "still reserved");
        assert!(create(&registry, "other").is_err());
        registry.create_reserved(second, &QueueOptions::default());
        assert_eq!(queue_counts(&registry), (1, 1));
        let queue = registry.peek(TENANT, "q").expect("a queue");
        assert_eq!(queue.configuration().tier, Tier::Declared);
        assert!(matches!(registry.reserve_queue(TENANT, "q"), Ok(None)));
        assert!(registry.delete(&queue));
        assert_eq!(queue_counts(&registry), (0, 0));
    }

    #[test]
    fn create_reserved_keeps_existing_options() {
        let registry = registry(1);
        let outstanding = reservation(&registry, "q");
        assert_eq!(create(&registry, "q"), Ok(()));
        registry.create_reserved(outstanding, &QueueOptions::default());
        let queue = registry.peek(TENANT, "q").expect("a queue");
        assert_eq!(queue.configuration().tier, Tier::Implicit);
    }

    #[test]
    fn stored_queues_may_exceed_quota() {
        let registry = registry(1);
        let options = QueueOptions { max_length: Some(7), ..QueueOptions::default() };
        for name in ["a", "b", "b"] {
            assert_eq!(registry.load(TENANT, name, &options), Ok(()));
        }
        let stored = registry.reserve_stored_queue(TENANT, "c").expect("within quota");
        registry.create_reserved(stored.expect("a reservation"), &options);
        assert_eq!(queue_counts(&registry), (3, 3));
        let queue = registry.peek(TENANT, "c").expect("a queue");
        assert_eq!(queue.configuration().effective.max_length, 7);
        assert!(create(&registry, "d").is_err());
        for name in ["a", "b"] {
            let queue = registry.peek(TENANT, name).expect("a queue");
            assert!(registry.delete(&queue));
        }
        assert!(create(&registry, "d").is_err(), "the grant is still used up");
        let queue = registry.peek(TENANT, "c").expect("a queue");
        assert!(registry.delete(&queue));
        assert_eq!(create(&registry, "d"), Ok(()));
    }

    /// Threads race to create, reserve and delete the same names. Quota is neither exceeded nor
    /// leaked.
    #[test]
    fn max_queues_is_exact_under_threads() {
        const ALLOWED: u64 = 5;
        const THREADS: usize = 8;
        const ROUNDS: usize = 4_000;
        let registry = registry(ALLOWED);
        let created = AtomicUsize::new(0);
        let rejected = AtomicUsize::new(0);
        let record = |is_created: bool| {
            let counter = if is_created { &created } else { &rejected };
            counter.fetch_add(1, Ordering::Relaxed);
        };
        let run = |thread: usize| {
            for round in 0..ROUNDS {
                let name = format!("q{}", (thread * 7 + round * 3) % 12);
                match (thread + round) % 4 {
                    0 => record(create(&registry, &name).is_ok()),
                    1 => match registry.reserve_queue(TENANT, &name) {
                        Ok(Some(reservation)) if round % 3 == 0 => drop(reservation),
                        Ok(Some(reservation)) => {
                            registry.create_reserved(reservation, &QueueOptions::default());
                            record(true);
                        }
                        Ok(None) => {}
                        Err(_) => record(false),
                    },
                    _ => {
                        if let Some(queue) = registry.peek(TENANT, &name) {
                            let _ = registry.delete(&queue);
                        }
                    }
                }
                let (tenant_queues, _) = queue_counts(&registry);
                assert!(tenant_queues <= ALLOWED, "{tenant_queues} queues");
            }
        };
        thread::scope(|scope| {
            for thread in 0..THREADS {
                let run = &run;
                scope.spawn(move || run(thread));
            }
        });
        assert!(created.into_inner() > 0 && rejected.into_inner() > 0);
        let (left, more) = registry.page(TENANT, None, "", 100);
        assert!(!more);
        assert_eq!(queue_counts(&registry), (left.len() as u64, left.len()));
        for queue in left {
            assert!(registry.delete(&queue));
        }
        assert_eq!(queue_counts(&registry), (0, 0));
        let accepted = (0..20).filter(|number| create(&registry, &format!("n{number}")).is_ok());
        assert_eq!(accepted.count() as u64, ALLOWED);
    }
}
