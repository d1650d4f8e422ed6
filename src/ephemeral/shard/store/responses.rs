//! Applies the response budget, which limits the memory of unsent responses, to pops and depth
//! reports.
//!
//! A pop calls [`delivery::begin_take`] before it reads a ring. Its reply then holds a `BufferCharge` until
//! it has been sent.
//!
//! A pop is limited before it takes messages. Undoing it afterwards could lose `autoAck` messages,
//! because their space in the queue may have been reused.

use std::sync::Arc;

use super::Store;
use crate::shard::keys::{QueueId, RingSelector};
use crate::shard::partition::TakeParams;
use crate::shard::queue::LocalQueue;
use crate::types::{Delivered, GroupId, Popped, Reply};
use queen_types::{
    BufferCharge, PeerSlot, RESPONSE_BUDGET_FULL, RequestError, TenantBudget, TenantId,
};

/// Estimated size of a partition or group in a depth report, excluding its name.
const DEPTH_ROW_BYTES: usize = 64;

impl Store {
    pub(crate) fn charge_response(
        &self,
        queue: QueueId,
        peer: Option<PeerSlot>,
        messages: &[Delivered],
    ) -> BufferCharge {
        self.response_budget(queue).charge_for(peer, response_bytes(messages))
    }

    /// Charges the rows of a depth report before the shards collect them.
    pub(crate) fn reserve_depth(
        &self,
        peer: Option<PeerSlot>,
        queue: QueueId,
    ) -> Result<BufferCharge, RequestError> {
        let local = &self.queues[queue];
        let rows = local.shared.partitions() as usize + local.groups.len();
        self.response_budget(queue)
            .try_charge_for(peer, rows * DEPTH_ROW_BYTES)
            .ok_or(RESPONSE_BUDGET_FULL)
    }

    /// Charges a complete depth report with its names, or rejects it. Other replies are unchanged.
    pub(crate) fn fit_response_budget(
        &self,
        tenant: TenantId,
        peer: Option<PeerSlot>,
        reply: Reply,
    ) -> Reply {
        let Reply::Depth(mut depth) = reply else {
            return reply;
        };
        let partitions = depth.partitions.iter().map(|row| &row.partition);
        let names = partitions.chain(depth.groups.iter().map(|row| &row.group));
        let bytes = names.map(|name| DEPTH_ROW_BYTES + name.len()).sum();
        depth.charge = BufferCharge::NONE;
        let Some(charge) = self.responses.for_tenant(tenant).try_charge_for(peer, bytes) else {
            return Reply::Rejected(RESPONSE_BUDGET_FULL);
        };
        depth.charge = charge;
        Reply::Depth(depth)
    }

    #[inline]
    pub(crate) fn response_budget(&self, queue: QueueId) -> TenantBudget<'_> {
        self.responses.for_tenant(self.queues[queue].shared.tenant().id())
    }

    /// Builds the reply for messages that have just been taken, and takes the group's gap.
    pub(crate) fn popped(
        &mut self,
        selector: RingSelector,
        take: TakeParams,
        messages: Vec<Delivered>,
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
            charge: self.charge_response(selector.queue, take.peer, &messages),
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
            messages: Vec::new(),
            charge: BufferCharge::NONE,
        }
    }
}

pub(crate) fn response_bytes(messages: &[Delivered]) -> usize {
    messages
        .iter()
        .map(|message| Delivered::response_bytes(&message.partition, &message.payload))
        .sum()
}
