//! Time in the model: TTL expiry, lease expiry and eligibility for idle collection.

use queen_ephemeral::types::{AckOutcome, Policy, Tier};
use queen_types::MonoTime;

use super::model::{Message, Model, Phase, Queue, Ring, State};

impl Model {
    /// Advances the clock and expires overdue messages and leases.
    pub(crate) fn advance(&mut self, now: MonoTime) {
        assert!(now >= self.now);
        self.now = now;
        self.step += 1;
        self.update_busy();
        let (step, lingers) = (self.step, self.lingers());
        for queue in &mut self.queues {
            for at in 0..queue.rings.len() {
                expire_due(queue, at, now);
                end_due_leases(queue, at, now, step);
            }
            self.totals.dropped.ttl += queue.settle_ttl();
            queue.retire(lingers);
            let messages = queue.rings.iter().flat_map(|ring| &ring.messages);
            let leased = messages.filter(|msg| matches!(msg.phase, Phase::Expired { .. }));
            self.coverage.expired_under_lease += leased.count() as u64;
        }
        self.sum_drops();
    }

    /// Adds the retry drops counted by [`end_due_leases`] to the totals.
    fn sum_drops(&mut self) {
        for queue in &mut self.queues {
            self.totals.dropped.retry += std::mem::take(&mut queue.new_retry_drops);
        }
    }

    /// Updates the `busy` time of queues and rings that have messages or waiters.
    pub(crate) fn update_busy(&mut self) {
        let now = self.now;
        for queue in &mut self.queues {
            let waiters = || self.waiters.iter().filter(|waiter| waiter.queue_id == queue.queue_id);
            if queue.live() > 0 || waiters().next().is_some() {
                queue.busy = now;
            }
            // Closing a wildcard pop's window may touch every partition.
            if queue.has_window() && waiters().any(|waiter| waiter.partition.is_none()) {
                queue.last_use = now;
            }
            for ring in &mut queue.rings {
                let watched =
                    waiters().any(|waiter| waiter.partition.as_ref() == Some(&ring.partition));
                if watched || !ring.is_empty() {
                    ring.busy = now;
                }
            }
        }
    }

    /// Frees the lingering messages of queues that have been idle for the linger period.
    pub(crate) fn expire_lingering(&mut self) {
        let (now, linger_ms) = (self.now, self.config.linger_ms.max(1_000));
        for queue in &mut self.queues {
            if queue.last_use.after_ms(linger_ms) <= now {
                for ring in &mut queue.rings {
                    ring.free_lingering_through(u64::MAX);
                }
            }
        }
    }

    /// The earliest deadline that the broker is required to honour.
    pub(crate) fn next_due(&self) -> MonoTime {
        let mut next = MonoTime::NEVER;
        for waiter in &self.waiters {
            next = next.min(waiter.deadline);
        }
        for queue in &self.queues {
            for msg in queue.rings.iter().flat_map(|ring| &ring.messages) {
                for state in &msg.states {
                    if let State::Leased(lease) = state {
                        next = next.min(lease.deadline);
                    }
                }
                if let Some(ttl_ms) = queue.options.ttl_ms.filter(|_| msg.is_live()) {
                    let tick_us = self.config.ttl_tick_ms * 1_000;
                    let due_us = msg.pushed.ttl_deadline(ttl_ms).as_us();
                    next = next.min(MonoTime::from_us(due_us.next_multiple_of(tick_us)));
                }
            }
        }
        next
    }

    pub(crate) fn may_collect(&self, queue: &Queue) -> bool {
        self.config.idle_ms > 0
            && queue.tier == Tier::Implicit
            && queue.live() == 0
            && self.waiters.iter().all(|waiter| waiter.queue_id != queue.queue_id)
            && (queue.touched.after_ms(self.config.idle_ms) <= self.now
                || (self.is_short && queue.live_groups().all(|group| queue.is_default(group))))
    }

    /// Collection is mandatory one idle period after the queue was last used or busy.
    pub(crate) fn must_collect(&self, queue: &Queue) -> bool {
        let since = queue.touched.max(queue.busy);
        self.may_collect(queue) && since.after_ms(self.config.idle_ms) <= self.now
    }

    pub(crate) fn may_collect_ring(&self, queue: &Queue, ring: &Ring) -> bool {
        let watched = self.waiters.iter().any(|waiter| {
            waiter.queue_id == queue.queue_id && waiter.partition.as_ref() == Some(&ring.partition)
        });
        let is_lossy = queue.options.policy == Policy::DropOldest || queue.options.ttl_ms.is_some();
        let is_shared = queue.live_groups().count() > 1;
        let is_kept = is_held_for_acks(queue, ring) || (!is_lossy && is_promised(queue, ring));
        self.config.idle_ms > 0
            && !(is_shared && is_kept)
            && ring.is_empty()
            && !watched
            && (ring.touched.after_ms(self.config.idle_ms) <= self.now
                || (self.is_short && !(is_shared && is_held_by_name(queue, ring))))
    }

    /// A ring that was kept for a group may outlast the queue's second group by an idle period.
    pub(crate) fn must_collect_ring(&self, queue: &Queue, ring: &Ring) -> bool {
        let since = queue.last_use.max(ring.busy);
        let was_shared = queue.groups.len() > 1;
        self.may_collect_ring(queue, ring)
            && !(was_shared && (is_held_for_acks(queue, ring) || is_promised(queue, ring)))
            && since.after_ms(self.config.idle_ms) <= self.now
    }
}

fn is_held_for_acks(queue: &Queue, ring: &Ring) -> bool {
    let mut groups = queue.groups.iter().zip(&ring.is_held);
    groups.any(|(group, &holds)| holds && group.uses_acks && !group.holds_all)
}

/// Whether a named group holds the ring only by its name.
fn is_held_by_name(queue: &Queue, ring: &Ring) -> bool {
    let mut holders = (0..ring.is_held.len()).filter(|&group| ring.is_held[group]);
    holders.any(|group| !queue.is_default(group) && !queue.groups[group].holds_all)
}

fn is_promised(queue: &Queue, ring: &Ring) -> bool {
    queue.tier == Tier::Declared && is_held_by_name(queue, ring)
}

/// Expires messages at their TTL. Unread and pending messages count as skipped now; leased ones are
/// accounted for when the lease ends.
fn expire_due(queue: &mut Queue, at: usize, now: MonoTime) {
    let (options, ring) = (queue.options, &mut queue.rings[at]);
    for msg in &mut ring.messages {
        if matches!(msg.phase, Phase::Expired { .. } | Phase::Freed) || !msg.is_due(&options, now) {
            continue;
        }
        if msg.phase == Phase::Consumed {
            msg.phase = Phase::Freed;
            continue;
        }
        let mut missed = !ring.is_held.contains(&true);
        for (group, state) in msg.states.iter_mut().enumerate() {
            if matches!(state, State::Unread | State::Pending { .. }) {
                ring.skipped[group] += 1;
                missed = true;
                if *state != State::Unread {
                    *state = State::Done;
                }
            }
        }
        msg.phase = Phase::Expired { missed };
    }
}

fn end_due_leases(queue: &mut Queue, at: usize, now: MonoTime, step: u64) {
    for message in 0..queue.rings[at].messages.len() {
        for group in 0..queue.groups.len() {
            let state = queue.rings[at].messages[message].states[group];
            if let State::Leased(lease) = state
                && lease.deadline <= now
            {
                queue.end_lease(at, message, group, step);
            }
        }
    }
}

impl Queue {
    /// Ends a lease after a timeout or a nack, and returns the outcome of the latter.
    pub(crate) fn end_lease(
        &mut self,
        at: usize,
        message: usize,
        group: usize,
        step: u64,
    ) -> AckOutcome {
        let limit = self.options.retry_limit.max(1);
        let ring = &mut self.rings[at];
        let msg: &mut Message = &mut ring.messages[message];
        let State::Leased(lease) = msg.states[group] else {
            panic!("no lease to end");
        };
        let pending = State::Pending { deliveries: lease.attempts, ended_in: step };
        let spent = lease.attempts >= limit;
        let (state, ended) = match &mut msg.phase {
            Phase::Live if spent => {
                self.drops.retry += 1;
                self.new_retry_drops += 1;
                (State::Done, AckOutcome::Acked)
            }
            Phase::Live => (pending, AckOutcome::Redelivered),
            Phase::Expired { missed } => {
                *missed = true;
                ring.skipped[group] += 1;
                (State::Done, AckOutcome::Acked)
            }
            Phase::Consumed | Phase::Freed => panic!("a lease keeps its message live"),
        };
        msg.states[group] = state;
        ended
    }

    /// Frees expired messages whose last lease has ended. Returns how many a group missed.
    pub(crate) fn settle_ttl(&mut self) -> u64 {
        let mut dropped = 0;
        for msg in self.rings.iter_mut().flat_map(|ring| &mut ring.messages) {
            if let Phase::Expired { missed } = msg.phase
                && !msg.has_leases()
            {
                dropped += u64::from(missed);
                msg.dropped = missed;
                msg.phase = Phase::Freed;
            }
        }
        self.drops.ttl += dropped;
        dropped
    }
}
