//! Fires due timers: appends each timer's message to its queue. The message is appended in the
//! commit that deletes the timer, so a timer fires at most once, and a cancellation is ordered
//! either before or after it.
//!
//! A timer that fails, for example because its queue is full, is retried with backoff and then
//! dead-lettered. A queue is *locked* while a worker task, such as an admin write, operates on it.
//!
//! `engine::dispatch` calls [`Planner::fire_due_timers`] for each step that `engine::ticker`
//! submits, and `plan` fires timers that are already due when they are scheduled. The messages are
//! appended through `queue::push`.

use std::collections::BTreeMap;

use hashbrown::HashSet;

use crate::queue::planner::{Plan, Planner, collect_all};
use crate::queue::push::{Duplicate, IdSource, PushKey, ValidatedPush};
use crate::queue::settle::FailedMessage;
use crate::queue::task::StepOutcome;
use crate::storage::{StateRow, Timer};
use crate::types::{DeadLetterReason, DueKind, DueStep, PayloadError, Record};
use queen_types::limits::TIMER_PAYLOAD_BYTES_MAX;

/// The consumer group recorded for dead-lettered timers.
const TIMER_GROUP: &str = "__timer__";
const ATTEMPTS_MAX: i32 = 5;
const BACKOFF_MIN_US: i64 = 1_000_000;
const BACKOFF_MAX_US: i64 = 60_000_000;

pub(super) fn push_key(timer: &Timer) -> PushKey<'_> {
    PushKey {
        tenant: timer.key.tenant,
        queue: &timer.key.scope,
        partition: &timer.partition,
        transaction_id: &timer.record.transaction_id,
        id_source: IdSource::Client,
        has_ttl: timer.record.ttl_ms().is_some(),
    }
}

impl Planner<'_> {
    /// Fires the earliest due timers. Those of a locked queue or a spooled partition wait, without
    /// delaying the others.
    pub(crate) fn fire_due_timers(&mut self, step: &DueStep) -> Plan<()> {
        let now_us = self.now_us;
        let locked = self.locks.locked_queues();
        if !locked.is_empty() || !self.fires_timers {
            self.cache.note_due(DueKind::Timers, now_us + 1);
        }
        let Some(page) = self.scratch.due_timers.clone() else {
            let scan = self.cache.begin_scan(step, now_us);
            let held = self.cache.held_timers.refresh(&self.settings.spooled);
            return self.spawn_bounded_read(move |store| {
                let page = store.find_due_timers(scan, &locked, &held)?;
                let has_skipped = !locked.is_empty() || !held.is_empty();
                Ok(StepOutcome::resume(move |cache, scratch| {
                    if !has_skipped {
                        cache.end_scan(DueKind::Timers, page.first_due_us(|timer| timer.due_us));
                    }
                    scratch.due_timers = Some(page);
                }))
            });
        };
        let mut timers = self.fireable(page.rows)?;
        if let Some(error) = &step.rejection {
            timers.into_iter().for_each(|timer| self.record_failure(timer, error.clone()));
        } else {
            let deferred = self.take_uncounted(&mut timers)?;
            let pushes = self.validate_pushes(timers.iter().map(push_key))?;
            self.fire_all(timers, &pushes);
            if !deferred.is_empty() {
                // Scan again, in case a deferred request does not fire all of its timers.
                self.cache.note_due(DueKind::Timers, now_us + 1);
                self.needs.deferred_timers = deferred;
            }
        }
        // If the next scan cannot skip the held timers, starting it at once would be a busy loop.
        let earliest_us = if self.cache.held_timers.is_full() { now_us + 1 } else { 0 };
        self.cache.note_due(DueKind::Timers, page.next_due_us.max(earliest_us));
        Ok(())
    }

    /// Fires the timers of one queue that [`Self::take_uncounted`] has deferred.
    pub(crate) fn fire_deferred_timers(&mut self) -> Plan<()> {
        let timers = self.fireable(self.scratch.deferred_timers.clone())?;
        if let Some(timer) = timers.first() {
            // Counting the backlog locks the queue, so later scans skip its timers meanwhile.
            let queue = self.queue(&timer.key.scope)?;
            self.require_backlog(queue)?;
        }
        let pushes = self.validate_pushes(timers.iter().map(push_key))?;
        self.fire_all(timers, &pushes);
        Ok(())
    }

    /// Drops the timers that were cancelled or rescheduled since the scan, and those that must wait.
    fn fireable(&mut self, mut timers: Vec<Timer>) -> Plan<Vec<Timer>> {
        let mut current =
            collect_all(timers.iter().map(|timer| self.state(&timer.key)))?.into_iter();
        timers.retain(|Timer { key, record, .. }| {
            matches!(current.next(), Some(StateRow::Timer(row)) if row.message_id == record.message_id)
                && self.fires_timers
                && self.locks.queue_holder(key.tenant, &key.scope).is_none()
        });
        let count = timers.len();
        timers.retain(|timer| !self.cache.held_timers.hold(timer, &self.settings.spooled));
        if timers.len() < count {
            self.cache.note_due(DueKind::Timers, self.now_us + 1);
        }
        Ok(timers)
    }

    /// Removes and returns, grouped by queue, the timers whose queue must have its backlog counted
    /// to enforce `maxSize`. Counting can take seconds, and must not delay the timers of other
    /// queues.
    fn take_uncounted(&mut self, timers: &mut Vec<Timer>) -> Plan<Vec<Vec<Timer>>> {
        let queues = collect_all(timers.iter().map(|timer| {
            self.tenant = timer.key.tenant;
            self.queue(&timer.key.scope)
        }))?;
        let mut uncounted = BTreeMap::<_, Vec<_>>::new();
        for (timer, key) in std::mem::take(timers).into_iter().zip(queues) {
            let queue = self.cache.queue_mut(key);
            if queue.options().max_size > 0 && queue.count_backlog().is_none() {
                uncounted.entry(key).or_default().push(timer);
            } else {
                timers.push(timer);
            }
        }
        Ok(uncounted.into_values().collect())
    }

    /// Fires `timers`, and deletes those whose transaction id is a duplicate. `pushes` ends with
    /// one entry per timer; any earlier entries are the request's own pushes, which have been
    /// appended.
    pub(super) fn fire_all(&mut self, timers: Vec<Timer>, pushes: &[ValidatedPush]) {
        let first = pushes.len() - timers.len();
        // For each transaction id that a timer has appended, the index of its first occurrence.
        let mut appended = HashSet::new();
        for (index, timer) in (first..).zip(timers) {
            let original = match pushes[index].duplicate {
                Some(Duplicate::OfStored(_)) => None,
                Some(Duplicate::InRequest(original)) => Some(original),
                None => Some(index),
            };
            match original.filter(|original| *original >= first && !appended.contains(original)) {
                Some(original) => {
                    appended.extend(self.fire(timer, pushes[original]).then_some(original))
                }
                None => self.delete_timer(timer.key),
            }
        }
    }

    /// Fires, reschedules or dead-letters one timer. Returns whether its message was appended.
    fn fire(&mut self, timer: Timer, push: ValidatedPush) -> bool {
        if timer.record.encrypted {
            self.batch.keep_encrypted.insert(timer.record.message_id);
        }
        match (self.message_of(&timer), self.check_max_size(&[push])) {
            // An unreadable payload cannot be dead-lettered either, so the timer stays.
            (Err(cause), _) => self.postpone(timer, format!("the payload {}", cause.text())),
            (Ok(record), _) if timer.attempts >= ATTEMPTS_MAX => {
                let failure = FailedMessage {
                    offset: -1,
                    error: timer.last_error.unwrap_or_default(),
                    retries: timer.attempts,
                    reason: DeadLetterReason::Timer,
                };
                self.create_partition(push.partition);
                self.dead_letter(push.partition, TIMER_GROUP, failure, record);
                self.delete_timer(timer.key);
            }
            (Ok(_), Some(error)) => {
                self.events(push.partition.queue).traffic.rejected += 1;
                self.record_failure(timer, error.to_string());
            }
            (Ok(record), None) => {
                self.append_all(&[push], vec![record]);
                self.delete_timer(timer.key);
                return true;
            }
        }
        false
    }

    fn message_of(&self, timer: &Timer) -> Result<Record, PayloadError> {
        let record = self.settings.cipher.decrypt_bytes(timer.location(), timer.record.clone())?;
        // The configured limit may have been lowered since the timer was scheduled.
        let bytes_max = TIMER_PAYLOAD_BYTES_MAX as usize;
        let payload =
            timer.format.decode(&record.payload, bytes_max).map_err(|_| PayloadError::Corrupt)?;
        Ok(Record { created_us: self.now_us, payload, ..record })
    }

    /// Retries later without counting an attempt. Waiting for as long as the timer is overdue
    /// doubles the interval each time.
    fn postpone(&mut self, timer: Timer, error: String) {
        let backoff_us = (self.now_us - timer.deliver_us).clamp(BACKOFF_MIN_US, BACKOFF_MAX_US);
        self.write_timer(Timer {
            last_error: Some(error),
            due_us: self.now_us + backoff_us,
            updated_us: self.now_us,
            ..timer
        });
    }

    /// Counts a failed attempt and reschedules the timer with exponential backoff. After its last
    /// attempt it is due at once, and the next scan dead-letters it.
    fn record_failure(&mut self, timer: Timer, error: String) {
        let attempts = timer.attempts.saturating_add(1);
        let backoff_us = match attempts {
            ATTEMPTS_MAX => 0,
            _ => BACKOFF_MAX_US.min(BACKOFF_MIN_US << timer.attempts.clamp(0, 6)),
        };
        self.write_timer(Timer {
            attempts,
            last_error: Some(error),
            due_us: self.now_us + backoff_us,
            updated_us: self.now_us,
            ..timer
        });
    }
}
