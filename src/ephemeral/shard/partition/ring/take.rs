//! Delivers the messages of a ring (partition) to a group, in runs that share a chunk.

use std::sync::Arc;

use super::{Changes, Ring, RingOptions};
use crate::shard::partition::leases::Lease;
use crate::shard::partition::operation::{TakeLimits, TakeParams};
use crate::shard::partition::slots::{Slot, SlotState};
use crate::types::{Delivered, Deliveries};
use queen_types::MonoTime;

impl Ring {
    /// Appends messages to `delivered` until the batch is full: redeliveries first, then unread
    /// messages. Messages past their TTL are expired instead, until `steps` run out.
    ///
    /// Stops at a lingering message that it would lease, and returns its sequence number. The caller
    /// continues after [`Ring::revive_lingering`] or [`Ring::skip_lingering`].
    pub(crate) fn take(
        &mut self,
        now: MonoTime,
        ring_options: RingOptions,
        take: TakeParams,
        TakeLimits { steps, size }: &mut TakeLimits,
        delivered: &mut Deliveries,
        changes: &mut Changes,
    ) -> Option<u64> {
        let envelope_bytes = Deliveries::envelope_bytes(&self.partition);
        let mut fits = |payload_bytes| size.try_add(envelope_bytes + payload_bytes);
        while *steps > 0 && delivered.len() < take.batch {
            let cursor = self.cursor(take.group);
            let position = cursor.position;
            // The attempt count is 0 if the message's only delivery was requeued.
            let pending = cursor.redeliveries.pop_first();
            let Some(sequence) =
                pending.map(|(sequence, _)| sequence).or_else(|| self.slots.next_stored(position))
            else {
                break;
            };
            let slot @ &Slot { pushed, ttl, state, .. } = self.slots.get(sequence).expect("stored");
            if self.is_expired(now, ring_options, slot) {
                *steps = steps.saturating_sub(self.removal_steps());
                self.cursor(take.group).redeliveries.extend(pending);
                self.expire(sequence, changes);
                continue;
            }
            let live = state != SlotState::Lingering;
            if !live && pushed.time().after_ms(ring_options.linger_ms) <= now {
                *steps -= 1;
                self.slots.free_lingering(sequence);
                self.cursor(take.group).position = sequence + 1;
                continue;
            }
            if !live && !take.auto_ack {
                *steps = steps.saturating_sub(self.removal_steps());
                return Some(sequence);
            }
            if !fits(slot.payload.len()) {
                self.cursor(take.group).redeliveries.extend(pending);
                break;
            }
            let wanted = if pending.is_some() { 1 } else { take.batch - delivered.len() };
            let payload = self.slots.run(slot, sequence + 1..sequence + wanted as u64, &mut fits);
            let count = payload.count() as u64;
            if pending.is_none() {
                let cursor = self.cursor(take.group);
                cursor.position = sequence + count;
                cursor.unread -= u64::from(live) * count;
            }
            self.deliveries += 1;
            let (delivery, attempts) = (self.deliveries, pending.map_or(0, |it| it.1) + 1);
            let (partition, run) = (Arc::clone(&self.partition), sequence..sequence + count);
            let expires_at = self.deadline(ring_options, pushed, ttl);
            delivered.push(Delivered {
                partition,
                sequence,
                attempts,
                delivery,
                pushed,
                ttl,
                expires_at,
                payload,
            });
            if take.auto_ack {
                self.mark_run_consumed(run, ring_options, changes);
            } else {
                let deadline = now.after_ms(ring_options.lease_ms);
                self.next_lease_end = self.next_lease_end.min(deadline);
                self.cursor(take.group).add_leases(run, Lease { deadline, attempts, delivery });
            }
        }
        None
    }
}
