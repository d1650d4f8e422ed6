//! Deletion of consumer groups. The registry marks a group as deleted, and may give its id to a
//! new group. Each shard applies both changes at its next lookup of the queue.
//!
//! `Shard::apply` calls [`Shard::delete_group`], which replies through `whole_queue`.

use std::sync::Arc;

use crate::shard::event::Event;
use crate::shard::keys::QueueId;
use crate::shard::{Shard, delivery};
use crate::types::{Popped, Reply, ShardOp};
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
        let Some(queue) = self.find_queue(event, tenant, queue) else {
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
        self.sync_replaced_groups(event, queue);
        self.broadcast_op(
            event,
            request_id,
            &shared,
            &ShardOp::Configure,
            Reply::GroupDeleted { deleted },
        )
    }

    /// Returns the queue of a pop, unless the queue or the group has been deleted since.
    pub(crate) fn find_group_of(
        &mut self,
        event: &mut Event<'_>,
        popped: &Popped,
    ) -> Option<QueueId> {
        let queue = self.find_generation(event, &popped.queue_ref())?;
        let group = &self.store.queues[queue].groups[popped.group];
        (!group.is_deleted() && group.shared.serial() == popped.group_serial).then_some(queue)
    }

    /// Applies group deletions, the reuse of their ids, and changes of scope.
    pub(crate) fn sync_replaced_groups(&mut self, event: &mut Event<'_>, queue: QueueId) {
        let local = &mut self.store.queues[queue];
        let replacements = local.shared.group_replacements();
        if std::mem::replace(&mut local.group_replacements, replacements) == replacements {
            return;
        }
        let version = local.version;
        // Listed only once, because thousands of groups can be deleted at once.
        let mut waiters = None;
        for (id, new) in local.changed_groups() {
            let old = &self.store.queues[queue].groups[id];
            let mut ended = Vec::from_iter(old.waiters.iter().copied());
            if !new.continues(old) && !old.is_deleted() && old.shared.is_in_use() {
                let waiters = waiters.get_or_insert_with(|| self.store.waiters_by_group(queue));
                ended = waiters.remove(&id).unwrap_or_default();
            }
            for waiter_id in ended {
                delivery::reply_empty(&mut self.store, event, waiter_id);
            }
            self.store.queues[queue].replace_group(id, new);
        }
        if self.store.queues[queue].version == version {
            return;
        }
        self.store.sync_rings(event.now, queue);
        for id in self.store.queues[queue].groups.ids() {
            if self.store.queues[queue].groups[id].version > version {
                self.store.prune_ready_list(queue, id);
            }
        }
        self.store.mark_window_dirty(queue);
        self.refresh_rings(event, queue);
    }
}
