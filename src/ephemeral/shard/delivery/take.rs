//! Takes a batch of messages from one ring (partition), or from the ready rings of a queue.
//!
//! A pop is limited to the response budget before it takes messages. Undoing it afterwards could lose
//! `autoAck` messages, because their space in the queue may have been reused.

use crate::shard::event::Event;
use crate::shard::keys::{QueueId, RingId, RingSelector, WaiterId};
use crate::shard::partition::{ResponseSize, TakeLimits, TakeParams};
use crate::shard::store::Store;
use crate::types::Deliveries;

/// The cost of a ring that has nothing to deliver, in the unit of [`limits::EXPIRE_STEP_MAX`].
const EMPTY_RING_STEPS: usize = 8;

/// Takes up to one batch. A wildcard `waiter` skips rings on which an older pop is parked.
pub(crate) fn take_batch(
    store: &mut Store,
    event: &mut Event<'_>,
    selector: RingSelector,
    take: TakeParams,
    waiter: Option<WaiterId>,
) -> Deliveries {
    let mut delivered = Deliveries::default();
    begin_take(store, event, selector.queue, take, &delivered);
    limit_leases(store, event, selector.queue, take);
    match selector.ring {
        Some(ring) => {
            take_from_ring(store, event, ring, take, &mut delivered);
            if store.settings.shards > 1 {
                // Clear a stale ready bit now, or it would cost a wildcard pop an extra hop.
                store.ready_lists().prune_ready_list(selector.queue, selector.group);
            }
        }
        None => take_round_robin(store, event, selector.queue, take, waiter, &mut delivered),
    }
    store.traffic().count_popped(event.now, selector.queue, &delivered, 0);
    delivered
}

/// Sets [`Event::response_size`] for a pop that already has the messages in `taken`.
pub(crate) fn begin_take(
    store: &Store,
    event: &mut Event<'_>,
    queue: QueueId,
    take: TakeParams,
    taken: &Deliveries,
) {
    let allowed_bytes = store.responses.allowed_bytes(&store.queues[queue], take.peer, taken);
    event.response_size = ResponseSize::new(allowed_bytes);
}

/// Leaves no room in the response if no more messages may be leased. A check on arrival is not
/// enough, because one push can fill the parked pops of thousands of groups.
#[inline]
pub(crate) fn limit_leases(store: &Store, event: &mut Event<'_>, queue: QueueId, take: TakeParams) {
    if !take.auto_ack && store.check_leases(queue).is_err() {
        event.response_size = ResponseSize::new(0);
    }
}

pub(crate) fn take_from_ring(
    store: &mut Store,
    event: &mut Event<'_>,
    ring: RingId,
    take: TakeParams,
    delivered: &mut Deliveries,
) {
    let ring_options = store.ring_options(store.rings[ring].queue);
    let mut left = TakeLimits { steps: event.pop_steps, size: event.response_size };
    loop {
        let outcome = store.with_ring(ring, |ring, changes| {
            ring.touched = event.now;
            ring.take(event.now, ring_options, take, &mut left, delivered, changes)
        });
        let Some(lingering) = outcome.value else {
            break;
        };
        if store.revive(ring, lingering) {
            continue;
        }
        if !delivered.is_empty() {
            // The acks for this batch may make room.
            left.size.is_full = true;
            break;
        }
        store.with_ring(ring, |ring, _| ring.skip_lingering(take.group, lingering));
    }
    if !delivered.is_empty() {
        let ring = &mut store.rings[ring];
        store.queues[ring.queue].groups[take.group]
            .set_has_stored_deliveries(&mut ring.cursors[take.group], true);
    }
    event.pop_steps = left.steps;
    event.response_size = left.size;
    store.report_use(event.now, ring, take.group);
    store.arm_ring(event.now, ring);
}

/// Fills the batch from the ready rings in order. A ring with messages left moves to the back
/// of the list, so that a busy partition cannot starve the others.
pub(crate) fn take_round_robin(
    store: &mut Store,
    event: &mut Event<'_>,
    queue: QueueId,
    take: TakeParams,
    waiter: Option<WaiterId>,
    delivered: &mut Deliveries,
) {
    let group = take.group;
    let visits = store.queues[queue].groups[group].ready.len();
    for _ in 0..visits {
        if take.is_filled_by(delivered.len()) || event.pop_steps == 0 || event.response_size.is_full
        {
            break;
        }
        let state = &mut store.queues[queue].groups[group];
        let entry = state.ready.pop_front().expect("a visit per entry");
        let Some(ring) = store.rings.resolve(entry) else {
            let state = &mut store.queues[queue].groups[group];
            state.stale = state.stale.saturating_sub(1);
            continue;
        };
        if !store.has_older_waiter(ring, take.group, waiter) {
            let before = delivered.len();
            take_from_ring(store, event, ring, take, delivered);
            if delivered.len() == before {
                event.spend_pop_steps(EMPTY_RING_STEPS);
            }
        }
        store.rings[ring].cursors[group].ready = false;
        store.ready_lists().mark_ready(ring, take.group);
    }
    let state = &store.queues[queue].groups[group];
    if state.ready.is_empty() {
        store.ready_lists().clear_ready_bit(queue, take.group);
    }
}

/// Whether a pop that has found nothing may have missed messages, and must continue later. That
/// is so if the event's steps ran out, or a sweep is still adding the pop's group to the rings.
pub(crate) fn is_interrupted(store: &Store, event: &Event<'_>, selector: RingSelector) -> bool {
    event.pop_steps == 0
        || (selector.ring.is_none() && store.queues[selector.queue].is_joining(selector.group))
}
