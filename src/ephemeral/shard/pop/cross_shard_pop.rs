//! Continues a wildcard pop that another shard has started; see `delivery::cross_shard`.
//!
//! `Shard::on_message` passes these pops here, and the `Ready` messages that wake a parked one.

use crate::shard::delivery::cross_shard::next_shard_in;
use crate::shard::event::Event;
use crate::shard::keys::{QueueId, RingSelector, WaiterId};
use crate::shard::partition::TakeParams;
use crate::shard::{Shard, delivery, lookup};
use crate::types::{CrossShardPop, GroupId, Popped, QueueRef, Reply, ShardMessage};

impl Shard {
    /// Adds local messages to another shard's pop, then sends it on or replies.
    pub(crate) fn on_cross_shard_pop(&mut self, event: &mut Event<'_>, mut pop: CrossShardPop) {
        pop.owners &= !(1 << self.store.settings.shard);
        let queue_ref = pop.popped.queue_ref();
        let mut windowed = false;
        // The queue, if it had messages for which the pop had no room.
        let mut without_room = None;
        if let Some(queue) = lookup::find_group_of(&mut self.store, event, &pop.popped) {
            self.store.queues[queue].shared.touch(event.now);
            self.store.ready_lists().mark_window_dirty(queue);
            self.take_local(event, queue, &mut pop);
            without_room = event.response_size.is_full.then_some(queue);
            pop.popped.charge = self.store.responses.charge_pop(
                &self.store.queues[queue],
                pop.request_id.peer(),
                &pop.popped.messages,
            );
            windowed = self.store.queues[queue].has_window();
            let selector = RingSelector { queue, ring: None, group: pop.popped.group };
            pop.popped.gap |= pop.gaps && self.store.take_gap(selector);
            if delivery::is_interrupted(&self.store, event, selector)
                && pop.popped.messages.is_empty()
                && pop.batch > 0
            {
                // The pop ran out of steps. Sending it back here through another shard lets this
                // one handle other events first.
                pop.owners |= 1 << self.store.settings.shard;
                let shard = (self.store.settings.shard + 1) % self.store.settings.shards;
                event.send(shard, ShardMessage::Pop(pop));
                return;
            }
        } else {
            // The queue or group was removed, so the remaining ready bits are obsolete.
            pop.owners = 0;
            pop.popped.gap |= pop.gaps;
        }
        let full = without_room.is_some() || pop.popped.messages.len() >= pop.batch.max(1) as usize;
        if !full && let Some(shard) = next_shard_in(pop.owners, self.store.settings.shard) {
            let message = ShardMessage::Pop(pop);
            event.send(shard, message);
            return;
        }
        if windowed {
            // `reply_or_send_on` zeroed the counts of the unvisited shards; have them report again.
            delivery::send_refresh(&self.store, event, &queue_ref, pop.owners);
        }
        let is_empty = pop.popped.is_empty();
        let reply = if is_empty && let Some(queue) = without_room {
            Reply::Rejected(self.store.no_room_error(queue, pop.popped.auto_ack))
        } else if is_empty && pop.waits {
            Reply::Missed
        } else {
            Reply::Popped(pop.popped)
        };
        event.reply(pop.request_id, reply);
    }

    fn take_local(&mut self, event: &mut Event<'_>, queue: QueueId, pop: &mut CrossShardPop) {
        let Popped { group, auto_ack, messages, .. } = &mut pop.popped;
        let take = TakeParams {
            group: *group,
            auto_ack: *auto_ack,
            gaps: pop.gaps,
            batch: pop.batch as usize,
            peer: pop.request_id.peer(),
        };
        delivery::begin_take(&self.store, event, queue, take, messages);
        delivery::limit_leases(&self.store, event, queue, take);
        let before = messages.len();
        let youngest = Some(WaiterId::YOUNGEST);
        delivery::take_round_robin(&mut self.store, event, queue, take, youngest, messages);
        self.store.traffic().count_popped(event.now, queue, messages, before);
        let local = &self.store.queues[queue];
        let more = !local.groups[*group].ready.is_empty();
        if more && !local.has_window() {
            self.store.ready_lists().schedule_ready_notification(queue, *group);
        }
    }

    /// Handles `Ready` on the home shard by sending the oldest waiter to shard `from`.
    pub(crate) fn on_ready(
        &mut self,
        event: &mut Event<'_>,
        from: u16,
        queue: QueueRef,
        group: GroupId,
    ) {
        let Some(queue) = lookup::find_generation(&mut self.store, event, &queue) else {
            return;
        };
        // Re-enable notifications before reading the ready bits, so that none is missed.
        let shared = &self.store.queues[queue].groups[group].shared;
        shared.end_notification(from);
        if shared.losses.has_new_gap() {
            self.store.wake_for_gap(RingSelector { queue, ring: None, group });
        }
        if self.store.queues[queue].has_window() {
            delivery::wake_on_all_rings(&mut self.store, event, queue, group);
            return;
        }
        let state = &self.store.queues[queue].groups[group];
        let ready_mask = state.shared.ready() & !(1 << self.store.settings.shard);
        if let Some(&oldest) = state.waiters.first()
            && ready_mask & (1 << from) != 0
        {
            delivery::resume_across_shards(&mut self.store, event, oldest, ready_mask, Some(from));
        }
    }
}
