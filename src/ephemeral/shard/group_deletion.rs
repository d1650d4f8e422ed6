//! Deletion of consumer groups. The registry marks a group as deleted, and may give its id to a
//! new group. Each shard applies both changes at its next lookup of the queue.

use std::sync::Arc;

use super::keys::QueueId;
use super::queue::QueueGroup;
use super::{Effect, Shard};
use crate::types::{Popped, Reply, ShardOp};
use queen_types::{MonoTime, RequestId, TenantId};

impl Shard {
    /// Deletes a group with its cursors and leases. Its parked pops return empty.
    pub(super) fn delete_group(
        &mut self,
        now: MonoTime,
        request_id: RequestId,
        tenant: TenantId,
        queue: &str,
        group: &str,
        effects: &mut Vec<Effect>,
    ) -> Option<Reply> {
        let Some(queue) = self.find_queue(now, tenant, queue, effects) else {
            return Some(Reply::GroupDeleted { deleted: false });
        };
        let shared = Arc::clone(&self.queues[queue].shared);
        let deleted = shared.delete_groups(|known| {
            let matches = &**known.name() == group;
            if matches {
                shared.renew(known.last_use(now));
            }
            matches
        }) > 0;
        self.sync_replaced_groups(now, queue, effects);
        self.scatter(
            request_id,
            &shared,
            &ShardOp::Configure,
            Reply::GroupDeleted { deleted },
            effects,
        )
    }

    /// Returns the queue of a pop, unless the queue or the group has been deleted since.
    pub(super) fn find_group_of(
        &mut self,
        now: MonoTime,
        popped: &Popped,
        effects: &mut Vec<Effect>,
    ) -> Option<QueueId> {
        let queue = self.find_generation(now, &popped.queue_ref(), effects)?;
        let group = &self.queues[queue].groups[popped.group];
        (!group.is_deleted && group.shared.serial() == popped.group_serial).then_some(queue)
    }

    /// Applies group deletions and the reuse of their ids.
    pub(super) fn sync_replaced_groups(
        &mut self,
        now: MonoTime,
        queue: QueueId,
        effects: &mut Vec<Effect>,
    ) {
        let local = &mut self.queues[queue];
        let replacements = local.shared.group_replacements();
        if std::mem::replace(&mut local.group_replacements, replacements) == replacements {
            return;
        }
        let (version, current) = (local.version, local.shared.groups_since(0));
        let waiter_ids = self.waiters_of(queue);
        for (id, shared) in self.queues[queue].groups.ids().zip(current) {
            let (old, new) = (&self.queues[queue].groups[id], QueueGroup::new(shared));
            if Arc::ptr_eq(&old.shared, &new.shared) && old.is_deleted == new.is_deleted {
                continue;
            }
            for &waiter_id in &waiter_ids {
                if self.waiters.get(waiter_id).is_some_and(|waiter| waiter.selector.group == id) {
                    self.reply_empty(now, waiter_id, effects);
                }
            }
            self.queues[queue].replace_group(id, new);
        }
        for ring in self.rings_to_update_now(queue) {
            self.sync_ring(ring);
        }
        for id in self.queues[queue].groups.ids() {
            if self.queues[queue].groups[id].version > version {
                self.prune_ready_list(queue, id);
            }
        }
        self.mark_window_dirty(queue);
        self.refresh_rings(now, queue, effects);
    }
}
