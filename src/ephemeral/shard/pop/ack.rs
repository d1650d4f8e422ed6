//! Settles leases by applying acks and nacks, and requeues the messages of pop responses that could
//! not be sent.
//!
//! `Shard::apply` calls [`Shard::ack`], and the event loop calls [`Shard::requeue`]. Both wake the
//! waiters for messages that become available again.

use crate::shard::event::{Effect, Event};
use crate::shard::keys::RingSelector;
use crate::shard::partition::{Ring, Settlement};
use crate::shard::{Shard, delivery, lookup};
use crate::types::{Ack, AckOutcome, AckStatus, IdPrefix, MessageId, Popped, Reply};
use queen_types::{MonoTime, RequestError, RequestId, TenantId};

impl Shard {
    /// Returns one outcome per ack, in order. Never creates a queue, group or partition.
    pub(crate) fn ack(
        &mut self,
        event: &mut Event<'_>,
        request_id: RequestId,
        tenant: TenantId,
        ack: &Ack<'_>,
    ) -> Result<Reply, RequestError> {
        let queue = lookup::find_queue(&mut self.store, event, tenant, ack.queue.as_str());
        if let Some(queue) = queue {
            self.store.queues[queue].shared.touch(event.now);
            self.store
                .traffic()
                .counters(event.now, queue)
                .pollers
                .end_work(event.now, request_id.connection_key());
        }
        let group = queue.and_then(|queue| self.store.queues[queue].group(ack.group.as_str()));
        let generation = queue.map_or_else(
            || self.store.registry.next_generation(),
            |queue| self.store.queues[queue].shared.generation(),
        );
        let incarnation = self.store.settings.incarnation.for_generation(generation);
        let mut outcomes = Vec::with_capacity(ack.acks.len());
        while let items @ [item, ..] = &ack.acks[outcomes.len()..] {
            match (MessageId::parse(&item.id), queue.zip(group)) {
                (Some(id), _) if id.incarnation != incarnation => outcomes.push(AckOutcome::Stale),
                (Some(id), Some((queue, group)))
                    if let Some(ring) = self.store.find_ring_of(queue, id.partition, group) =>
                {
                    let prefix = IdPrefix::of(&item.id);
                    let run = items.iter().map_while(|it| {
                        let sequence = prefix.sequence_of(&it.id)?;
                        Some(Settlement { sequence, status: it.status, attempts: it.attempts })
                    });
                    delivery::settle(&mut self.store, event, ring, group, run, |outcome, count| {
                        outcomes.extend(std::iter::repeat_n(outcome, count));
                    });
                }
                _ => outcomes.push(AckOutcome::Unknown),
            }
        }
        for (item, &outcome) in ack.acks.iter().zip(&outcomes) {
            self.store.statistics.acked +=
                u64::from(outcome == AckOutcome::Acked && item.status == AckStatus::Completed);
        }
        if let Some(queue) = queue
            && outcomes.iter().any(|it| matches!(it, AckOutcome::Acked | AckOutcome::Redelivered))
        {
            self.store.queues[queue].shared.record_ack();
        }
        Ok(Reply::Acked(outcomes))
    }

    /// Requeues the messages of an undelivered pop reply and offers them to waiters.
    ///
    /// No delivery attempt is consumed. A message is skipped if its lease has already ended or its
    /// queue has been deleted or reset.
    pub fn requeue(&mut self, now: MonoTime, popped: Popped, effects: &mut Vec<Effect>) {
        let event = &mut Event::new(now, effects);
        self.requeue_messages(event, popped);
        self.finish_event(event);
    }

    pub(crate) fn requeue_messages(&mut self, event: &mut Event<'_>, popped: Popped) {
        let Some(queue) = lookup::find_group_of(&mut self.store, event, &popped) else {
            return;
        };
        let selector = RingSelector { queue, ring: None, group: popped.group };
        if popped.gap {
            let ring = popped
                .gap_partition
                .and_then(|it| self.store.find_ring_of(queue, &it, popped.group));
            self.store.set_gap(RingSelector { ring, ..selector });
        }
        for message in popped.messages.iter() {
            let Some(ring) = self.store.find_ring_of(queue, &message.partition, popped.group)
            else {
                // The ring or the cursor has been removed because it was unused.
                self.store.set_gap(selector);
                continue;
            };
            let redelivered = if popped.auto_ack {
                self.store.requeue_auto_acked(event.now, ring, popped.group, message)
            } else {
                let requeue = |ring: &mut Ring, changes: &mut _| {
                    ring.requeue_leased(popped.group, &message, changes);
                };
                self.store.with_ring(ring, requeue).redelivered
            };
            for group in redelivered {
                delivery::wake_waiters(&mut self.store, event, ring, group);
            }
            self.store.report_use(event.now, ring, popped.group);
            self.store.report_oldest(queue);
            self.store.arm_ring(event.now, ring);
        }
    }
}
