//! The consumer groups of a topic's HTTP subscribers: who may use one, and when it is removed.
//!
//! A subscriber's pops name no partition, so they all start on the queue's home shard. Each carries
//! the [`Position`] of the previous reply, which reveals losses outside the
//! rings. Those inside are found by `partition::ring::gaps`.
//!
//! A group expires once it has been unused for the length of a lease (see `unused`).

use std::sync::Arc;

use super::Shard;
use super::event::Event;
use super::keys::QueueId;
use super::waiters::RingSelector;
use crate::registry::SharedGroup;
use crate::types::{Delivered, GroupId, Position, QueueRef, Subscriber};
use queen_types::RequestError;

const IS_ORDINARY: RequestError = RequestError::GroupConflict {
    text: "the queue has an ordinary consumer group of this name; choose another name for the \
           subscriber",
};
const IS_SUBSCRIBER: RequestError = RequestError::GroupConflict {
    text: "this consumer group belongs to a subscriber; choose another group",
};
const REPLACED: RequestError = RequestError::GroupConflict {
    text: "a newer subscriber has taken this name; give each subscriber a name of its own",
};

/// Checks that a pop may use an existing group.
#[inline]
pub(super) fn check_holder(
    group: &SharedGroup,
    subscriber: Option<Subscriber>,
) -> Result<(), RequestError> {
    match (group.subscriber(), subscriber) {
        (None, None) => Ok(()),
        (None, Some(_)) => Err(IS_ORDINARY),
        (Some(_), None) => Err(IS_SUBSCRIBER),
        (Some(own), Some(other)) if own.position.holder == other.position.holder => Ok(()),
        (Some(_), Some(_)) => Err(REPLACED),
    }
}

impl Shard {
    /// Deletes a group if a new subscriber has come to replace its holder.
    #[inline(never)]
    pub(super) fn replace_subscriber(
        &mut self,
        event: &mut Event<'_>,
        queue: QueueId,
        name: &str,
        subscriber: Subscriber,
    ) {
        let local = &self.queues[queue];
        if subscriber.position.is_opening()
            && let Some(group) = local.group(name).map(|id| &local.groups[id].shared)
            && group.is_subscriber()
            && check_holder(group, Some(subscriber)).is_err()
        {
            self.delete_subscriber_group(event, queue, &Arc::clone(group));
        }
    }

    /// Deletes the group of an HTTP subscriber that has read from another owner of the queue since
    /// its last pop here, and returns whether it did. The group's messages may be older than those.
    #[inline(never)]
    pub(super) fn delete_overtaken_group(
        &mut self,
        event: &mut Event<'_>,
        selector: RingSelector,
        Subscriber { position, .. }: Subscriber,
    ) -> bool {
        let group = &self.queues[selector.queue].groups[selector.group].shared;
        if position.is_opening() || group.knows(position) {
            return false;
        }
        self.delete_subscriber_group(event, selector.queue, &Arc::clone(group));
        true
    }

    fn delete_subscriber_group(
        &mut self,
        event: &mut Event<'_>,
        queue: QueueId,
        group: &SharedGroup,
    ) {
        let shared = &self.queues[queue].shared;
        shared.delete_group(group);
        let generation = shared.generation();
        self.check_unused_by(event.now, generation);
        self.sync_replaced_groups(event, queue);
    }

    /// Starts the pop of a subscriber. Returns what it must reply at once, if anything.
    #[inline(never)]
    pub(super) fn check_position(
        &mut self,
        event: &mut Event<'_>,
        selector: RingSelector,
        subscriber: Subscriber,
    ) -> Option<Vec<Delivered>> {
        // The client has given up an earlier pop, which must not take messages beside this one.
        self.end_waiters_of_group(event, selector.queue, selector.group);
        let group = &self.queues[selector.queue].groups[selector.group].shared;
        let is_continuous = group.begin_pop() == Some(subscriber.position);
        if subscriber.position.is_opening() {
            return Some(Vec::new());
        }
        let has_gap = group.take_gap() || !is_continuous;
        has_gap.then(|| vec![Delivered::gap(Arc::clone(&self.default_partition))])
    }

    /// Counts the `added` last entries of a subscriber's reply in its position.
    ///
    /// A pop that the client has given up may still take messages on another shard. If it has done so,
    /// this reply gets a gap. If it does so later, the next pop finds that the positions differ.
    #[inline(never)]
    pub(super) fn advance_position(
        &self,
        group: &SharedGroup,
        position: &mut Position,
        entries: &mut Vec<Delivered>,
        added: usize,
    ) {
        let has_gap = Delivered::without_gap(entries).len() < entries.len();
        if !group.advance(position, added) && !has_gap {
            entries.insert(0, Delivered::gap(Arc::clone(&self.default_partition)));
        }
    }

    /// Handles [`ShardMessage::Gap`](crate::types::ShardMessage::Gap).
    pub(super) fn on_gap(&mut self, event: &mut Event<'_>, queue: &QueueRef, group: GroupId) {
        // The id may belong to a new group by now.
        if let Some(queue) = self.find_generation(event, queue)
            && self.queues[queue].groups[group].shared.is_subscriber()
        {
            self.end_waiters_of_group(event, queue, group);
        }
    }

    /// Completes the parked wildcard pops of a group with empty replies.
    pub(super) fn end_waiters_of_group(
        &mut self,
        event: &mut Event<'_>,
        queue: QueueId,
        group: GroupId,
    ) {
        while let Some(&waiter_id) = self.queues[queue].groups[group].waiters.first() {
            self.reply_empty(event, waiter_id);
        }
    }
}
