//! Finds the expired messages of a ring (partition). The queue's TTL expires them in push order, so
//! only the oldest has to be checked. Messages with their own TTL are found through `ttl_index`.
//!
//! [`Ring::refresh`] removes them, and the shard schedules its next call from
//! [`Ring::next_expiry`].

use super::{Changes, Progress, Ring, RingOptions};
use crate::shard::partition::slots::{Slot, SlotState};
use crate::shard::partition::ttl_index::BLOCK_SLOTS;
use crate::types::{MessageTtl, PushStamp};
use queen_types::MonoTime;

impl Ring {
    #[inline]
    pub(crate) fn deadline(
        &self,
        options: RingOptions,
        pushed: PushStamp,
        ttl: MessageTtl,
    ) -> MonoTime {
        if pushed.time() < self.expired_before {
            return MonoTime::ZERO;
        }
        ttl.deadline(pushed.time(), options.ttl_ms)
    }

    #[inline]
    pub(super) fn is_expired(&self, now: MonoTime, options: RingOptions, slot: &Slot) -> bool {
        self.deadline(options, slot.pushed, slot.ttl) <= now && slot.pushed != options.arriving
    }

    /// A lower bound on the time at which [`Ring::refresh`] can next free a message.
    #[inline]
    pub(crate) fn next_expiry(&mut self, options: RingOptions) -> MonoTime {
        if !self.recount.is_empty() {
            return MonoTime::ZERO;
        }
        let own = self.slots.earliest_ttl().map_or(MonoTime::NEVER, |(at, _)| at);
        self.oldest_deadline(options).map_or(own, |(at, _)| at.min(own))
    }

    /// Returns the deadline and sequence number of the oldest message, if the queue has a TTL.
    #[inline]
    fn oldest_deadline(&mut self, options: RingOptions) -> Option<(MonoTime, u64)> {
        if options.ttl_ms.is_none() && self.expired_before == MonoTime::ZERO {
            return None;
        }
        let sequence = self.slots.oldest_stored()?;
        let slot = self.slots.get(sequence)?;
        Some((self.deadline(options, slot.pushed, slot.ttl), sequence))
    }

    /// Removes expired messages. Each slot examined consumes at least one of `steps`, the remaining
    /// work limit.
    pub(super) fn expire_messages(
        &mut self,
        now: MonoTime,
        options: RingOptions,
        steps: &mut usize,
        changes: &mut Changes,
    ) -> Progress {
        while let Some((deadline, sequence)) = self.oldest_deadline(options)
            && deadline <= now
        {
            if *steps == 0 {
                return Progress::OutOfSteps;
            }
            *steps = steps.saturating_sub(self.removal_steps());
            self.expire(sequence, changes);
        }
        while let Some((earliest, start)) = self.slots.earliest_ttl()
            && earliest <= now
        {
            if *steps < BLOCK_SLOTS as usize {
                return Progress::OutOfSteps;
            }
            *steps = steps.saturating_sub(BLOCK_SLOTS as usize * self.removal_steps());
            let mut next = MonoTime::NEVER;
            for sequence in start..start + BLOCK_SLOTS {
                match self
                    .slots
                    .get(sequence)
                    .map(|slot| slot.ttl.deadline(slot.pushed.time(), None))
                {
                    Some(deadline) if deadline <= now => self.expire(sequence, changes),
                    Some(deadline) => next = next.min(deadline),
                    None => {}
                }
            }
            self.slots.set_earliest_ttl(start, next);
        }
        Progress::Finished
    }

    /// Keeps the messages pushed before `cutoff` expired when the queue TTL is replaced.
    pub(crate) fn keep_expired(&mut self, cutoff: MonoTime) {
        self.expired_before = self.expired_before.max(cutoff);
    }

    /// Expires those of the newest `count` messages that were due on arrival. Returns how many of
    /// them no group has received.
    ///
    /// Unlike `expire`, this visits each group once. No message can await redelivery yet.
    pub(crate) fn expire_arrivals(
        &mut self,
        count: u64,
        options: RingOptions,
        changes: &mut Changes,
    ) -> u32 {
        let is_due = |slot: &Slot| self.is_expired(slot.pushed.time(), options, slot);
        let arrivals = self.slots.tail() - count..self.slots.tail();
        let due = Vec::from_iter(
            arrivals.filter(|&sequence| self.slots.get(sequence).is_some_and(is_due)),
        );
        let live = Vec::from_iter(due.iter().filter(|&&sequence| self.slots.is_live(sequence)));
        let mut leases = vec![0; due.len()];
        let mut slowest_position = None;
        self.cursors.for_each_awake(|cursor| {
            slowest_position = Some(cursor.position.min(slowest_position.unwrap_or(u64::MAX)));
            if cursor.lease_count() > 0 {
                let read = due.iter().take_while(|&&sequence| sequence < cursor.position);
                for (&sequence, leases) in read.zip(&mut leases) {
                    *leases += u32::from(cursor.lease(sequence).is_some());
                }
            }
            let unread = live.len() - live.partition_point(|&&sequence| sequence < cursor.position);
            cursor.unread -= unread as u64;
            cursor.skipped += unread as u64;
        });
        let mut undelivered = 0;
        for (sequence, leases) in due.into_iter().zip(leases) {
            // Freeing one message can also free a lingering one.
            let Some(&Slot { state, .. }) = self.slots.get(sequence) else {
                continue;
            };
            let SlotState::Live { consumed_by } = state else {
                self.slots.free_lingering(sequence);
                continue;
            };
            undelivered += u32::from(consumed_by == 0 && leases == 0);
            let missed =
                sequence >= slowest_position.unwrap_or(0) || self.is_needed_by_dormant(sequence);
            self.cursors.prepare_drop(&mut self.slots, sequence);
            self.free_expired(sequence, leases, missed, changes);
        }
        undelivered
    }
}
