//! Completes parked pops, when messages arrive or their time is up.
//!
//! New messages go to the oldest eligible waiter, whether it names a partition or not, and only as many
//! waiters are woken as there are messages for. With the `windowBuffer` option a waiter stays parked
//! while its batch fills.

use super::cross_shard::{Requester, reply_or_send_on};
use super::take::{is_interrupted, take_batch};
use crate::shard::event::Event;
use crate::shard::keys::{QueueId, RingId, RingSelector, WaiterId};
use crate::shard::queue::SHORT_READY_LIST;
use crate::shard::store::Store;
use crate::shard::store::deadlines::DeadlineKind;
use crate::shard::store::waiters::Waiter;
use crate::types::{Deliveries, GroupId, Reply};

/// The cost of responding to a waiter, in `Event::pop_steps`.
const RESPONSE_STEPS: usize = 4;
/// This many messages in the response cost one more step.
const DELIVERIES_PER_STEP: usize = 4;

#[derive(Clone, Copy, PartialEq, Eq)]
enum WakeAttempt {
    Unparked,
    StillParked,
}

/// Delivers a ring's available messages to a group's waiters, oldest first.
pub(crate) fn wake_waiters(store: &mut Store, event: &mut Event<'_>, ring: RingId, group: GroupId) {
    let queue = store.rings[ring].queue;
    let has_wildcard = wake_on_ring(store, event, ring, group);
    if has_wildcard && store.queues[queue].has_window() {
        wake_on_all_rings(store, event, queue, group);
    }
}

pub(crate) fn wake_selected(store: &mut Store, event: &mut Event<'_>, selector: RingSelector) {
    match selector.ring {
        Some(ring) => wake_waiters(store, event, ring, selector.group),
        None => wake_on_all_rings(store, event, selector.queue, selector.group),
    }
}

/// Wakes a group's waiters on all ready rings. A wildcard pop with an open window may have
/// blocked younger waiters on any of them.
pub(crate) fn wake_on_all_rings(
    store: &mut Store,
    event: &mut Event<'_>,
    queue: QueueId,
    group: GroupId,
) {
    while store.queues[queue].shared.waiters() > 0 {
        let ready = &store.queues[queue].groups[group].ready;
        let mut has_wildcard = false;
        if ready.len() > store.waiters.len().max(SHORT_READY_LIST) {
            has_wildcard = wake_each_waiter(store, event, queue, group);
        } else {
            let rings = ready.iter().filter_map(|&entry| store.rings.resolve(entry));
            for ring in Vec::from_iter(rings) {
                has_wildcard |= wake_on_ring(store, event, ring, group);
            }
        }
        if !has_wildcard {
            break;
        }
    }
    if store.settings.shards > 1 {
        // Messages on other shards may fill a window even if there are none here.
        while let Some(&first) = store.queues[queue].groups[group].waiters.first()
            && try_wake(store, event, first) == WakeAttempt::Unparked
        {}
    }
}

/// Like calling `wake_on_ring` for every ready ring, but cheaper if there are fewer waiters.
fn wake_each_waiter(
    store: &mut Store,
    event: &mut Event<'_>,
    queue: QueueId,
    group: GroupId,
) -> bool {
    let mut has_wildcard = false;
    for waiter_id in store.waiters.on_queue(queue) {
        let Some(waiter) =
            store.waiters.get(waiter_id).filter(|waiter| waiter.selector.group == group)
        else {
            continue;
        };
        let ring = waiter.selector.ring;
        match ring {
            Some(ring) => has_wildcard |= wake_on_ring(store, event, ring, group),
            None => match try_wake(store, event, waiter_id) {
                WakeAttempt::Unparked => has_wildcard = true,
                // A wildcard pop that stays parked blocks all younger waiters.
                WakeAttempt::StillParked => break,
            },
        }
    }
    has_wildcard
}

/// Wakes waiters from one ring, oldest first. Returns whether a wildcard pop was among them, whose
/// window may have blocked waiters on other rings.
fn wake_on_ring(store: &mut Store, event: &mut Event<'_>, ring: RingId, group: GroupId) -> bool {
    let mut has_wildcard = false;
    store.ring_visits += 1;
    loop {
        let Some(ring) = store.rings.get(ring) else {
            return has_wildcard;
        };
        let on_partition = ring.cursors[group].waiters.first();
        let wildcard = store.queues[ring.queue].groups[group].waiters.first();
        let (oldest, is_wildcard) = match (on_partition, wildcard) {
            (Some(on_partition), Some(wildcard)) => {
                (on_partition.min(wildcard), wildcard < on_partition)
            }
            (Some(on_partition), None) => (on_partition, false),
            (None, Some(wildcard)) => (wildcard, true),
            (None, None) => return has_wildcard,
        };
        if !ring.has_available(group) || try_wake(store, event, *oldest) == WakeAttempt::StillParked
        {
            return has_wildcard;
        }
        has_wildcard |= is_wildcard;
    }
}

/// Completes a parked pop or sends it to other shards, if it has no reason to keep waiting.
fn try_wake(store: &mut Store, event: &mut Event<'_>, waiter_id: WaiterId) -> WakeAttempt {
    let waiter = store.waiters.get(waiter_id).expect("a listed waiter is parked");
    let selector = waiter.selector;
    let take = waiter.take_params();
    if store.window_delays(event.now, waiter_id) {
        return WakeAttempt::StillParked;
    }
    let messages = take_batch(store, event, selector, take, Some(waiter_id));
    let windowed = store.queues[selector.queue].has_window();
    let owners = if windowed { store.ready_lists().ready_remote_shards(selector) } else { 0 };
    if messages.is_empty() && owners == 0 && !event.response_size.is_full {
        retry_if_interrupted(store, event, waiter_id);
        return WakeAttempt::StillParked;
    }
    // One push can fill the batches of thousands of groups. Messages that expire on arrival
    // cannot wait for a later event.
    if store.arriving.is_none() {
        event.spend_pop_steps(RESPONSE_STEPS + messages.len() / DELIVERIES_PER_STEP);
    }
    let waiter = store.unpark(event.now, waiter_id).expect("waiter is parked");
    store.traffic().record_poller(event.now, selector.queue, waiter.request_id, take, true);
    let requester = Requester {
        request_id: waiter.request_id,
        waits: waiter.waits && waiter.deadline > event.now,
        first: None,
    };
    reply_or_send_on(store, event, selector, take, messages, owners, requester);
    WakeAttempt::Unparked
}

/// Schedules another attempt for a parked pop that ran out of steps.
pub(crate) fn retry_if_interrupted(store: &mut Store, event: &mut Event<'_>, waiter_id: WaiterId) {
    if event.pop_steps == 0 {
        let waiter = store.waiters.get_mut(waiter_id).expect("waiter is parked");
        waiter.wake_at = Some(event.now.next_us());
        store.deadlines.insert(event.now.next_us(), DeadlineKind::Wake(waiter_id.serial()));
    }
}

/// Handles [`Waiter::wake_at`]. If the messages are gone, the pop stays parked and its window
/// resets.
pub(crate) fn on_wake_deadline(store: &mut Store, event: &mut Event<'_>, waiter_id: WaiterId) {
    let Some(waiter) = store.waiters.get(waiter_id) else {
        return;
    };
    let selector = waiter.selector;
    if try_wake(store, event, waiter_id) == WakeAttempt::StillParked {
        if event.pop_steps == 0 {
            return;
        }
        store.reset_window(waiter_id);
    }
    wake_selected(store, event, selector);
}

/// Completes a pop at its deadline with the available messages, usually none.
pub(crate) fn time_out(store: &mut Store, event: &mut Event<'_>, waiter_id: WaiterId) {
    let Some(waiter) = store.unpark(event.now, waiter_id) else {
        return;
    };
    let selector = waiter.selector;
    let take = waiter.take_params();
    let messages = take_batch(store, event, selector, take, None);
    let retry = Waiter { waits: false, deadline: event.now.next_us(), wake_at: None, ..waiter };
    if messages.is_empty()
        && is_interrupted(store, event, selector)
        && store.park(event.now, waiter_id, retry).is_ok()
    {
        retry_if_interrupted(store, event, waiter_id);
        return;
    }
    let requester = Requester { request_id: waiter.request_id, waits: false, first: None };
    let owners = store.ready_lists().ready_remote_shards(selector);
    reply_or_send_on(store, event, selector, take, messages, owners, requester);
    wake_after(store, event, &waiter);
}

/// Wakes the waiters that `left` may have blocked with its open window or pending retry, and
/// passes on a gap that it has not reported.
pub(crate) fn wake_after(store: &mut Store, event: &mut Event<'_>, left: &Waiter) {
    if left.gaps && store.has_gap(left.selector) {
        store.wake_for_gap(left.selector);
    }
    match left.wake_at {
        Some(_) => wake_selected(store, event, left.selector),
        None => wake_if_windowed(store, event, left.selector),
    }
}

/// Re-evaluates waiters after one arrives or leaves. Only needed with a window buffer, since
/// otherwise no pop stays parked while messages are available.
pub(crate) fn wake_if_windowed(store: &mut Store, event: &mut Event<'_>, selector: RingSelector) {
    if store.queues[selector.queue].has_window() {
        wake_selected(store, event, selector);
    }
}

/// Restarts the window buffer of every parked pop after that option has changed.
pub(crate) fn reopen_windows(store: &mut Store, event: &mut Event<'_>, queue: QueueId) {
    for waiter_id in store.waiters_of(queue) {
        store.reset_window(waiter_id);
    }
    for ring in store.rings_to_update_now(queue) {
        for group in store.rings[ring].cursors.awake_ids() {
            wake_waiters(store, event, ring, group);
        }
    }
    // Messages on other shards may satisfy the new window.
    for group in store.queues[queue].wildcard_groups.clone() {
        wake_on_all_rings(store, event, queue, group);
    }
}

pub(crate) fn reply_empty(store: &mut Store, event: &mut Event<'_>, waiter_id: WaiterId) {
    let waiter = store.unpark(event.now, waiter_id).expect("waiter is parked");
    let reply =
        Reply::Popped(store.popped(waiter.selector, waiter.take_params(), Deliveries::default()));
    event.reply(waiter.request_id, reply);
}
