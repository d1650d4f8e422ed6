//! Builds the replies to pops. Only the layers above can send them.

use std::sync::Arc;

use super::Store;
use crate::shard::keys::RingSelector;
use crate::shard::partition::TakeParams;
use crate::shard::queue::LocalQueue;
use crate::types::{Deliveries, GroupId, Popped};
use queen_types::{BufferCharge, TenantId};

impl Store {
    /// Builds the reply for messages that have just been taken, and takes the group's gap.
    pub(crate) fn popped(
        &mut self,
        selector: RingSelector,
        take: TakeParams,
        messages: Deliveries,
    ) -> Popped {
        let gap = take.gaps && self.take_gap(selector);
        let gap_ring = selector.ring.filter(|_| gap);
        let LocalQueue { shared, groups, .. } = &self.queues[selector.queue];
        let group = &groups[selector.group].shared;
        Popped {
            queue: Arc::clone(shared.name()),
            tenant: shared.tenant().id(),
            generation: shared.generation(),
            group: selector.group,
            group_serial: group.serial(),
            incarnation: self.settings.incarnation.for_generation(shared.generation()),
            auto_ack: take.auto_ack,
            gap,
            gap_partition: gap_ring.map(|ring| Arc::clone(&self.rings[ring].partition)),
            charge: self.responses.charge_pop(&self.queues[selector.queue], take.peer, &messages),
            messages,
        }
    }

    /// Builds an empty pop reply. The queue does not need to exist.
    pub(crate) fn empty_pop(&self, tenant: TenantId, queue: &str) -> Popped {
        Popped {
            queue: Arc::from(queue),
            tenant,
            generation: 0,
            group: GroupId::default(),
            group_serial: 0,
            incarnation: self.settings.incarnation,
            auto_ack: false,
            gap: false,
            gap_partition: None,
            messages: Deliveries::default(),
            charge: BufferCharge::NONE,
        }
    }
}
