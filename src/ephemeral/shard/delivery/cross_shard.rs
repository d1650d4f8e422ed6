//! Starts wildcard pops (those that name no partition) on queues whose partitions span several shards.
//!
//! Each shard reports a *ready bit* per consumer group in `SharedGroup`, set while it may have
//! messages for the group. A wildcard pop starts on the queue's home shard (see `routing`) and is
//! passed from one ready shard to the next until its batch is full. The last shard replies. The
//! first shard rotates between pops, so that none is starved.
//!
//! If no shard is ready, a long poll parks on the home shard until a local push or a `Ready`
//! message wakes it. Ready bits are hints: a long poll that finds nothing elsewhere returns
//! `Reply::Missed` to the client's core, which resubmits it with its original arrival time. A pop
//! is thus either parked or in transit, never both, and cannot be completed twice.

use super::take::{is_interrupted, take_batch};
use crate::shard::event::Event;
use crate::shard::keys::{RingSelector, WaiterId};
use crate::shard::partition::TakeParams;
use crate::shard::store::Store;
use crate::types::{CrossShardPop, Deliveries, Popped, Reply, ShardMessage};
use queen_types::RequestId;

/// The request details needed to send a pop to other shards.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Requester {
    pub(crate) request_id: RequestId,
    /// Whether the pop resumes long polling if it finds nothing.
    pub(crate) waits: bool,
    /// The shard to visit first; `None` uses round-robin order.
    pub(crate) first: Option<u16>,
}

/// Returns the first shard in the bitmask at or after `from`, wrapping around.
pub(crate) fn next_shard_in(shards: u64, from: u16) -> Option<u16> {
    let later = shards & (u64::MAX << from);
    let candidates = if later != 0 { later } else { shards };
    (candidates != 0).then(|| candidates.trailing_zeros() as u16)
}

/// Starts a pop at the next ready shard in round-robin order. `ready_mask` must contain another
/// shard. Returns the reply if local messages filled the batch, or `None` if the pop was
/// sent on.
pub(crate) fn start_cross_shard_pop(
    store: &mut Store,
    event: &mut Event<'_>,
    selector: RingSelector,
    take: TakeParams,
    ready_mask: u64,
    requester: Requester,
) -> Option<Reply> {
    // This shard does not learn the result, but a ready shard almost always has messages.
    store.traffic().record_poller(event.now, selector.queue, requester.request_id, take, true);
    let this_shard = store.settings.shard;
    let mut shards = ready_mask;
    let group = &mut store.queues[selector.queue].groups[selector.group];
    if !group.ready.is_empty() {
        shards |= 1 << this_shard;
    }
    let first = next_shard_in(shards, requester.first.unwrap_or(group.next_shard));
    let first = first.expect("a shard is ready");
    group.next_shard = (first + 1) % store.settings.shards;
    let mut messages = Deliveries::default();
    if first == this_shard {
        messages = take_batch(store, event, selector, take, None);
        shards &= !(1 << this_shard);
        if take.is_filled_by(messages.len()) {
            return Some(Reply::Popped(store.popped(selector, take, messages)));
        }
    }
    let next = next_shard_in(shards, first).expect("another shard is ready");
    if is_interrupted(store, event, selector) {
        shards |= 1 << this_shard;
    }
    let popped = store.popped(selector, take, messages);
    send_pop(event, next, shards, popped, take, requester);
    None
}

fn send_pop(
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
    store: &mut Store,
    event: &mut Event<'_>,
    waiter_id: WaiterId,
    ready_mask: u64,
    first: Option<u16>,
) {
    let waiter = store.unpark(event.now, waiter_id).expect("waiter is parked");
    let selector = waiter.selector;
    let take = waiter.take_params();
    let requester = Requester { request_id: waiter.request_id, waits: waiter.waits, first };
    if let Some(reply) = start_cross_shard_pop(store, event, selector, take, ready_mask, requester)
    {
        event.reply(waiter.request_id, reply);
    }
}

/// Replies with `messages`, or sends the pop to the shards in `owners` if the batch is not full.
pub(super) fn reply_or_send_on(
    store: &mut Store,
    event: &mut Event<'_>,
    selector: RingSelector,
    take: TakeParams,
    messages: Deliveries,
    owners: u64,
    requester: Requester,
) {
    if messages.is_empty() && event.response_size.is_full {
        let err = store.no_room_error(selector.queue, take.auto_ack);
        event.reply(requester.request_id, Reply::Rejected(err));
        return;
    }
    if messages.len() < take.batch
        && let Some(next) = next_shard_in(owners, store.settings.shard)
    {
        let group = &store.queues[selector.queue].groups[selector.group];
        group.shared.clear_available(owners);
        let popped = store.popped(selector, take, messages);
        send_pop(event, next, owners, popped, take, requester);
        return;
    }
    event.reply(requester.request_id, Reply::Popped(store.popped(selector, take, messages)));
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
