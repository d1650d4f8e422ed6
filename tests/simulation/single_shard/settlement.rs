//! Acks, requeues and long polls in the model.

use queen_ephemeral::types::{AckOutcome, AckStatus, Delivered, Popped};
use queen_types::{MonoTime, RequestId, TenantId};

use super::model::{Model, Phase, Queue, Ring, State, Waiter};
use super::replies::Consumer;
use crate::ensure;

/// The kind of message id sent in an ack.
#[derive(Clone, Debug)]
pub(crate) enum AckTarget {
    Malformed,
    /// An id of another process.
    Foreign,
    Ours {
        partition: String,
        sequence: u64,
    },
}

impl Model {
    /// Applies one ack and checks the broker's outcome.
    pub(crate) fn ack(
        &mut self,
        (tenant, queue, group): (TenantId, &str, &str),
        target: &AckTarget,
        status: AckStatus,
        outcome: AckOutcome,
    ) -> Result<(), String> {
        let expected = self.settle((tenant, queue, group), target, status);
        ensure!(
            expected == outcome,
            "{target:?} by {group} of {queue}: {outcome:?}, expected {expected:?}"
        );
        if outcome == AckOutcome::Acked && status == AckStatus::Completed {
            self.totals.acked += 1;
        }
        Ok(())
    }

    fn settle(
        &mut self,
        (tenant, queue, group): (TenantId, &str, &str),
        target: &AckTarget,
        status: AckStatus,
    ) -> AckOutcome {
        let (now, lingers) = (self.now, self.lingers());
        let queue = self.find(tenant, queue);
        if let Some(queue) = queue {
            self.queues[queue].touched = now;
            self.queues[queue].last_use = now;
        }
        let (partition, sequence) = match target {
            AckTarget::Malformed => return AckOutcome::Unknown,
            AckTarget::Foreign => return AckOutcome::Stale,
            AckTarget::Ours { partition, sequence } => (partition, *sequence),
        };
        let Some(queue) = queue.map(|queue| &mut self.queues[queue]) else {
            return AckOutcome::Unknown;
        };
        let Some(group) = queue.group(group) else {
            return AckOutcome::Unknown;
        };
        let at = queue.rings.iter().position(|ring| ring.partition == *partition);
        let Some(at) = at.filter(|&at| queue.rings[at].is_held[group]) else {
            return AckOutcome::Unknown;
        };
        let expected = queue.settle_lease((at, sequence, group), status);
        queue.rings[at].touched = now;
        self.totals.dropped.ttl += queue.settle_ttl();
        self.totals.dropped.retry += std::mem::take(&mut queue.new_retry_drops);
        queue.retire(lingers);
        expected
    }

    /// Records that a reply reached its client and can no longer be requeued.
    pub(crate) fn delivered(&mut self, queue_id: u64, popped: &Popped) {
        let Some(queue) = self.find_by_id(queue_id) else {
            return;
        };
        for message in popped.messages.iter() {
            self.unpin(queue, &message, popped.auto_ack);
        }
    }

    fn unpin(&mut self, queue: usize, message: &Delivered, auto_ack: bool) {
        if let Some(ring) = self.queues[queue].ring(&message.partition)
            && let Some(msg) = ring.by_sequence(message.sequence)
        {
            msg.pins -= u32::from(auto_ack);
        }
    }

    /// Requeues one message of an undelivered reply.
    pub(crate) fn requeue(&mut self, queue_id: u64, popped: &Popped, message: &Delivered) {
        let Some(at) = self.find_by_id(queue_id) else {
            return;
        };
        self.unpin(at, message, popped.auto_ack);
        let Some(ring) = self.queues[at].ring(&message.partition) else {
            return;
        };
        let Some(index) = ring.by_sequence(message.sequence).map(|msg| msg.index) else {
            return;
        };
        if popped.auto_ack {
            self.requeue_auto_acked(at, popped.group.index(), message, index);
        } else {
            self.coverage.lease_requeued += 1;
            requeue_leased(ring, popped.group.index(), message, index);
            let queue = &mut self.queues[at];
            self.totals.dropped.ttl += queue.settle_ttl();
        }
        let lingers = self.lingers();
        self.queues[at].retire(lingers);
    }

    /// An `autoAck` message becomes live again if it has not expired and fits the limits.
    fn requeue_auto_acked(&mut self, at: usize, group: usize, message: &Delivered, index: u64) {
        let fits = self.has_room(at, 1, message.payload.len() as u64);
        let (now, dropped) = (self.now, &mut self.totals.dropped);
        let queue = &mut self.queues[at];
        let options = queue.options;
        let drops = &mut queue.drops;
        let mut rings = queue.rings.iter_mut();
        let ring = rings.find(|ring| ring.partition == *message.partition);
        let ring = ring.expect("found above");
        let mut messages = ring.messages.iter_mut();
        let msg = messages.find(|msg| msg.index == index);
        let msg = msg.expect("found above");
        if msg.states[group] != State::Done {
            return;
        }
        if let Phase::Expired { missed } = &mut msg.phase {
            // An expired message is not restored. Its drop is counted when the last lease ends.
            ring.skipped[group] += 1;
            *missed = true;
            return;
        }
        if msg.dropped {
            // The drop has already been counted.
            ring.skipped[group] += 1;
            self.coverage.dropped_requeued += 1;
            return;
        }
        if !msg.is_live() && msg.is_due(&options, now) {
            ring.skipped[group] += 1;
            msg.dropped = true;
            drops.ttl += 1;
            dropped.ttl += 1;
            return;
        }
        if !msg.is_live() && !fits {
            ring.skipped[group] += 1;
            msg.dropped = true;
            drops.bounds += 1;
            dropped.bounds += 1;
            return;
        }
        self.coverage.auto_ack_requeued += 1;
        if !msg.is_live() {
            msg.revive();
        }
        msg.states[group] = State::Pending { deliveries: message.attempts - 1, ended_in: 0 };
    }

    pub(crate) fn park(&mut self, waiter: Waiter) {
        self.waiters.push(waiter);
    }

    pub(crate) fn waiter(&self, request_id: RequestId) -> Option<usize> {
        self.waiters.iter().position(|waiter| waiter.request_id == request_id)
    }

    /// Removes a waiter. Waiting counts as use of the queue.
    pub(crate) fn unpark(&mut self, at: usize) -> Waiter {
        let waiter = self.waiters.remove(at);
        let now = self.now;
        let queue = self.find_by_id(waiter.queue_id).expect("its queue");
        let queue = &mut self.queues[queue];
        queue.touched = now;
        queue.last_use = now;
        if let Some(partition) = &waiter.partition {
            queue.ring(partition).expect("its ring").touched = now;
        }
        waiter
    }

    /// Validates and applies the reply to a parked pop. Returns the queue's id.
    pub(crate) fn check_parked_reply(
        &mut self,
        request_id: RequestId,
        popped: &Popped,
        lenient: bool,
    ) -> Result<u64, String> {
        let Some(at) = self.waiter(request_id) else {
            return Err(format!("{request_id:?} does not wait and was completed"));
        };
        let waiter = self.waiters[at].clone();
        let consumer = Consumer {
            queue: self.find_by_id(waiter.queue_id).expect("its queue"),
            partition: waiter.partition.clone(),
            group: waiter.group,
            batch: waiter.batch,
            auto_ack: waiter.auto_ack,
            reserved: self.reserved(at),
            lenient,
        };
        let plan = self.plan(&consumer, popped)?;
        self.check_wake_order(at, popped)?;
        self.record_coverage(&waiter, popped);
        self.take(&consumer, popped, &plan);
        self.unpark(at);
        Ok(waiter.queue_id)
    }

    fn record_coverage(&mut self, waiter: &Waiter, popped: &Popped) {
        let queue = self.queue_of(waiter);
        let windowed = queue.has_window() && waiter.batch > 1 && waiter.deadline > self.now;
        let short =
            popped.messages.len() < window_threshold(waiter, queue.options.window_buffer.count);
        self.coverage.waiter_served += u64::from(!popped.messages.is_empty());
        self.coverage.window_closed_short += u64::from(windowed && short);
        self.coverage.window_filled += u64::from(windowed && !short);
    }

    /// Partitions that a wildcard pop must leave to older waiters with open windows.
    fn reserved(&self, at: usize) -> Vec<String> {
        let waiter = &self.waiters[at];
        let queue = self.queue_of(waiter);
        let windowed = queue.has_window() || queue.window_since == self.now;
        if !windowed {
            return Vec::new();
        }
        let competing = self.waiters[..at].iter().filter(|older| {
            older.queue_id == waiter.queue_id
                && older.group == waiter.group
                && waiter.partition.is_none()
        });
        competing.filter_map(|older| older.partition.clone()).collect()
    }

    /// A waiter must not be completed early, or ahead of an older eligible waiter.
    fn check_wake_order(&self, at: usize, popped: &Popped) -> Result<(), String> {
        let waiter = &self.waiters[at];
        let timed_out = waiter.deadline <= self.now;
        ensure!(
            timed_out || !popped.messages.is_empty(),
            "empty reply before the timeout: {waiter:?}"
        );
        if timed_out {
            return Ok(());
        }
        let queue = self.queue_of(waiter);
        let wants = |older: &&Waiter| {
            let mut partitions = popped.messages.iter().map(|msg| msg.partition);
            older.queue_id == waiter.queue_id
                && older.group == waiter.group
                && partitions.any(|name| older.partition.as_ref().is_none_or(|p| **p == *name))
        };
        let older = self.waiters[..at].iter().find(wants);
        ensure!(older.is_none(), "{waiter:?} was served before the older {older:?}");
        let window = queue.options.window_buffer;
        if !queue.has_window() || queue.window_since > waiter.parked {
            return Ok(());
        }
        let expected = window_threshold(waiter, window.count);
        let by_time = waiter.first_seen.map_or(MonoTime::NEVER, |seen| {
            if window.ms == 0 { MonoTime::NEVER } else { seen.after_ms(window.ms) }
        });
        // A window counts lingering messages that the pop then finds too old, or cannot lease.
        let passed = queue.rings.iter().flat_map(|ring| &ring.messages).filter(|msg| {
            msg.phase == Phase::Consumed
                && (msg.pushed.after_ms(self.config.linger_ms) <= self.now || !waiter.auto_ack)
                && msg.states[waiter.group] == State::Unread
        });
        ensure!(
            popped.messages.len() + passed.count() >= expected || by_time <= self.now,
            "a window closed with {} of {expected} messages: {waiter:?}",
            popped.messages.len()
        );
        Ok(())
    }
}

impl Queue {
    /// Applies an ack to a lease and returns the outcome.
    fn settle_lease(
        &mut self,
        (at, sequence, group): (usize, u64, usize),
        status: AckStatus,
    ) -> AckOutcome {
        let ring = &mut self.rings[at];
        let index = ring.base.and_then(|base| sequence.checked_sub(base));
        let mut positions = ring.messages.iter();
        let Some(position) = positions.position(|msg| Some(msg.index) == index) else {
            return AckOutcome::Unknown;
        };
        match ring.messages[position].states[group] {
            State::Leased(_) => {}
            State::Pending { deliveries: 1.., .. } if status == AckStatus::Completed => {}
            _ => return AckOutcome::Unknown,
        }
        if status == AckStatus::Completed {
            ring.messages[position].states[group] = State::Done;
            return AckOutcome::Acked;
        }
        self.end_lease(at, position, group, 0)
    }
}

/// Requeues a leased message without consuming an attempt, unless that lease has ended.
fn requeue_leased(ring: &mut Ring, group: usize, message: &Delivered, index: u64) {
    let mut messages = ring.messages.iter_mut();
    let msg = messages.find(|msg| msg.index == index);
    let msg = msg.expect("found above");
    let State::Leased(lease) = msg.states[group] else {
        return;
    };
    if lease.delivery != message.delivery {
        return;
    }
    msg.states[group] = match &mut msg.phase {
        Phase::Live => State::Pending { deliveries: message.attempts - 1, ended_in: 0 },
        Phase::Expired { missed } => {
            *missed = true;
            ring.skipped[group] += 1;
            State::Done
        }
        Phase::Consumed | Phase::Freed => panic!("a lease keeps its message live"),
    };
}

/// The number of messages that closes a waiter's window.
pub(crate) fn window_threshold(waiter: &Waiter, count: u64) -> usize {
    match count as usize {
        0 => waiter.batch,
        count => count.min(waiter.batch),
    }
}
