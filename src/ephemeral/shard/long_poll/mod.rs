//! Long polling: parking, waking, timing out and cancelling pops.
//!
//! `pop` parks a waiter. Pushes and redeliveries call [`Shard::wake_waiters`], `expiry` handles the
//! timeout, and the event loop cancels it if the client leaves.
//!
//! A pop that finds no messages is *parked* as a *waiter*. A pop for one partition parks on that
//! partition's ring; a wildcard pop, which names none, parks on the queue's home shard (see
//! `routing`). New messages go to the oldest eligible waiter of either kind, and only as many
//! waiters are woken as there are messages for. With the `windowBuffer` option a waiter stays
//! parked while its batch fills; see `window`.

mod window;

use crate::shard::Shard;
use crate::shard::event::{Effect, Event};
use crate::shard::keys::{QueueId, RingId, RingSelector, WaiterId};
use crate::shard::pop::cross_shard_pop::Requester;
use crate::shard::queue::SHORT_READY_LIST;
use crate::shard::store::deadlines::DeadlineKind;
use crate::shard::store::waiters::Waiter;
use crate::types::{GroupId, Reply};
use queen_types::{MonoTime, RequestError, RequestId};

/// The cost of responding to a waiter, in `Event::pop_steps`.
const RESPONSE_STEPS: usize = 4;
/// This many messages in the response cost one more step.
const DELIVERIES_PER_STEP: usize = 4;

#[derive(Clone, Copy, PartialEq, Eq)]
enum WakeAttempt {
    Unparked,
    StillParked,
}

impl Shard {
    /// Delivers a ring's available messages to a group's waiters, oldest first.
    pub(crate) fn wake_waiters(&mut self, event: &mut Event<'_>, ring: RingId, group: GroupId) {
        let queue = self.store.rings[ring].queue;
        let has_wildcard = self.wake_on_ring(event, ring, group);
        if has_wildcard && self.store.queues[queue].has_window() {
            self.wake_on_all_rings(event, queue, group);
        }
    }

    pub(crate) fn wake_selected(&mut self, event: &mut Event<'_>, selector: RingSelector) {
        match selector.ring {
            Some(ring) => self.wake_waiters(event, ring, selector.group),
            None => self.wake_on_all_rings(event, selector.queue, selector.group),
        }
    }

    /// Wakes a group's waiters on all ready rings. A wildcard pop with an open window may have
    /// blocked younger waiters on any of them.
    pub(crate) fn wake_on_all_rings(
        &mut self,
        event: &mut Event<'_>,
        queue: QueueId,
        group: GroupId,
    ) {
        while self.store.queues[queue].shared.waiters() > 0 {
            let ready = &self.store.queues[queue].groups[group].ready;
            let mut has_wildcard = false;
            if ready.len() > self.store.waiters.len().max(SHORT_READY_LIST) {
                has_wildcard = self.wake_each_waiter(event, queue, group);
            } else {
                let rings = ready.iter().filter_map(|&entry| self.store.resolve_ring(entry));
                for ring in Vec::from_iter(rings) {
                    has_wildcard |= self.wake_on_ring(event, ring, group);
                }
            }
            if !has_wildcard {
                break;
            }
        }
        if self.store.settings.shards > 1 {
            // Messages on other shards may fill a window even if there are none here.
            while let Some(&first) = self.store.queues[queue].groups[group].waiters.first()
                && self.try_wake(event, first) == WakeAttempt::Unparked
            {}
        }
    }

    /// Like calling `wake_on_ring` for every ready ring, but cheaper if there are fewer waiters.
    fn wake_each_waiter(&mut self, event: &mut Event<'_>, queue: QueueId, group: GroupId) -> bool {
        let mut has_wildcard = false;
        for waiter_id in self.store.waiters.on_queue(queue) {
            let Some(waiter) =
                self.store.waiters.get(waiter_id).filter(|waiter| waiter.selector.group == group)
            else {
                continue;
            };
            let ring = waiter.selector.ring;
            match ring {
                Some(ring) => has_wildcard |= self.wake_on_ring(event, ring, group),
                None => match self.try_wake(event, waiter_id) {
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
    fn wake_on_ring(&mut self, event: &mut Event<'_>, ring: RingId, group: GroupId) -> bool {
        let mut has_wildcard = false;
        self.store.ring_visits += 1;
        loop {
            let Some(ring) = self.store.rings.get(ring) else {
                return has_wildcard;
            };
            let on_partition = ring.cursors[group].waiters.first();
            let wildcard = self.store.queues[ring.queue].groups[group].waiters.first();
            let (oldest, is_wildcard) = match (on_partition, wildcard) {
                (Some(on_partition), Some(wildcard)) => {
                    (on_partition.min(wildcard), wildcard < on_partition)
                }
                (Some(on_partition), None) => (on_partition, false),
                (None, Some(wildcard)) => (wildcard, true),
                (None, None) => return has_wildcard,
            };
            if !ring.has_available(group)
                || self.try_wake(event, *oldest) == WakeAttempt::StillParked
            {
                return has_wildcard;
            }
            has_wildcard |= is_wildcard;
        }
    }

    /// Completes a parked pop or sends it to other shards, if it has no reason to keep waiting.
    fn try_wake(&mut self, event: &mut Event<'_>, waiter_id: WaiterId) -> WakeAttempt {
        let waiter = self.store.waiters.get(waiter_id).expect("a listed waiter is parked");
        let selector = waiter.selector;
        let take = waiter.take_params();
        if self.store.window_delays(event.now, waiter_id) {
            return WakeAttempt::StillParked;
        }
        let messages = self.take(event, selector, take, Some(waiter_id));
        let windowed = self.store.queues[selector.queue].has_window();
        let owners = if windowed { self.store.ready_remote_shards(selector) } else { 0 };
        if messages.is_empty() && owners == 0 && !event.response_size.is_full {
            self.retry_if_interrupted(event, waiter_id);
            return WakeAttempt::StillParked;
        }
        // One push can fill the batches of thousands of groups. Messages that expire on arrival
        // cannot wait for a later event.
        if self.store.arriving.is_none() {
            event.spend_pop_steps(RESPONSE_STEPS + messages.len() / DELIVERIES_PER_STEP);
        }
        let waiter = self.store.unpark(event.now, waiter_id).expect("waiter is parked");
        self.store.record_poller(event.now, selector.queue, waiter.request_id, take, true);
        let requester = Requester {
            request_id: waiter.request_id,
            waits: waiter.waits && waiter.deadline > event.now,
            first: None,
        };
        self.reply_or_send_on(event, selector, take, messages, owners, requester);
        WakeAttempt::Unparked
    }

    /// Schedules another attempt for a parked pop that ran out of steps.
    pub(crate) fn retry_if_interrupted(&mut self, event: &mut Event<'_>, waiter_id: WaiterId) {
        if event.pop_steps == 0 {
            let waiter = self.store.waiters.get_mut(waiter_id).expect("waiter is parked");
            waiter.wake_at = Some(event.now.next_us());
            self.store
                .deadlines
                .insert(event.now.next_us(), DeadlineKind::Wake(waiter_id.serial()));
        }
    }

    /// Handles [`Waiter::wake_at`]. If the messages are gone, the pop stays parked and its window
    /// resets.
    pub(crate) fn on_wake_deadline(&mut self, event: &mut Event<'_>, waiter_id: WaiterId) {
        let Some(waiter) = self.store.waiters.get(waiter_id) else {
            return;
        };
        let selector = waiter.selector;
        if self.try_wake(event, waiter_id) == WakeAttempt::StillParked {
            if event.pop_steps == 0 {
                return;
            }
            self.store.reset_window(waiter_id);
        }
        self.wake_selected(event, selector);
    }

    /// Completes a pop at its deadline with the available messages, usually none.
    pub(crate) fn time_out(&mut self, event: &mut Event<'_>, waiter_id: WaiterId) {
        let Some(waiter) = self.store.unpark(event.now, waiter_id) else {
            return;
        };
        let selector = waiter.selector;
        let take = waiter.take_params();
        let messages = self.take(event, selector, take, None);
        let retry = Waiter { waits: false, deadline: event.now.next_us(), wake_at: None, ..waiter };
        if messages.is_empty()
            && self.is_interrupted(event, selector)
            && self.store.park(event.now, waiter_id, retry).is_ok()
        {
            self.retry_if_interrupted(event, waiter_id);
            return;
        }
        let requester = Requester { request_id: waiter.request_id, waits: false, first: None };
        let owners = self.store.ready_remote_shards(selector);
        self.reply_or_send_on(event, selector, take, messages, owners, requester);
        self.wake_after(event, &waiter);
    }

    /// Wakes the waiters that `left` may have blocked with its open window or pending retry, and
    /// passes on a gap that it has not reported.
    fn wake_after(&mut self, event: &mut Event<'_>, left: &Waiter) {
        if left.gaps && self.store.has_gap(left.selector) {
            self.store.wake_for_gap(left.selector);
        }
        match left.wake_at {
            Some(_) => self.wake_selected(event, left.selector),
            None => self.wake_if_windowed(event, left.selector),
        }
    }

    /// Removes a parked pop without replying, because its client disconnected.
    pub fn cancel(&mut self, now: MonoTime, request_id: RequestId, effects: &mut Vec<Effect>) {
        let Some(waiter_id) = self.store.waiters.find_by_request(request_id) else {
            return self.pending_commands.cancel(request_id, now);
        };
        let event = &mut Event::new(now, effects);
        let waiter = self.store.unpark(now, waiter_id).expect("waiter is parked");
        self.wake_after(event, &waiter);
        self.finish_event(event);
    }

    /// Ends a parked pop with [`Reply::Gone`] after its client half-closed the connection. A
    /// depth report is cancelled after a grace period.
    pub fn on_half_close(
        &mut self,
        now: MonoTime,
        request_id: RequestId,
        effects: &mut Vec<Effect>,
    ) {
        if self.is_parked(request_id) {
            self.cancel(now, request_id, effects);
            effects.push(Effect::Reply { request_id, reply: Reply::Gone });
        } else {
            self.pending_commands
                .cancel(request_id, now.after_ms(queen_types::limits::HALF_CLOSE_GRACE_MS));
        }
    }

    /// Completes all parked pops with empty replies. Used at shutdown.
    pub fn drain_waiters(&mut self, now: MonoTime, effects: &mut Vec<Effect>) {
        let event = &mut Event::new(now, effects);
        for waiter_id in self.store.waiters.waiter_ids() {
            self.reply_empty(event, waiter_id);
        }
        self.finish_event(event);
    }

    pub(crate) fn reply_empty(&mut self, event: &mut Event<'_>, waiter_id: WaiterId) {
        let waiter = self.store.unpark(event.now, waiter_id).expect("waiter is parked");
        let reply =
            Reply::Popped(self.store.popped(waiter.selector, waiter.take_params(), Vec::new()));
        event.reply(waiter.request_id, reply);
    }

    /// Fails all parked pops with [`RequestError::Paused`].
    pub fn reject_all_waiters(&mut self, now: MonoTime, effects: &mut Vec<Effect>) {
        let event = &mut Event::new(now, effects);
        for waiter_id in self.store.waiters.waiter_ids() {
            let waiter = self.store.unpark(now, waiter_id).expect("waiter is parked");
            let reply = Reply::Rejected(RequestError::Paused);
            event.reply(waiter.request_id, reply);
        }
        self.finish_event(event);
    }
}
