//! Schedules and cancels timers in the engine's cache, and adds the writes to the next commit.
//!
//! The three phases are separate so that transactions can use them too: `validate_timers` reads the
//! existing rows, `check_timers` enforces the limits, and `apply_timers` writes and cannot fail.
//!
//! `engine::dispatch` calls [`Planner::timers`], which runs all three. The reply is sent after the
//! batch has committed. `fire` delivers the timers when they are due.

use bytes::Bytes;

use super::fire::push_key;
use crate::queue::planner::{Plan, Planner, collect_all};
use crate::queue::push::{PushKey, ValidatedPush};
use crate::storage::{StateKey, StateKind, StateRow, Timer};
use crate::types::{Lifetime, Record, Reply, Schedule, TimerAction, TimerOp, TimerResult};
use queen_types::RequestError;

/// The timer changes and results of a request, not yet applied.
#[derive(Default)]
pub(crate) struct ValidatedTimers {
    results: Vec<TimerResult>,
    cancelled: Vec<StateKey>,
    /// Timers to store, which fire later.
    pending: Vec<Timer>,
    /// Timers that fire in this commit, earliest first.
    due: Vec<Timer>,
}

impl ValidatedTimers {
    /// The messages that the caller must validate, after any pushes of its own.
    pub(crate) fn push_keys(&self) -> impl Iterator<Item = PushKey<'_>> {
        self.due.iter().map(push_key)
    }
}

impl Planner<'_> {
    pub(crate) fn timers(&mut self, ops: &[TimerOp]) -> Plan<Result<Reply, RequestError>> {
        let timers = self.validate_timers(ops)?;
        let pushes = self.validate_pushes(timers.push_keys())?;
        self.finish_validation()?;
        Ok(self
            .check_timers(&timers, &pushes)
            .map(|()| Reply::Timers(self.apply_timers(timers, &pushes))))
    }

    pub(crate) fn validate_timers(&mut self, ops: &[TimerOp]) -> Plan<ValidatedTimers> {
        let mut timers = ValidatedTimers::default();
        timers.results = collect_all(ops.iter().map(|op| self.validate_timer(op, &mut timers)))?;
        timers.due.sort_by_key(|timer| timer.due_us);
        Ok(timers)
    }

    fn validate_timer(&mut self, op: &TimerOp, timers: &mut ValidatedTimers) -> Plan<TimerResult> {
        let key = StateKind::Timer.key(self.tenant, &op.queue, &op.key);
        let previous = match self.state(&key)? {
            StateRow::Timer(previous) => Some(previous),
            _ => None,
        };
        let was_pending = previous.is_some();
        let (transaction_id, scheduled) = match &op.action {
            TimerAction::Cancel { transaction_id } => {
                timers.cancelled.push(key);
                (previous.map(|timer| timer.transaction_id).or(transaction_id.clone()), None)
            }
            TimerAction::Schedule(schedule) => {
                let created_us = previous.map_or(self.now_us, |timer| timer.created_us);
                let timer = self.new_timer(key, schedule, created_us)?;
                let scheduled = (timer.record.message_id, timer.deliver_us);
                let is_due = self.fires_timers && timer.due_us <= self.now_us;
                if is_due && !self.cache.held_timers.hold(&timer, &self.settings.spooled) {
                    timers.due.push(timer);
                } else {
                    timers.pending.push(timer);
                }
                (Some(schedule.transaction_id.clone()), Some(scheduled))
            }
        };
        Ok(TimerResult {
            queue: op.queue.clone(),
            key: op.key.clone(),
            was_pending,
            transaction_id,
            scheduled,
        })
    }

    fn new_timer(&mut self, key: StateKey, schedule: &Schedule, created_us: i64) -> Plan<Timer> {
        let deliver_us = (self.now_us + schedule.delay_us).max(0);
        let mut timer = Timer {
            key,
            partition: schedule.partition.clone(),
            record: Record {
                message_id: self.ids.next(self.now_us),
                transaction_id: Bytes::copy_from_slice(schedule.transaction_id.as_bytes()),
                created_us,
                trace_id: None,
                producer: schedule
                    .producer
                    .as_ref()
                    .map(|name| Bytes::copy_from_slice(name.as_bytes())),
                lifetime: Lifetime::of_ttl(schedule.ttl_ms),
                encrypted: false,
                payload: schedule.payload.clone(),
            },
            format: schedule.format,
            deliver_us,
            due_us: deliver_us,
            updated_us: self.now_us,
            attempts: 0,
            last_error: None,
        };
        if self.settings.cipher.has_key() {
            let queue = self.queue(&timer.key.scope)?;
            if self.options(queue).encryption {
                timer.record = self.settings.cipher.encrypt(timer.location(), timer.record.clone());
            }
        }
        Ok(timer)
    }

    /// Rejects the request if a payload would be encrypted twice, or if the tenant's quota would be
    /// exceeded. `pushes` has all messages of the request, including those of due timers.
    pub(crate) fn check_timers(
        &mut self,
        timers: &ValidatedTimers,
        pushes: &[ValidatedPush],
    ) -> Result<(), RequestError> {
        let mut scheduled = timers.pending.iter().chain(&timers.due);
        if let Some(timer) =
            scheduled.find(|timer| timer.record.encrypted && timer.format.client_encrypted)
        {
            return Err(RequestError::TimerEncryptedTwice { queue: timer.key.scope.clone() });
        }
        // A due timer is stored only if its queue is full.
        let may_fail = !timers.due.is_empty() && self.check_max_size(pushes).is_some();
        let due = timers.due.iter().map(|timer| {
            if may_fail { (&timer.key, timer.summary()) } else { (&timer.key, StateRow::Absent) }
        });
        let pending = timers.pending.iter().map(|timer| (&timer.key, timer.summary()));
        let cancelled = timers.cancelled.iter().map(|key| (key, StateRow::Absent));
        self.check_quotas(due.chain(pending).chain(cancelled))
    }

    /// Applies the changes and fires the due timers. `pushes` ends with the validated
    /// [`ValidatedTimers::push_keys`].
    pub(crate) fn apply_timers(
        &mut self,
        timers: ValidatedTimers,
        pushes: &[ValidatedPush],
    ) -> Vec<TimerResult> {
        timers.cancelled.into_iter().for_each(|key| self.delete_timer(key));
        timers.pending.into_iter().for_each(|timer| self.write_timer(timer));
        self.fire_all(timers.due, pushes);
        timers.results
    }
}
