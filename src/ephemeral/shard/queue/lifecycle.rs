//! Lookup, creation and removal of a shard's queues and rings (partitions). Commands and messages
//! from other shards start here, to turn names into keys.
//!
//! Local state is synchronised with the registry lazily: each lookup restores a hibernated queue
//! and applies deletions, new options and new groups. [`Store::with_ring`] works in the other
//! direction, propagating a ring's changes to the shared quotas and counters.

use std::sync::Arc;

use crate::registry::SharedQueue;
use crate::shard::Shard;
use crate::shard::event::{Event, QueueEvent};
use crate::shard::keys::QueueId;
use crate::shard::store::candidates::CandidateId;
use crate::types::QueueRef;
use queen_types::{RequestError, TenantId};

impl Shard {
    /// Returns the key of an existing queue, creating local state for it on first use.
    pub(crate) fn find_queue(
        &mut self,
        event: &mut Event<'_>,
        tenant: TenantId,
        name: &str,
    ) -> Option<QueueId> {
        if let Some(known) = self.find_local_queue(event, tenant, name) {
            return Some(known);
        }
        let shared = self.store.registry.find(self.store.settings.shard, tenant, name)?;
        Some(self.store.add_queue(shared, false))
    }

    /// Returns the key of a queue that has local state, after applying changes made on other cores.
    pub(crate) fn find_local_queue(
        &mut self,
        event: &mut Event<'_>,
        tenant: TenantId,
        name: &str,
    ) -> Option<QueueId> {
        let key = self.store.find_and_restore(event.now, tenant, name)?;
        if self.store.queues[key].is_current() {
            return Some(key);
        }
        self.sync_queue(event, tenant, name, key)
    }

    #[cold]
    fn sync_queue(
        &mut self,
        event: &mut Event<'_>,
        tenant: TenantId,
        name: &str,
        key: QueueId,
    ) -> Option<QueueId> {
        let queue = &self.store.queues[key];
        if queue.shared.is_dead() {
            self.discard_dead_queue(event, key);
            // Re-parking its waiters may have created a new queue with the same name.
            return self.store.find_and_restore(event.now, tenant, name);
        }
        if queue.group_replacements != queue.shared.group_replacements() {
            self.sync_replaced_groups(event, key);
        }
        self.store.sync_queue_groups(key);
        let queue = &self.store.queues[key];
        if queue.config_version != queue.shared.configuration_version() {
            self.reload_options(event, key);
        }
        Some(key)
    }

    /// Like `find_queue`, but only if the generation matches.
    pub(crate) fn find_generation(
        &mut self,
        event: &mut Event<'_>,
        queue: &QueueRef,
    ) -> Option<QueueId> {
        let key = self.find_queue(event, queue.tenant, &queue.name)?;
        (self.store.queues[key].shared.generation() == queue.generation).then_some(key)
    }

    /// Like `find_queue`, but ignores a placeholder, which may have no rings or groups.
    #[inline]
    pub(crate) fn find_promoted_queue(
        &mut self,
        event: &mut Event<'_>,
        tenant: TenantId,
        name: &str,
    ) -> Option<QueueId> {
        self.find_queue(event, tenant, name)
            .filter(|&key| !self.store.queues[key].shared.is_placeholder())
    }

    /// Like `find_queue`, but ignores a name that only observers use.
    pub(crate) fn find_listed_queue(
        &mut self,
        event: &mut Event<'_>,
        tenant: TenantId,
        name: &str,
    ) -> Option<QueueId> {
        self.find_queue(event, tenant, name)
            .filter(|&key| !self.store.queues[key].shared.is_only_observed())
    }

    pub(crate) fn find_or_create_queue(
        &mut self,
        event: &mut Event<'_>,
        tenant: TenantId,
        name: &str,
    ) -> Result<QueueId, RequestError> {
        if let Some(key) = self.find_promoted_queue(event, tenant, name) {
            return Ok(key);
        }
        let shared_tenant = self.store.tenants.admit(&self.store.registry, tenant, event.now)?;
        let shard = self.store.settings.shard;
        for queue in self.store.registry.make_room_for_queue(event.now, &shared_tenant, name) {
            self.refresh_everywhere(event, &queue);
        }
        let shared = self.store.registry.find_or_create(shard, &shared_tenant, name)?;
        shared.touch(event.now);
        if shared.is_attached() {
            // The period of `queueExpiresMs` has been running for its placeholder.
            shared.renew(event.now);
        }
        if self.store.settings.implicit_idle_ms > 0 {
            let generation = shared.generation();
            self.store.reclaimer.insert(event.now, &shared, CandidateId::Queue { generation });
        }
        // A placeholder already has local state.
        Ok(self
            .find_local_queue(event, tenant, name)
            .unwrap_or_else(|| self.add_new_queue(event, shared)))
    }

    pub(crate) fn add_new_queue(
        &mut self,
        event: &mut Event<'_>,
        shared: Arc<SharedQueue>,
    ) -> QueueId {
        let key = self.store.add_queue(shared, true);
        self.watch_new_queue(event, key);
        key
    }

    /// Frees the local state of a removed queue and moves its waiters to a new one of that name.
    pub(crate) fn discard_dead_queue(&mut self, event: &mut Event<'_>, key: QueueId) {
        let shared = Arc::clone(&self.store.queues[key].shared);
        assert!(shared.is_dead());
        if shared.is_attached() && self.store.queues[key].home == self.store.settings.shard {
            event.notify(QueueEvent::Removed(self.store.queues[key].queue_ref()));
        }
        let parked = self.store.unpark_all(event.now, key);

        self.store.drop_queue(key);
        for parked in parked {
            self.repark(event, shared.tenant().id(), shared.name(), parked);
        }
    }
}
