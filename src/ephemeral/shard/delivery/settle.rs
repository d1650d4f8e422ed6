//! Ends leases, by an ack or by their expiry, and offers the redeliveries to parked pops.

use super::wake::wake_waiters;
use crate::shard::event::Event;
use crate::shard::keys::RingId;
use crate::shard::partition::{Progress, Settlement};
use crate::shard::store::Store;
use crate::shard::store::rings::RingOutcome;
use crate::types::{AckOutcome, GroupId};
use queen_types::limits;

/// Settles leases of one ring, and passes each outcome and its number of acks to `on_outcomes`.
/// They share one update of the counters that all cores write, which frees their room.
/// Stops after a redelivery, so that a waiter gets that before the next lease is settled.
pub(crate) fn settle(
    store: &mut Store,
    event: &mut Event<'_>,
    ring: RingId,
    group: GroupId,
    acks: impl IntoIterator<Item = Settlement>,
    mut on_outcomes: impl FnMut(AckOutcome, usize),
) {
    let (now, options) = (event.now, store.ring_options(store.rings[ring].queue));
    let RingOutcome { redelivered, .. } = store.with_ring(ring, |ring, changes| {
        ring.touched = now;
        let mut acks = acks.into_iter().peekable();
        while changes.redelivered.is_empty()
            && let Some((outcome, count)) =
                ring.settle_next(now, options, group, &mut acks, changes)
        {
            on_outcomes(outcome, count);
        }
    });
    store.report_use(now, ring, group);
    for group in redelivered {
        wake_waiters(store, event, ring, group);
    }
    store.arm_shrinking(now, ring);
}

/// Expires a ring's overdue leases and messages, then offers the redeliveries to waiters.
pub(crate) fn refresh_ring(store: &mut Store, event: &mut Event<'_>, ring: RingId) {
    let mut steps = limits::EXPIRE_STEP_MAX;
    refresh_ring_within(store, event, ring, &mut steps);
}

/// Like `refresh_ring`, with the caller's `steps`.
pub(crate) fn refresh_ring_within(
    store: &mut Store,
    event: &mut Event<'_>,
    ring: RingId,
    steps: &mut usize,
) -> Progress {
    let ring_options = store.ring_options(store.rings[ring].queue);
    let outcome = store
        .with_ring(ring, |ring, changes| ring.refresh(event.now, ring_options, steps, changes));
    for group in outcome.redelivered {
        wake_waiters(store, event, ring, group);
    }
    outcome.value
}
