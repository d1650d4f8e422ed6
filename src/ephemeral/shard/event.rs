//! The context of one *event*: a command, a message from another shard, or a run of due work.
//!
//! Each entry point of `Shard` creates an [`Event`], passes it down, and ends it with
//! `Shard::finish_event`.

use std::sync::Arc;

use bytes::Bytes;

use crate::registry::SharedQueue;
use crate::shard::partition::ResponseSize;
use crate::types::{Publish, QueueRef, Reply, ShardMessage};
use queen_types::limits::EXPIRE_STEP_MAX;
use queen_types::{MonoTime, RequestId, TenantId};

/// The pause after expiry has reached the work limit of one event. Without it, every request would
/// have to wait for that much expiry.
pub(crate) const SLICE_INTERVAL_MS: u64 = 1;

/// An action for the event loop to perform on behalf of the shard.
#[derive(Debug)]
pub enum Effect {
    /// Reply to a request. Pass a pop reply that cannot be delivered to
    /// [`Shard::requeue`](super::Shard::requeue).
    Reply { request_id: RequestId, reply: Reply },
    /// Send a message to another shard.
    Send { shard: u16, message: ShardMessage },
    /// Pass an event to the layer that holds the [attachments](super::Shard::attach).
    Queue(Box<QueueEvent>),
}

/// All but `Pushed` occur on the queue's home shard.
#[derive(Debug)]
pub enum QueueEvent {
    /// An attached queue has been reset.
    Reset(QueueRef),
    /// An attached queue has been deleted, or has moved.
    Removed(QueueRef),
    /// This shard has stored a [`Push`](crate::types::Push) to a queue that forwards them.
    Pushed { queue: Arc<SharedQueue>, payloads: Vec<Bytes>, ttls_ms: Vec<Option<u64>> },
    /// A push that must not be stored. The receiver replies with an [`Effect::Reply`].
    Publish { request_id: RequestId, tenant: TenantId, publish: Publish<'static> },
}

/// The time of an event, the effects that it has produced, and its remaining budgets.
pub(crate) struct Event<'a> {
    pub(crate) now: MonoTime,
    pub(crate) effects: &'a mut Vec<Effect>,
    /// Steps that pops may still use to remove expired messages or wake waiters. At 0 a pop is
    /// *interrupted*: if it has found nothing yet, it continues in a later event.
    pub(crate) pop_steps: usize,
    /// Set for each pop by `delivery::begin_take`.
    pub(crate) response_size: ResponseSize,
}

impl<'a> Event<'a> {
    #[inline]
    pub(crate) fn new(now: MonoTime, effects: &'a mut Vec<Effect>) -> Event<'a> {
        Event { now, effects, pop_steps: EXPIRE_STEP_MAX, response_size: ResponseSize::UNLIMITED }
    }

    // Always inlined, so that the large argument is built in place instead of being copied.
    #[inline(always)]
    pub(crate) fn reply(&mut self, request_id: RequestId, reply: Reply) {
        self.effects.push(Effect::Reply { request_id, reply });
    }

    #[inline(always)]
    pub(crate) fn send(&mut self, shard: u16, message: ShardMessage) {
        self.effects.push(Effect::Send { shard, message });
    }

    #[cold]
    pub(crate) fn notify(&mut self, event: QueueEvent) {
        self.effects.push(Effect::Queue(Box::new(event)));
    }

    #[inline]
    pub(crate) fn spend_pop_steps(&mut self, steps: usize) {
        self.pop_steps = self.pop_steps.saturating_sub(steps);
    }

    #[inline]
    pub(crate) fn refill_pop_steps(&mut self) {
        self.pop_steps = EXPIRE_STEP_MAX;
    }
}
