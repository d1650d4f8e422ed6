//! Deletion of consumer groups. The registry marks a group as deleted, and may give its id to a
//! new group. Each shard applies both changes at its next lookup of the queue.
//!
//! `Shard::apply` calls [`Shard::delete_group`], which replies through `whole_queue`.

use std::sync::Arc;

use crate::shard::event::Event;
use crate::shard::{Shard, lookup};
use crate::types::{Reply, ShardOp};
use queen_types::{RequestId, TenantId};

impl Shard {
    /// Deletes a group with its cursors and leases. Its parked pops return empty.
    pub(crate) fn delete_group(
        &mut self,
        event: &mut Event<'_>,
        request_id: RequestId,
        tenant: TenantId,
        queue: &str,
        group: &str,
    ) -> Option<Reply> {
        let Some(queue) = lookup::find_queue(&mut self.store, event, tenant, queue) else {
            return Some(Reply::GroupDeleted { deleted: false });
        };
        let shared = Arc::clone(&self.store.queues[queue].shared);
        let deleted = shared.delete_groups(|known| {
            let matches = &**known.name() == group;
            if matches {
                shared.renew(known.last_use(event.now));
            }
            matches
        }) > 0;
        lookup::sync_replaced_groups(&mut self.store, event, queue);
        self.broadcast_op(
            event,
            request_id,
            &shared,
            &ShardOp::Configure,
            Reply::GroupDeleted { deleted },
        )
    }
}
