//! Time-driven work: lease and TTL expiry, long-poll timeouts, and cleanup of idle rings
//! (partitions) and queues.
//!
//! The event loop calls [`Shard::run_due`] at [`Shard::next_deadline`]. Commands and messages from
//! other shards also process due deadlines first. `store::schedule` sets those of rings and queues.

use crate::shard::event::{Effect, Event, SLICE_INTERVAL_MS};
use crate::shard::keys::{QueueId, RingId, RingRef};
use crate::shard::partition::Progress;
use crate::shard::store::deadlines::{DeadlineKind, Entry, STALE_STEP_MAX};
use crate::shard::store::kept::is_kept_when_idle;
use crate::shard::{Shard, delivery, lookup};
use crate::types::{Shortage, Tier};
use queen_types::{MonoTime, limits};

impl Shard {
    /// Processes a bounded amount of due work. If more remains, [`Shard::next_deadline`] says when
    /// to continue.
    pub fn run_due(&mut self, now: MonoTime, effects: &mut Vec<Effect>) {
        let event = &mut Event::new(now, effects);
        self.continue_rematch(event);
        self.store.continue_move_scan(event.now);
        self.continue_sweep(event);
        self.continue_reclaiming(event);
        if let Some(tenant) =
            self.memory_check.unfinished.filter(|_| now >= self.memory_check.next_at)
        {
            self.free_memory(event, tenant, 0);
        }
        self.store.traffic().flush_due(now);
        self.store.garbage.free(limits::EXPIRE_STEP_MAX);
        self.run_deadlines_if_due(event);
        self.finish_event(event);
    }

    #[inline(always)]
    pub(crate) fn run_deadlines_if_due(&mut self, event: &mut Event<'_>) {
        if self.is_pause_pending
            || self.store.deadlines.first().is_some_and(|(at, _)| at <= event.now)
        {
            self.run_deadlines(event);
        }
    }

    #[inline(never)]
    fn run_deadlines(&mut self, event: &mut Event<'_>) {
        if self.is_pause_pending && event.now >= self.paused_until {
            self.is_pause_pending = false;
            self.paused_until = event.now.after_ms(SLICE_INTERVAL_MS);
        }
        if event.now < self.paused_until {
            return;
        }
        let mut steps = limits::EXPIRE_STEP_MAX;
        let mut stale_max = STALE_STEP_MAX;
        for _ in 0..limits::DUE_STEP_MAX {
            if !self.drop_stale_deadlines(&mut stale_max) {
                return;
            }
            let Some((_, kind)) = self.store.deadlines.pop_due(event.now) else {
                return;
            };
            match kind {
                DeadlineKind::Wake(serial) => {
                    if let Some(&(waiter_id, _)) = self.store.waiters.find_by_serial(serial) {
                        delivery::on_wake_deadline(&mut self.store, event, waiter_id);
                    }
                }
                DeadlineKind::Timeout(serial) => {
                    if let Some(&(waiter_id, _)) = self.store.waiters.find_by_serial(serial) {
                        delivery::time_out(&mut self.store, event, waiter_id);
                    }
                }
                DeadlineKind::BlockedPush(token) => {
                    if self.retry_blocked(event, token) == Progress::OutOfSteps {
                        return;
                    }
                }
                DeadlineKind::Eviction(generation) => {
                    self.on_eviction_deadline(event, generation);
                    if self.push_steps.removals_left(event.now) == 0 {
                        return self.pause(event.now);
                    }
                }
                DeadlineKind::Unused(generation) => self.on_unused_deadline(event, generation),
                DeadlineKind::Queue(key, _) => self.on_queue_deadline(event, key),
                DeadlineKind::Hibernated(key, _) => {
                    self.store.restore(event.now, key);
                }
                DeadlineKind::Ring(RingRef { key, .. }) => {
                    self.store.rings[key].armed = None;
                    if self.on_ring_deadline(event, key, &mut steps) == Progress::OutOfSteps {
                        self.pause(event.now);
                        self.store.set_ring_deadline(key, event.now.after_ms(SLICE_INTERVAL_MS));
                        return;
                    }
                }
            }
            if event.pop_steps == 0 || steps == 0 {
                // The command that follows in this event must not be interrupted as well.
                event.refill_pop_steps();
                self.pause(event.now);
                return;
            }
        }
    }

    fn pause(&mut self, now: MonoTime) {
        self.paused_until = now.next_us();
        self.is_pause_pending = true;
    }

    /// Each expired message or lease, and each reviewed cursor, consumes one of `steps`.
    fn on_ring_deadline(
        &mut self,
        event: &mut Event<'_>,
        key: RingId,
        steps: &mut usize,
    ) -> Progress {
        let queue = self.store.rings[key].queue;
        let before = *steps;
        let mut progress = delivery::refresh_ring_within(&mut self.store, event, key, steps);
        self.expiry_steps += (before - *steps) as u64;
        if progress == Progress::Finished && self.store.rings[key].lingering().messages > 0 {
            let linger_ms = self.store.settings.linger_ms;
            let is_old = |pushed: MonoTime| pushed.after_ms(linger_ms) <= event.now;
            progress = self
                .store
                .with_ring(key, |ring, _| ring.slots.free_old_lingering(is_old, steps))
                .value;
        }
        self.store.report_ring_use(event.now, key);
        if let Some(shortage) =
            self.store.rings[key].shortage().filter(|_| progress == Progress::Finished)
        {
            progress = self.make_room(event, key, shortage, steps);
        }
        if !self.store.rings[key].cursors.has_dormant() {
            self.expire_cursors(event, key);
        }
        if progress == Progress::OutOfSteps {
            return Progress::OutOfSteps;
        }
        let ring = &self.store.rings[key];
        let touched = ring.touched;
        if self.store.settings.collection_at(self.store.idle_since(event.now, touched)) <= event.now
            && ring.is_idle()
        {
            let rules = self.store.cursor_rules(event.now, queue);
            if !is_kept_when_idle(
                event.now,
                rules,
                &self.store.queues[queue],
                &self.store.rings[key],
            ) {
                self.store.collect_ring(event.now, key);
                return Progress::Finished;
            }
            // This starts another idle period, which must not extend the time that messages linger.
            if !self.store.rings[key].can_shrink() {
                self.store.rings[key].touched = event.now;
            }
        }
        if self.store.settings.shrink_at(touched) <= event.now
            && self.store.rings[key].can_shrink()
            && self.store.with_ring(key, |ring, _| ring.shrink(steps)).value == Progress::OutOfSteps
        {
            return Progress::OutOfSteps;
        }
        *steps = steps.saturating_sub(self.store.rings[key].cursors.awake_count());
        if !self.store.hibernate(event.now, queue) {
            self.store.arm_ring(event.now, key);
        }
        Progress::Finished
    }

    /// Whether the entry's target still exists and is armed for exactly this time.
    #[inline]
    pub(crate) fn is_current(&self, &(at, kind): &Entry) -> bool {
        let armed = match kind {
            DeadlineKind::Ring(RingRef { key, serial }) => {
                let ring = self.store.rings.get(key);
                ring.filter(|ring| ring.serial == serial).and_then(|ring| ring.armed)
            }
            DeadlineKind::Queue(key, generation) => {
                let queue = self.store.queues.get(key);
                queue
                    .filter(|queue| queue.shared.generation() == generation)
                    .and_then(|queue| queue.armed)
            }
            DeadlineKind::Hibernated(key, generation) => {
                let hibernated = self.store.hibernated.get(key);
                hibernated
                    .filter(|hibernated| hibernated.shared.generation() == generation)
                    .map(|hibernated| self.store.restores_at(hibernated))
            }
            DeadlineKind::Wake(serial) => {
                let waiter = self.store.waiters.find_by_serial(serial);
                waiter.and_then(|(_, waiter)| waiter.wake_at)
            }
            DeadlineKind::Timeout(serial) => {
                let waiter = self.store.waiters.find_by_serial(serial);
                waiter.map(|(_, waiter)| waiter.deadline)
            }
            DeadlineKind::Unused(generation) => {
                self.store.unused_timers.by_generation.get(&generation).map(|timer| timer.armed)
            }
            DeadlineKind::BlockedPush(token) => self.blocked.retry_at(token),
            DeadlineKind::Eviction(generation) => self.evictions.due_at(generation),
        };
        armed == Some(at)
    }

    /// Removes up to `stale_max` stale entries from the front, and subtracts their number. Returns
    /// `false` if the first entry is still stale.
    #[inline]
    pub(crate) fn drop_stale_deadlines(&mut self, stale_max: &mut usize) -> bool {
        while let Some(first) = self.store.deadlines.first()
            && !self.is_current(&first)
        {
            if *stale_max == 0 {
                return false;
            }
            *stale_max -= 1;
            self.store.deadlines.pop_due(first.0);
        }
        true
    }

    /// Continues compaction while stale and duplicate entries are certain to be the majority.
    #[inline]
    pub(crate) fn compact_deadlines(&mut self) {
        let tables = self.store.rings.len() + self.store.queues.len() + self.store.hibernated.len();
        let timers = self.blocked.len()
            + self.evictions.len()
            + self.store.unused_timers.by_generation.len();
        let max_current = tables + 2 * self.store.waiters.len() + timers;
        if self.store.deadlines.is_mostly_stale(max_current) {
            let mut deadlines = std::mem::take(&mut self.store.deadlines);
            deadlines.compact(|entry| self.is_current(entry));
            self.store.deadlines = deadlines;
        }
    }

    /// Collects an idle implicit queue, or hibernates a queue that has no local ring.
    fn on_queue_deadline(&mut self, event: &mut Event<'_>, key: QueueId) {
        let queue = &mut self.store.queues[key];
        queue.armed = None;
        if queue.shared.is_dead() {
            // The removal notification is in flight and will clean up.
            return;
        }
        // Declared queues are never collected.
        queue.collects &= queue.shared.configuration().tier != Tier::Declared;
        let collects = queue.collects;
        let touched = self.store.idle_since(event.now, self.store.queues[key].shared.touched());
        let is_due = collects && self.store.settings.collection_at(touched) <= event.now;
        if is_due && lookup::remove_queue(&mut self.store, event, key) {
            return;
        }
        let shared = &self.store.queues[key].shared;
        let shortage_at = shared.shortage_at(Shortage::Payload);
        // Examining a listed queue can cause this deadline, which must not list it again at once.
        let is_examined = self.store.settings.collection_at(shortage_at) > event.now
            && shortage_at >= self.store.settings.collection_at(touched);
        if is_due && !is_examined && shared.length() > 0 {
            self.store
                .registry
                .abandoned()
                .insert(self.store.settings.collection_at(touched), shared);
            // With tenancy, only a push makes room.
            if !self.store.overhead.has_tenancy {
                self.memory_check.unfinished = Some(shared.tenant().id());
            }
        }
        if self.store.queues[key].partitions.len() > 0 || !self.store.hibernate(event.now, key) {
            self.store.arm_queue(if is_due { event.now } else { touched }, key);
        }
    }

    /// The time at which [`Shard::run_due`] should next be called.
    pub fn next_deadline(&self) -> Option<MonoTime> {
        if !self.rematches.is_empty()
            || !self.store.sweeps.is_empty()
            || !self.store.moves.pending.is_empty()
            || !self.store.garbage.is_empty()
            || self.store.reclaimer.has_work()
        {
            return Some(MonoTime::ZERO);
        }
        let deadline = self.store.deadlines.next().map(|at| at.max(self.paused_until));
        let others =
            self.store.changed_queues.flush_at.into_iter().chain(self.store.reclaimer.repeat_at);
        let memory_check = self.memory_check.unfinished.map(|_| self.memory_check.next_at);
        deadline.into_iter().chain(others).chain(memory_check).min()
    }
}
