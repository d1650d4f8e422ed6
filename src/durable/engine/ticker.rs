//! Decides when the leader looks for due timers, and for expired keys, messages and queues.
//!
//! Each *step* is an internal request that scans for a bounded number of due rows and processes
//! them. The cache knows the earliest time at which a row can be due: each scan reports it, and
//! writes make it earlier. Nothing runs before that time, so rows that are not due cost nothing. A
//! scan for timers or keys looks only a few seconds ahead, and is then repeated.

use super::scheduler::{RequestOutcome, Scheduler};
use super::{DurableSettings, EngineRequest};
use crate::types::{Command, DueKind, DueStep};
use queen_postgres::DbError;
use queen_types::{RequestId, TenantId};

/// Maximum number of rows per step.
const STEP_ROWS: usize = 512;
const KEY_CLEANUP_INTERVAL_US: i64 = 1_000_000;
const RETRY_US: i64 = 1_000_000;

/// Runs the steps for one kind of row, one at a time.
pub(super) struct Ticker {
    next_step: DueStep,
    /// Minimum time between the starts of two steps, unless due rows remain.
    interval_us: i64,
    /// When the last step started.
    started_us: i64,
    /// The earliest start of the next step; `i64::MAX` while one is running.
    not_before_us: i64,
}

impl Ticker {
    pub(super) fn all(settings: &DurableSettings) -> [Ticker; 5] {
        [
            (DueKind::Timers, settings.timer_tick_us),
            (DueKind::ExpiredMessages, settings.ttl_tick_us),
            (DueKind::UnusedQueues, settings.ttl_tick_us),
            (DueKind::Policies, 0),
            (DueKind::ExpiredKeys, KEY_CLEANUP_INTERVAL_US),
        ]
        .map(|(kind, interval_us)| Ticker {
            next_step: DueStep { kind, rows_max: STEP_ROWS, rejection: None },
            interval_us,
            started_us: 0,
            not_before_us: 0,
        })
    }

    pub(super) fn deadline_us(&self, scheduler: &Scheduler) -> i64 {
        match self.next_step.kind {
            DueKind::Timers if !scheduler.fires_timers => i64::MAX,
            kind => scheduler.cache.next_due_us[kind as usize].max(self.not_before_us),
        }
    }

    /// Submits a step if one is due.
    pub(super) fn start(&mut self, scheduler: &mut Scheduler, now_us: i64) {
        if self.deadline_us(scheduler) <= now_us {
            self.started_us = now_us;
            self.not_before_us = i64::MAX;
            scheduler.cache.next_due_us[self.next_step.kind as usize] = i64::MAX;
            let command = Command::Due(self.next_step.clone());
            scheduler
                .submit(EngineRequest::new(RequestId::NONE, TenantId::DEFAULT, command), now_us);
        }
    }

    /// If the running step has ended, removes its outcome from the scheduler and schedules the
    /// next.
    pub(super) fn finish(&mut self, scheduler: &mut Scheduler, now_us: i64) {
        let step = &mut self.next_step;
        let is_own = |request: &EngineRequest| matches!(&*request.command, Command::Due(other) if other.kind == step.kind);
        let Some((_, outcome)) =
            scheduler.completed.extract_if(.., |(request, _)| is_own(request)).next()
        else {
            return;
        };
        let next_due_us = &mut scheduler.cache.next_due_us[step.kind as usize];
        let was_rejection = step.rejection.take().is_some();
        if let RequestOutcome::Done(None) = outcome {
            let has_backlog = *next_due_us <= self.started_us;
            self.not_before_us = self.started_us + if has_backlog { 0 } else { self.interval_us };
            step.rows_max = STEP_ROWS.min(2 * step.rows_max);
            return;
        }
        *next_due_us = 0;
        self.not_before_us = now_us + RETRY_US;
        if let RequestOutcome::Failed(DbError::Statement { reason, retryable: false, .. }) = outcome
            && !was_rejection
        {
            // Smaller steps isolate the row that PostgreSQL rejects, so that it alone is postponed.
            tracing::warn!(kind = ?step.kind, "cannot process due rows: {reason}");
            step.rejection = (step.rows_max == 1).then_some(reason);
            step.rows_max = step.rows_max.div_ceil(8);
            self.not_before_us = now_us + self.interval_us;
        }
    }
}
