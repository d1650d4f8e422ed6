//! Checks and reserves the limits that a queue shares with its tenant and the broker.

use super::Store;
use super::partition_limit::check_partition_limit;
use crate::registry::{CURSOR_BYTES, OverheadCharge};
use crate::shard::keys::QueueId;
use crate::shard::queue::LocalQueue;
use crate::types::Amount;
use queen_types::{RESPONSE_BUDGET_FULL, RequestError, TenantId, limits};

impl Store {
    pub(crate) fn check_partition_fits(&self, queue: QueueId) -> Result<(), RequestError> {
        let local = &self.queues[queue];
        check_partition_limit(local, self.settings.shards)?;
        let cursors = local.wildcard_groups.len();
        local.shared.tenant().overhead().check_storage(cursors as i64 * CURSOR_BYTES)?;
        self.check_cursors_fit(local, cursors)
    }

    /// Fails if `added` more cursors would exceed the limit of the queue, tenant or broker.
    pub(crate) fn check_cursors_fit(
        &self,
        queue: &LocalQueue,
        added: usize,
    ) -> Result<(), RequestError> {
        let in_queue = queue.shared.partitions() as usize * queue.wildcard_groups.len();
        if in_queue + added > limits::QUEUE_CURSORS_MAX {
            return Err(RequestError::QuotaExceeded {
                text: "the queue has reached its cursor limit (partitions times consumer \
                       groups that pop without one); use fewer partitions or groups",
            });
        }
        if self.registry.cursors() + added > limits::CURSORS_MAX {
            return Err(RequestError::Unavailable {
                text: "the broker has reached its cursor limit (partitions times consumer \
                       groups); delete unused queues",
            });
        }
        queue.shared.tenant().overhead().check_cursors(added, self.registry.cursors())
    }

    #[inline]
    pub(crate) fn check_leases(&self, queue: QueueId) -> Result<(), RequestError> {
        self.registry.overhead().check_leases()?;
        if self.overhead.has_tenancy {
            self.queues[queue].shared.tenant().overhead().check_leases()?;
        }
        Ok(())
    }

    /// The error for a pop that had no room for its first message.
    #[cold]
    pub(crate) fn no_room_error(&self, queue: QueueId, auto_ack: bool) -> RequestError {
        self.check_leases(queue).err().filter(|_| !auto_ack).unwrap_or(RESPONSE_BUDGET_FULL)
    }

    /// Charges a tenant for a request that waits. Without tenancy, it charges nothing.
    ///
    /// # Errors
    /// [`RequestError::Overloaded`] if the tenant has too many such requests.
    pub(crate) fn charge_waiting(
        &mut self,
        tenant: TenantId,
        bytes: usize,
    ) -> Result<Option<OverheadCharge>, RequestError> {
        if !self.overhead.has_tenancy {
            return Ok(None);
        }
        OverheadCharge::waiting(self.tenants.get(&self.registry, tenant)?, bytes).map(Some)
    }

    pub(crate) fn fits_queue(&self, queue: QueueId, needed: Amount) -> bool {
        self.queues[queue].shared.excess(self.options(queue), needed) == Amount::default()
    }

    pub(crate) fn check_budgets(&self, queue: QueueId, bytes: u64) -> Result<(), RequestError> {
        self.registry.check_bytes(self.queues[queue].shared.tenant(), bytes)
    }

    pub(crate) fn reserve_budgets(&self, queue: QueueId, bytes: u64) -> Result<(), RequestError> {
        self.registry.reserve_bytes(self.queues[queue].shared.tenant(), bytes)
    }

    /// Reserves capacity for a message that becomes live again. That never evicts another.
    pub(super) fn reserve_for_revival(&self, queue: QueueId, bytes: usize) -> bool {
        let bytes = bytes as u64;
        let local = &self.queues[queue];
        // A removed queue is treated as full.
        if local.reserve(1, bytes) != Ok(true) {
            return false;
        }
        let reserved = self.reserve_budgets(queue, bytes).is_ok();
        if !reserved {
            local.shared.release(1, bytes);
        }
        reserved
    }
}
