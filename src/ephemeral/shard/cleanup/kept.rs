//! Decides which idle rings (partitions) stay for their groups, and names such a group in the errors
//! that they cause.

use std::sync::Arc;

use crate::registry::{EMPTY_PARTITIONS, PopMode};
use crate::shard::Shard;
use crate::shard::keys::RingId;
use crate::types::Tier;
use queen_types::{MonoTime, RequestError, TenantId};

/// A group that acks in more partitions than this probably uses each once.
const ACKED_PARTITIONS_MAX: u32 = 4_096;

/// A group with fewer partitions is unlikely to be the cause of an error.
const HOLDER_PARTITIONS_MIN: u32 = 64;

pub(crate) const TOO_MANY_PARTITIONS: RequestError = RequestError::QuotaExceeded {
    text: "the queue has reached its partition limit; use fewer partitions",
};

impl Shard {
    /// Whether an idle ring must stay, because only its cursor records that a group holds it.
    pub(super) fn is_kept_for_groups(&mut self, now: MonoTime, key: RingId) -> bool {
        let rules = self.cursor_rules(now, self.rings[key].queue);
        let ring = &self.rings[key];
        let queue = &self.queues[ring.queue];
        let is_declared = queue.shared.configuration().tier == Tier::Declared;
        ring.cursors.iter().any(|cursor| {
            let group = &queue.groups[cursor.id];
            let is_promised = is_declared
                && !group.shared.is_default()
                && rules.abandoned_at(group, cursor) > now;
            let acks = group.shared.mode() == PopMode::Ack
                && group.shared.named_partitions() <= ACKED_PARTITIONS_MAX;
            !group.holds_all() && (is_promised || acks)
        })
    }

    /// Adds the queue's group with the most partitions to an error that partitions have caused.
    #[cold]
    pub(crate) fn name_holder(
        &self,
        tenant: TenantId,
        queue: &str,
        err: RequestError,
    ) -> RequestError {
        if let RequestError::QuotaExceeded { text } | RequestError::Unavailable { text } = err
            && (err == TOO_MANY_PARTITIONS || text == EMPTY_PARTITIONS)
            && let Some(queue) = self.registry.peek(tenant, queue)
            && let Some(group) = (queue.lock_groups().iter())
                .filter(|group| !group.is_deleted() && !group.is_default())
                .max_by_key(|group| group.named_partitions())
            && let partitions @ HOLDER_PARTITIONS_MIN.. = group.named_partitions()
        {
            let group = Arc::clone(group.name());
            return RequestError::PartitionsHeld { limit: Box::new(err), group, partitions };
        }
        err
    }
}
