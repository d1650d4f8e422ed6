//! Applies the response budget, which limits the memory of unsent responses, to pops and depth
//! reports. A reply holds a `BufferCharge` until it has been sent.

use crate::shard::queue::LocalQueue;
use crate::types::{Deliveries, Reply};
use queen_types::{
    BufferBudget, BufferCharge, PeerSlot, RESPONSE_BUDGET_FULL, RequestError, TenantBudget,
    TenantId,
};

/// Estimated size of a partition or group in a depth report, excluding its name.
const DEPTH_ROW_BYTES: usize = 64;

#[derive(Debug, Default)]
pub(crate) struct ResponseBudget(pub(crate) BufferBudget);

impl ResponseBudget {
    /// The bytes that a pop may add to the messages that it has already taken.
    #[inline]
    pub(crate) fn allowed_bytes(
        &self,
        queue: &LocalQueue,
        peer: Option<PeerSlot>,
        taken: &Deliveries,
    ) -> usize {
        let taken_bytes = taken.response_bytes();
        self.for_queue(queue).allowed_bytes_for(peer).saturating_sub(taken_bytes)
    }

    pub(crate) fn charge_pop(
        &self,
        queue: &LocalQueue,
        peer: Option<PeerSlot>,
        messages: &Deliveries,
    ) -> BufferCharge {
        self.for_queue(queue).charge_for(peer, messages.response_bytes())
    }

    /// Charges the rows of a depth report before the shards collect them.
    pub(crate) fn reserve_depth(
        &self,
        peer: Option<PeerSlot>,
        queue: &LocalQueue,
    ) -> Result<BufferCharge, RequestError> {
        let rows = queue.shared.partitions() as usize + queue.groups.len();
        self.for_queue(queue)
            .try_charge_for(peer, rows * DEPTH_ROW_BYTES)
            .ok_or(RESPONSE_BUDGET_FULL)
    }

    /// Charges a complete depth report with its names, or rejects it. Other replies are unchanged.
    pub(crate) fn fit_depth(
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
        let Some(charge) = self.0.for_tenant(tenant).try_charge_for(peer, bytes) else {
            return Reply::Rejected(RESPONSE_BUDGET_FULL);
        };
        depth.charge = charge;
        Reply::Depth(depth)
    }

    #[inline]
    fn for_queue(&self, queue: &LocalQueue) -> TenantBudget<'_> {
        self.0.for_tenant(queue.shared.tenant().id())
    }
}
