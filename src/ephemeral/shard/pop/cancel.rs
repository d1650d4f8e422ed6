//! Ends parked pops on behalf of the event loop, when their client leaves or the broker pauses or stops.

use crate::shard::event::{Effect, Event};
use crate::shard::{Shard, delivery};
use crate::types::Reply;
use queen_types::{MonoTime, RequestError, RequestId};

impl Shard {
    /// Removes a parked pop without replying, because its client disconnected.
    pub fn cancel(&mut self, now: MonoTime, request_id: RequestId, effects: &mut Vec<Effect>) {
        let Some(waiter_id) = self.store.waiters.find_by_request(request_id) else {
            return self.pending_commands.cancel(request_id, now);
        };
        let event = &mut Event::new(now, effects);
        let waiter = self.store.unpark(now, waiter_id).expect("waiter is parked");
        delivery::wake_after(&mut self.store, event, &waiter);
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
            delivery::reply_empty(&mut self.store, event, waiter_id);
        }
        self.finish_event(event);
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
