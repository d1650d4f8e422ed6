//! Delivery of messages whose TTL is below the deadline resolution (100 ms), including a TTL of 0.
//!
//! Such a message goes to the long polls that are already parked, and expires in the same event if
//! its deadline has passed. Wildcard pops (those that name no partition) may be parked on another
//! shard. The message is then leased on their behalf and *offered* to that shard, which reports
//! what it did with the lease.

use std::sync::Arc;

use super::keys::RingId;
use super::partition::TakeParams;
use super::waiters::RingSelector;
use super::{Effect, Shard};
use crate::types::{AckStatus, Delivered, Popped, Reply, ShardMessage};
use queen_types::MonoTime;
use queen_types::limits;

impl Shard {
    /// Completes a push of `count` messages to the ring in [`Shard::arriving`], whose local waiters
    /// have been served. Offers the messages to the home shard, expires those that are due, and
    /// returns the number that expired undelivered.
    pub(super) fn finish_arrival(
        &mut self,
        now: MonoTime,
        ring: RingId,
        count: u64,
        effects: &mut Vec<Effect>,
    ) -> u32 {
        let queue = self.rings[ring].queue;
        let home = self.queues[queue].home;
        for group in self.rings[ring].groups.ids() {
            let shared = &self.queues[queue].groups[group].shared;
            if home == self.settings.shard || !shared.has_waiters() {
                continue;
            }
            let take =
                TakeParams { group, auto_ack: false, batch: limits::BATCH_ITEMS_MAX, peer: None };
            let mut messages = Vec::new();
            self.begin_take(take.peer, &messages);
            self.take_from_ring(now, ring, take, &mut messages);
            if !messages.is_empty() {
                let selector = RingSelector { queue, ring: None, group };
                let message = ShardMessage::Offer(self.popped(selector, take, messages));
                effects.push(Effect::Send { shard: home, message });
            }
        }
        self.arriving = None;
        let options = self.ring_options(queue);
        self.with_ring(ring, |ring, changes| ring.expire_arrivals(count, options, changes)).0
    }

    /// Gives offered messages to the wildcard pops that were parked before they were pushed.
    pub(super) fn on_offer(
        &mut self,
        now: MonoTime,
        from: u16,
        mut offer: Popped,
        effects: &mut Vec<Effect>,
    ) {
        let mut consumed = Vec::new();
        let queue = self.find_group_of(now, &offer, effects);
        let mut messages = std::mem::take(&mut offer.messages).into_iter();
        while let Some(queue) = queue
            && let Some(newest) = messages.as_slice().last()
            && let Some(&oldest) = self.queues[queue].groups[offer.group].waiters.first()
            && oldest.since() <= newest.pushed
        {
            let waiter = self.unpark(now, oldest).expect("waiter is parked");
            let batch: Vec<Delivered> = messages.by_ref().take(waiter.batch as usize).collect();
            if waiter.auto_ack {
                consumed.extend(
                    batch.iter().map(|message| (Arc::clone(&message.partition), message.sequence)),
                );
            }
            self.statistics.popped += batch.len() as u64;
            let reply = Reply::Popped(self.popped(waiter.selector, waiter.take_params(), batch));
            effects.push(Effect::Reply { request_id: waiter.request_id, reply });
        }
        if let Some(queue) = queue {
            // An open window of a served pop may have blocked younger ones.
            self.serve_if_windowed(
                now,
                RingSelector { queue, ring: None, group: offer.group },
                effects,
            );
        }
        offer.messages = messages.collect();
        if !consumed.is_empty() || !offer.messages.is_empty() {
            let message = ShardMessage::OfferDone { consumed, unused: offer };
            effects.push(Effect::Send { shard: from, message });
        }
    }

    /// Acknowledges the offered messages that `autoAck` pops took, and requeues the unused ones.
    pub(super) fn on_offer_done(
        &mut self,
        now: MonoTime,
        consumed: &[(Arc<str>, u64)],
        unused: Popped,
        effects: &mut Vec<Effect>,
    ) {
        let Some(queue) = self.find_group_of(now, &unused, effects) else {
            return;
        };
        for (partition, sequence) in consumed {
            if let Some(ring) = self.find_ring(queue, partition) {
                self.settle_lease(
                    now,
                    ring,
                    unused.group,
                    *sequence,
                    AckStatus::Completed,
                    effects,
                );
            }
        }
        self.requeue(now, unused, effects);
    }
}
