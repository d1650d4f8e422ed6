//! Applies a group's acks and nacks to a ring (partition).

use std::iter::Peekable;

use super::{Changes, Ring, RingOptions};
use crate::types::{AckOutcome, AckStatus, GroupId};
use queen_types::MonoTime;

/// An ack or a nack of one message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Settlement {
    pub(crate) sequence: u64,
    pub(crate) status: AckStatus,
    /// If set, it applies only to the lease of this delivery attempt.
    pub(crate) attempts: Option<u32>,
}

impl Ring {
    /// Applies the next of `acks`, and those after it that complete the same leased run in order.
    /// Returns their outcome and their number.
    #[inline]
    pub(crate) fn settle_next(
        &mut self,
        now: MonoTime,
        options: RingOptions,
        group: GroupId,
        acks: &mut Peekable<impl Iterator<Item = Settlement>>,
        changes: &mut Changes,
    ) -> Option<(AckOutcome, usize)> {
        let ack = acks.next()?;
        if ack.status == AckStatus::Completed
            && let Some((run, lease)) = self.cursors[group].leased_run(ack.sequence)
            && now < lease.deadline
            && ack.attempts.is_none_or(|attempts| attempts == lease.attempts)
            && self.expiring.range(run.clone()).next().is_none()
        {
            let mut end = ack.sequence + 1;
            while end < run.end && acks.next_if_eq(&Settlement { sequence: end, ..ack }).is_some() {
                end += 1;
            }
            self.cursor(group).remove_leased_run(ack.sequence..end);
            self.mark_run_consumed(ack.sequence..end, options, changes);
            return Some((AckOutcome::Acked, (end - ack.sequence) as usize));
        }
        let outcome = match self.settle_lease(now, options, group, ack, changes) {
            AckOutcome::Unknown if ack.status == AckStatus::Completed && ack.attempts.is_none() => {
                self.complete_late(now, options, group, ack.sequence, changes)
            }
            outcome => outcome,
        };
        Some((outcome, 1))
    }

    /// Returns `Unknown` if the lease does not exist or has expired.
    fn settle_lease(
        &mut self,
        now: MonoTime,
        options: RingOptions,
        group: GroupId,
        Settlement { sequence, status, attempts }: Settlement,
        changes: &mut Changes,
    ) -> AckOutcome {
        let lease = self.cursor(group).lease(sequence);
        let Some(lease) = lease.filter(|lease| attempts.is_none_or(|it| it == lease.attempts))
        else {
            return AckOutcome::Unknown;
        };
        if lease.deadline <= now {
            self.end_lease(now, options, group, sequence, changes);
            return AckOutcome::Unknown;
        }
        if status == AckStatus::Retry {
            return self.end_lease(now, options, group, sequence, changes);
        }
        self.cursor(group).remove_lease(sequence);
        if self.expiring.contains_key(&sequence) {
            self.end_expiring_lease(group, sequence, false, changes);
        } else {
            self.mark_consumed(sequence, options, changes);
        }
        AckOutcome::Acked
    }

    /// Completes a message that was delivered, and whose lease has ended.
    #[cold]
    fn complete_late(
        &mut self,
        now: MonoTime,
        options: RingOptions,
        group: GroupId,
        sequence: u64,
        changes: &mut Changes,
    ) -> AckOutcome {
        let attempts = self.cursors[group].redeliveries.get(&sequence);
        let slot = self.slots.get(sequence).filter(|_| attempts.is_some_and(|&it| it > 0));
        if slot.is_none_or(|slot| self.is_expired(now, options, slot)) {
            return AckOutcome::Unknown;
        }
        self.cursor(group).redeliveries.remove(&sequence);
        self.mark_consumed(sequence, options, changes);
        AckOutcome::Acked
    }
}
