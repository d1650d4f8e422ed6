//! Delivery of messages whose TTL is below the deadline resolution (100 ms), including a TTL of 0.
//!
//! `push` calls [`Shard::finish_arrival`] before it replies, and `Shard::on_message` passes the
//! offer and its result here.
//!
//! Such a message goes to the long polls that are already parked, and expires in the same event if
//! its deadline has passed. Wildcard pops (those that name no partition) may be parked on another
//! shard. The message is then leased on their behalf and *offered* to that shard, which reports
//! what it did with the lease.
//!
//! A message that is due on arrival leaves the queue in the event of its push, so it reserves no
//! capacity. Even a brief reservation would make a concurrent push evict, or be rejected.

use std::sync::Arc;

use crate::shard::event::Event;
use crate::shard::keys::{QueueId, RingId, RingSelector};
use crate::shard::partition::{Settlement, TakeParams};
use crate::shard::{Shard, delivery, lookup};
use crate::types::{AckStatus, Amount, Deliveries, MessageTtl, Popped, Push, Reply, ShardMessage};
use queen_types::{DEADLINE_RESOLUTION_MS, MonoTime, limits};

impl Shard {
    /// The part of a push that [`Self::finish_arrival`] will expire, unless a pop consumes it first.
    #[inline]
    pub(super) fn due_on_arrival(&self, now: MonoTime, queue: QueueId, push: &Push<'_>) -> Amount {
        let queue_ttl_ms = self.store.options(queue).ttl_ms;
        let mut due = Amount::default();
        if push.ttls_ms.is_empty() && queue_ttl_ms.is_none_or(|ms| ms >= DEADLINE_RESOLUTION_MS) {
            return due;
        }
        let pushed = self.store.last_push.next(now).time();
        for (index, payload) in push.payloads.iter().enumerate() {
            let ttl_ms =
                push.ttls_ms.get(index).and_then(|&ms| self.store.registry.config().clamp_ttl(ms));
            if MessageTtl::new(pushed, ttl_ms).deadline(pushed, queue_ttl_ms) <= pushed {
                due.messages += 1;
                due.bytes += payload.len() as u64;
            }
        }
        due
    }

    /// Completes a push of `count` messages to the ring in [`Store::arriving`], whose local waiters
    /// have been served. Offers the messages to the home shard, expires those that are due, and
    /// returns the number that expired undelivered.
    pub(super) fn finish_arrival(
        &mut self,
        event: &mut Event<'_>,
        ring: RingId,
        count: u64,
    ) -> u32 {
        let queue = self.store.rings[ring].queue;
        let home = self.store.queues[queue].home;
        for group in self.store.rings[ring].cursors.awake_ids() {
            let shared = &self.store.queues[queue].groups[group].shared;
            if home == self.store.settings.shard || !shared.has_waiters() {
                continue;
            }
            let take = TakeParams {
                group,
                auto_ack: false,
                gaps: false,
                batch: limits::BATCH_ITEMS_MAX,
                peer: None,
            };
            let mut messages = Deliveries::default();
            delivery::begin_take(&self.store, event, queue, take, &messages);
            delivery::take_from_ring(&mut self.store, event, ring, take, &mut messages);
            if !messages.is_empty() {
                let selector = RingSelector { queue, ring: None, group };
                let message = ShardMessage::Offer(self.store.popped(selector, take, messages));
                event.send(home, message);
            }
        }
        self.store.arriving = None;
        let options = self.store.ring_options(queue);
        let outcome = self
            .store
            .with_ring(ring, |ring, changes| ring.expire_arrivals(count, options, changes));
        debug_assert_eq!(self.store.changes.unreserved, Amount::default());
        outcome.value
    }

    /// Gives offered messages to the wildcard pops that were parked before they were pushed.
    pub(crate) fn on_offer(&mut self, event: &mut Event<'_>, from: u16, mut offer: Popped) {
        let mut consumed = Vec::new();
        let queue = lookup::find_group_of(&mut self.store, event, &offer);
        let mut messages = Vec::from_iter(offer.messages.iter()).into_iter();
        while let Some(queue) = queue
            && let Some(newest) = messages.as_slice().last()
            && let Some(&oldest) = self.store.queues[queue].groups[offer.group].waiters.first()
            && oldest.since() <= newest.pushed.time()
        {
            let waiter = self.store.unpark(event.now, oldest).expect("waiter is parked");
            let batch: Deliveries = messages.by_ref().take(waiter.batch as usize).collect();
            if waiter.auto_ack {
                consumed.extend(batch.iter().map(|message| (message.partition, message.sequence)));
            }
            self.store.traffic().count_popped(event.now, queue, &batch, 0);
            self.store.traffic().record_poller(
                event.now,
                queue,
                waiter.request_id,
                waiter.take_params(),
                true,
            );
            let reply =
                Reply::Popped(self.store.popped(waiter.selector, waiter.take_params(), batch));
            event.reply(waiter.request_id, reply);
        }
        if let Some(queue) = queue {
            // An open window of a served pop may have blocked younger ones.
            delivery::wake_if_windowed(
                &mut self.store,
                event,
                RingSelector { queue, ring: None, group: offer.group },
            );
        }
        offer.messages = messages.collect();
        if !consumed.is_empty() || !offer.messages.is_empty() {
            let message = ShardMessage::OfferDone { consumed, unused: offer };
            event.send(from, message);
        }
    }

    /// Acknowledges the offered messages that `autoAck` pops took, and requeues the unused ones.
    pub(crate) fn on_offer_done(
        &mut self,
        event: &mut Event<'_>,
        consumed: &[(Arc<str>, u64)],
        unused: Popped,
    ) {
        let queue = lookup::find_group_of(&mut self.store, event, &unused);
        for (partition, sequence) in consumed {
            if let Some(ring) =
                queue.and_then(|queue| self.store.find_ring_of(queue, partition, unused.group))
            {
                let ack = Settlement {
                    sequence: *sequence,
                    status: AckStatus::Completed,
                    attempts: None,
                };
                delivery::settle(&mut self.store, event, ring, unused.group, [ack], |_, _| ());
            }
        }
        self.requeue_messages(event, unused);
    }
}
