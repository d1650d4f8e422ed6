//! Wildcard pops (those that name no partition) on queues whose partitions span several shards.
//! `pop` and `long_poll` start them, and `Shard::on_message` continues them on the next shard.
//!
//! Each shard publishes a *ready bit* per consumer group in `SharedGroup`, set while it may have
//! messages for the group. A wildcard pop starts on the queue's home shard (see `routing`) and is
//! passed from one ready shard to the next until its batch is full. The last shard replies. The
//! first shard rotates between pops, so that none is starved.
//!
//! If no shard is ready, a long poll parks on the home shard until a local push or a `Ready`
//! message wakes it. Ready bits are hints: a long poll that finds nothing elsewhere returns
//! `Reply::Missed` to the client's core, which resubmits it with its original arrival time. A pop
//! is thus either parked or in transit, never both, and cannot be completed twice.

use crate::shard::Shard;
use crate::shard::event::{Effect, Event};
use crate::shard::keys::{QueueId, RingSelector, WaiterId};
use crate::shard::partition::TakeParams;
use crate::types::{CrossShardPop, Delivered, GroupId, Popped, QueueRef, Reply, ShardMessage};
use queen_types::{RequestId, cores_of};

/// Returns the first shard in the bitmask at or after `from`, wrapping around.
fn next_shard_in(shards: u64, from: u16) -> Option<u16> {
    let later = shards & (u64::MAX << from);
    let candidates = if later != 0 { later } else { shards };
    (candidates != 0).then(|| candidates.trailing_zeros() as u16)
}

impl Shard {
    /// Starts a pop at the next ready shard in round-robin order. `ready_mask` must contain another
    /// shard. Returns the reply if local messages filled the batch, or `None` if the pop was
    /// sent on.
    pub(super) fn start_cross_shard_pop(
        &mut self,
        event: &mut Event<'_>,
        selector: RingSelector,
        take: TakeParams,
        ready_mask: u64,
        requester: Requester,
    ) -> Option<Reply> {
        // This shard does not learn the result, but a ready shard almost always has messages.
        self.store.record_poller(event.now, selector.queue, requester.request_id, take, true);
        let this_shard = self.store.settings.shard;
        let mut shards = ready_mask;
        let group = &mut self.store.queues[selector.queue].groups[selector.group];
        if !group.ready.is_empty() {
            shards |= 1 << this_shard;
        }
        let first = next_shard_in(shards, requester.first.unwrap_or(group.next_shard));
        let first = first.expect("a shard is ready");
        group.next_shard = (first + 1) % self.store.settings.shards;
        let mut messages = Vec::new();
        if first == this_shard {
            messages = self.take(event, selector, take, None);
            shards &= !(1 << this_shard);
            if take.is_filled_by(messages.len()) {
                return Some(Reply::Popped(self.store.popped(selector, take, messages)));
            }
        }
        let next = next_shard_in(shards, first).expect("another shard is ready");
        if self.is_interrupted(event, selector) {
            shards |= 1 << this_shard;
        }
        let popped = self.store.popped(selector, take, messages);
        self.send_pop(event, next, shards, popped, take, requester);
        None
    }

    fn send_pop(
        &self,
        event: &mut Event<'_>,
        next: u16,
        owners: u64,
        popped: Popped,
        take: TakeParams,
        requester: Requester,
    ) {
        let message = ShardMessage::Pop(CrossShardPop {
            request_id: requester.request_id,
            popped,
            batch: take.batch as u32,
            gaps: take.gaps,
            owners,
            waits: requester.waits,
        });
        event.send(next, message);
    }

    /// Unparks a waiter and starts a cross-shard pop for it.
    pub(crate) fn resume_across_shards(
        &mut self,
        event: &mut Event<'_>,
        waiter_id: WaiterId,
        ready_mask: u64,
        first: Option<u16>,
    ) {
        let waiter = self.store.unpark(event.now, waiter_id).expect("waiter is parked");
        let selector = waiter.selector;
        let take = waiter.take_params();
        let requester = Requester { request_id: waiter.request_id, waits: waiter.waits, first };
        if let Some(reply) =
            self.start_cross_shard_pop(event, selector, take, ready_mask, requester)
        {
            event.reply(waiter.request_id, reply);
        }
    }

    /// Replies with `messages`, or sends the pop to the shards in `owners` if the batch is not full.
    pub(crate) fn reply_or_send_on(
        &mut self,
        event: &mut Event<'_>,
        selector: RingSelector,
        take: TakeParams,
        messages: Vec<Delivered>,
        owners: u64,
        requester: Requester,
    ) {
        if messages.is_empty() && event.response_size.is_full {
            let err = self.store.no_room_error(selector.queue, take.auto_ack);
            event.reply(requester.request_id, Reply::Rejected(err));
            return;
        }
        if messages.len() < take.batch
            && let Some(next) = next_shard_in(owners, self.store.settings.shard)
        {
            let group = &self.store.queues[selector.queue].groups[selector.group];
            group.shared.clear_available(owners);
            let popped = self.store.popped(selector, take, messages);
            self.send_pop(event, next, owners, popped, take, requester);
            return;
        }
        event.reply(
            requester.request_id,
            Reply::Popped(self.store.popped(selector, take, messages)),
        );
    }

    /// Adds local messages to another shard's pop, then sends it on or replies.
    pub(crate) fn on_cross_shard_pop(&mut self, event: &mut Event<'_>, mut pop: CrossShardPop) {
        pop.owners &= !(1 << self.store.settings.shard);
        let queue_ref = pop.popped.queue_ref();
        let mut windowed = false;
        // The queue, if it had messages for which the pop had no room.
        let mut without_room = None;
        if let Some(queue) = self.find_group_of(event, &pop.popped) {
            self.store.queues[queue].shared.touch(event.now);
            self.store.mark_window_dirty(queue);
            self.take_local(event, queue, &mut pop);
            without_room = event.response_size.is_full.then_some(queue);
            pop.popped.charge =
                self.store.charge_response(queue, pop.request_id.peer(), &pop.popped.messages);
            windowed = self.store.queues[queue].has_window();
            let selector = RingSelector { queue, ring: None, group: pop.popped.group };
            pop.popped.gap |= pop.gaps && self.store.take_gap(selector);
            if self.is_interrupted(event, selector)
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
            // `reply_or_send_on` zeroed the counts of the unvisited shards; have them republish.
            self.send_refresh(event, &queue_ref, pop.owners);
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
        self.begin_take(event, queue, take, messages);
        self.limit_leases(event, queue, take);
        let before = messages.len();
        let youngest = Some(WaiterId::YOUNGEST);
        self.take_round_robin(event, queue, take, youngest, messages);
        self.store.count_popped(event.now, queue, &messages[before..]);
        let local = &self.store.queues[queue];
        let more = !local.groups[*group].ready.is_empty();
        if more && !local.has_window() {
            self.store.schedule_ready_notification(queue, *group);
        }
    }

    /// Sends [`ShardMessage::Refresh`] to every other shard in the bitmask.
    pub(crate) fn send_refresh(&self, event: &mut Event<'_>, queue: &QueueRef, shards: u64) {
        for shard in cores_of(shards & !(1 << self.store.settings.shard)) {
            let message = ShardMessage::Refresh(queue.clone());
            event.send(shard, message);
        }
    }

    /// Sends the scheduled `Ready` notifications for groups that still have messages or a gap.
    pub(crate) fn send_ready_notifications(&mut self, event: &mut Event<'_>) {
        for (queue, generation, group) in std::mem::take(&mut self.store.ready_notifications) {
            let Some(local) = self.store.queues.get(queue) else {
                continue;
            };
            if local.shared.generation() == generation
                && (self.store.prune_ready_list(queue, group)
                    || self.store.queues[queue].groups[group].shared.losses.has_new_gap())
            {
                self.notify_home(queue, group, event.effects);
            }
        }
    }

    /// Sends `Ready` if the group has waiters and no earlier notification is in flight.
    pub(crate) fn notify_home(&self, queue: QueueId, group: GroupId, effects: &mut Vec<Effect>) {
        let local = &self.store.queues[queue];
        let shared = &local.groups[group].shared;
        if shared.has_waiters() && shared.begin_notification(self.store.settings.shard) {
            let message = ShardMessage::Ready { queue: local.queue_ref(), group };
            effects.push(Effect::Send { shard: local.home, message });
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
        let Some(queue) = self.find_generation(event, &queue) else {
            return;
        };
        // Re-enable notifications before reading the ready bits, so that none is missed.
        let shared = &self.store.queues[queue].groups[group].shared;
        shared.end_notification(from);
        if shared.losses.has_new_gap() {
            self.store.wake_for_gap(RingSelector { queue, ring: None, group });
        }
        if self.store.queues[queue].has_window() {
            self.wake_on_all_rings(event, queue, group);
            return;
        }
        let state = &self.store.queues[queue].groups[group];
        let ready_mask = state.shared.ready() & !(1 << self.store.settings.shard);
        if let Some(&oldest) = state.waiters.first()
            && ready_mask & (1 << from) != 0
        {
            self.resume_across_shards(event, oldest, ready_mask, Some(from));
        }
    }
}

/// The request details needed to send a pop to other shards.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Requester {
    pub(crate) request_id: RequestId,
    /// Whether the pop resumes long polling if it finds nothing.
    pub(crate) waits: bool,
    /// The shard to visit first; `None` uses round-robin order.
    pub(crate) first: Option<u16>,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn next_shard_wraps_around() {
        assert_eq!(next_shard_in(0b1010, 0), Some(1));
        assert_eq!(next_shard_in(0b1010, 2), Some(3));
        assert_eq!(next_shard_in(0b0010, 3), Some(1));
        assert_eq!(next_shard_in(1 << 63, 63), Some(63));
        assert_eq!(next_shard_in(0, 5), None);
    }
}
