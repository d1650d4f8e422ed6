//! The context of one *event*: a command, a message from another shard, or a run of due work.
//!
//! Each entry point of `Shard` creates an [`Event`], passes it down, and ends it with
//! `Shard::finish_event`. A function that takes only the time emits no effects and uses no budget.

use super::partition::ResponseSize;
use crate::types::{QueueEvent, Reply, ShardMessage};
use queen_types::limits::EXPIRE_STEP_MAX;
use queen_types::{MonoTime, RequestId};

/// An action for the event loop to perform on behalf of the shard.
#[derive(Debug)]
pub enum Effect {
    /// Reply to a request. Pass a pop reply that cannot be delivered to
    /// [`Shard::requeue`](super::Shard::requeue).
    Reply { request_id: RequestId, reply: Reply },
    /// Send a message to another shard.
    Send { shard: u16, message: ShardMessage },
    /// Pass an event to [`Messaging::on_queue_event`](crate::messaging::Messaging::on_queue_event).
    Queue(Box<QueueEvent>),
}

/// The time of an event, the effects that it has produced, and its remaining budgets.
pub(super) struct Event<'a> {
    pub(super) now: MonoTime,
    pub(super) effects: &'a mut Vec<Effect>,
    /// Steps that pops may still use to remove expired messages or wake waiters. At 0 a pop is
    /// *interrupted*: if it has found nothing yet, it continues in a later event.
    pub(super) pop_steps: usize,
    /// Set for each pop by `Shard::begin_take`.
    pub(super) response_size: ResponseSize,
}

impl<'a> Event<'a> {
    #[inline]
    pub(super) fn new(now: MonoTime, effects: &'a mut Vec<Effect>) -> Event<'a> {
        Event { now, effects, pop_steps: EXPIRE_STEP_MAX, response_size: ResponseSize::UNLIMITED }
    }

    // Always inlined, so that the large argument is built in place instead of being copied.
    #[inline(always)]
    pub(super) fn reply(&mut self, request_id: RequestId, reply: Reply) {
        self.effects.push(Effect::Reply { request_id, reply });
    }

    #[inline(always)]
    pub(super) fn send(&mut self, shard: u16, message: ShardMessage) {
        self.effects.push(Effect::Send { shard, message });
    }

    #[cold]
    pub(super) fn tell_service(&mut self, event: QueueEvent) {
        self.effects.push(Effect::Queue(Box::new(event)));
    }

    #[inline]
    pub(super) fn spend_pop_steps(&mut self, steps: usize) {
        self.pop_steps = self.pop_steps.saturating_sub(steps);
    }

    #[inline]
    pub(super) fn refill_pop_steps(&mut self) {
        self.pop_steps = EXPIRE_STEP_MAX;
    }
}
