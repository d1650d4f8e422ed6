//! What the services of `messaging` need from a shard: their queues, and the pops that take calls.
//!
//! Calls never enter a ring. While a queue has waiting calls, the shard hands pops over to the
//! queue's service, which responds to them.

use std::sync::Arc;

use super::event::Event;
use super::keys::{QueueId, WaiterId};
use super::queue::LocalQueue;
use super::waiters::RingSelector;
use super::{Effect, LOOKUP_ATTEMPTS_MAX, Shard};
use crate::registry::SharedQueue;
use crate::types::{CallPop, Pop, QueueAddress, Tier};
use queen_types::{MonoTime, RequestError};

impl Shard {
    /// Returns a queue for its service, and keeps it from being collected until
    /// [`SharedQueue::detach`]. This must be its home shard, which then reports resets and removals.
    /// Returns `None` if the queue does not exist and `creates` is false.
    ///
    /// # Errors
    /// The queue belongs to another broker, or cannot be created.
    pub(crate) fn attach(
        &mut self,
        now: MonoTime,
        QueueAddress { tenant, name, .. }: &QueueAddress,
        creates: bool,
        effects: &mut Vec<Effect>,
    ) -> Result<Option<Arc<SharedQueue>>, RequestError> {
        let event = &mut Event::new(now, effects);
        let mut attach = || {
            for _ in 0..LOOKUP_ATTEMPTS_MAX {
                if self.registry.has_moved(*tenant, name) {
                    return Err(RequestError::OwnerMoved);
                }
                let key = match self.find_queue(event, *tenant, name) {
                    Some(key) => key,
                    None if creates => self.find_or_create_queue(event, *tenant, name)?,
                    None => return Ok(None),
                };
                // A move since the first check may have missed the queue that was just created.
                let shared = &self.queues[key].shared;
                if !self.registry.has_moved(*tenant, name) && shared.attach() {
                    return Ok(Some(Arc::clone(shared)));
                }
            }
            Err(Shard::REMOVED_REPEATEDLY)
        };
        let result = attach();
        self.finish_event(event);
        result
    }

    /// Removes a queue that is not declared, and that no HTTP client has pushed to or popped from.
    pub(crate) fn collect_if_untouched(
        &mut self,
        now: MonoTime,
        queue: &QueueAddress,
        effects: &mut Vec<Effect>,
    ) {
        let event = &mut Event::new(now, effects);
        if let Some(key) = self.find_local_queue(event, queue.tenant, &queue.name)
            && let shared = &self.queues[key].shared
            && shared.configuration().tier != Tier::Declared
            && (shared.partitions(), shared.group_count()) == (0, 0)
        {
            self.remove_queue(event, key);
        }
        self.finish_event(event);
    }

    /// Unparks the oldest pop of a queue that may take calls, if this shard has one.
    pub(crate) fn release_consumer(
        &mut self,
        now: MonoTime,
        queue: &QueueAddress,
        effects: &mut Vec<Effect>,
    ) -> Option<CallPop> {
        let event = &mut Event::new(now, effects);
        let key = self.find_local_queue(event, queue.tenant, &queue.name);
        let key = key.filter(|&key| self.queues[key].shared.has_calls());
        let oldest = key.and_then(|key| self.oldest_consumer(key));
        let pop = oldest.map(|waiter_id| self.release_waiter(event, waiter_id));
        self.finish_event(event);
        pop
    }

    fn oldest_consumer(&self, key: QueueId) -> Option<WaiterId> {
        let groups = self.queues[key].groups.iter();
        let wildcard = groups.filter_map(|group| group.waiters.first().copied()).min();
        wildcard.or_else(|| self.waiters_of(key).into_iter().next())
    }

    #[cold]
    pub(super) fn release_waiter(&mut self, event: &mut Event<'_>, waiter_id: WaiterId) -> CallPop {
        let waiter = self.unpark(event.now, waiter_id).expect("waiter is parked");
        self.wake_after(event, &waiter);
        let queue = self.queues[waiter.selector.queue].address();
        CallPop { request_id: waiter.request_id, queue, batch: waiter.batch }
    }

    /// Whether a new pop goes to the service of a queue that has waiting calls. Only the home shard
    /// knows that they are still there, so elsewhere a partition's own messages come first.
    ///
    /// A long poll that has no messages to take parks instead, because earlier pops may take the calls.
    #[cold]
    pub(super) fn prefers_calls(&self, selector: RingSelector, pop: &Pop<'_>) -> bool {
        let LocalQueue { home, groups, .. } = &self.queues[selector.queue];
        let group = &groups[selector.group];
        let has_messages = match selector.ring {
            Some(ring) => self.rings[ring].has_available(selector.group),
            None => !group.ready.is_empty() || self.ready_remote_shards(selector) != 0,
        };
        let waits = pop.wait_ms.is_some_and(|wait_ms| wait_ms > 0);
        if has_messages { *home == self.settings.shard } else { !waits }
    }
}
