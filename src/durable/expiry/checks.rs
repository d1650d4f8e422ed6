//! Runs the expiry checks that are due.
//!
//! A *check* is a row of `queen.expiry_check` that says when to examine a queue, a partition or a
//! range of messages for expiry; see [`CheckSubject`]. It is deleted or rescheduled in the same
//! commit as the changes that it causes.
//!
//! `engine::dispatch` calls [`Planner::run_checks`] for each step that `engine::ticker` submits. A
//! worker reads the due checks, and the next call passes them to `queue::expire`, `queue::overflow`
//! or `unused`.
//!
//! With tenancy, tenants take turns within a step, and a step also takes the earliest checks of each
//! tenant if the scan lags. One tenant's backlog thus does not delay the others.

use std::collections::BTreeSet;

use hashbrown::HashMap;

use crate::cache::QueueKey;
use crate::queue::planner::{Blocked, ExpiryPlan, Plan, Planner};
use crate::queue::task::StepOutcome;
use crate::storage::{BacklogPage, CheckSubject, DueScan, ExpiryCheck, Store, last_if_lagging};
use crate::types::{DueKind, DueStep};
use queen_postgres::DbError;
use queen_types::lower_limit;

/// How long checks are postponed after PostgreSQL has rejected their commit.
const REJECTED_RETRY_US: i64 = 60_000_000;
/// One call stops reading checks once they cover this many partitions. The last page may exceed it.
const STEP_PARTITIONS: usize = 2_048;
/// With tenancy, a step ends after this time, so that the checks that have become due get a turn.
const STEP_DURATION_US: i64 = 500_000;

impl Planner<'_> {
    /// Reads a page of due checks on a worker, and runs them when the request is planned again.
    /// Returns `Blocked` while some remain because they need a load or the batch has reached its
    /// limit of work.
    pub(crate) fn run_checks(&mut self, step: &DueStep) -> Plan<()> {
        let Some(mut checks) = self.scratch.checks.take() else {
            let kind = step.kind;
            let scan = self.cache.begin_scan(step, self.now_us);
            let takes_turns = self.settings.has_tenancy && kind == DueKind::ExpiredMessages;
            let after_queue_id = takes_turns.then_some(self.cache.checks_after_queue_id);
            self.scratch.checks_until_us = takes_turns.then_some(self.now_us + STEP_DURATION_US);
            return self
                .spawn_bounded_read(move |store| read_checks(store, kind, scan, after_queue_id));
        };
        let count_before = checks.len();
        self.traffic().queues_expired += std::mem::take(&mut self.scratch.queues_expired);
        checks.retain(|(check, partitions)| {
            self.tenant = check.queue.tenant;
            if self.batch.has_spent_expiry() || self.needs.task.is_some() {
                return true;
            }
            let next_us = match (step.rejection.is_some(), self.now_us) {
                (true, now_us) => Some(now_us + REJECTED_RETRY_US),
                (false, now_us) => match self.run_check(check, partitions) {
                    Ok(next_us) => next_us,
                    // Retry later if another request locks the queue, so other checks proceed.
                    Err(_) if self.needs.predecessor.take().is_some() => {
                        Some(now_us + self.settings.ttl_tick_us)
                    }
                    // Out of budget: requeue the check behind the others that are due.
                    Err(_)
                        if matches!(check.subject, CheckSubject::Head(_))
                            && self.batch.has_spent_expiry() =>
                    {
                        Some(now_us)
                    }
                    Err(_) => return true,
                },
            };
            self.batch.writes.checks.entry(check.clone()).or_insert(false);
            if let Some(due_us) = next_us {
                self.cache.note_due(step.kind, due_us);
                if due_us <= self.now_us {
                    self.cache.note_backlog(step.kind);
                }
                self.batch.writes.checks.insert(ExpiryCheck { due_us, ..check.clone() }, true);
            }
            false
        });
        if (1..count_before).contains(&checks.len())
            && self.needs.task.is_none()
            && self.scratch.checks_until_us.is_some_and(|until_us| until_us <= self.now_us)
        {
            // The remaining checks are still stored, so the next step reads them again.
            self.cache.note_backlog(step.kind);
            checks.clear();
        }
        self.scratch.checks.insert(checks).is_empty().then_some(()).ok_or(Blocked)
    }

    /// Runs one check. Returns the time at which it must run again, or `None` to delete it.
    fn run_check(
        &mut self,
        check: &ExpiryCheck,
        partitions: &BacklogPage,
    ) -> ExpiryPlan<Option<i64>> {
        let queue = self.queue(&check.queue.name)?;
        let Some(row) = self.cache.queue(queue).row.as_ref().filter(|row| row.id == check.queue_id)
        else {
            self.cache.activity.queues.remove(&check.queue_id);
            return Ok(None);
        };
        match check.subject {
            CheckSubject::Unused => Ok(self.delete_if_unused(&row.clone())?),
            CheckSubject::Overflow => self.trim_overflow(queue).map(|()| None),
            CheckSubject::Head(id) => self.check_head(queue, id),
            CheckSubject::Segment { partition_id, start, end } => {
                let Some(partition) = self.partition_in(queue, partition_id)? else {
                    return Ok(None);
                };
                self.record_consumed(partition, end);
                self.expire_range(partition, start..end)
            }
            CheckSubject::Rewound { partition_id, start } => {
                if let Some(partition) = self.partition_in(queue, partition_id)? {
                    self.expire_rewound(partition, start)?;
                }
                Ok(None)
            }
            CheckSubject::Partitions { .. } | CheckSubject::RewoundPartitions { .. } => {
                self.schedule_page(queue, &check.subject, partitions);
                self.cache.note_due(check.kind(), 0);
                Ok(None)
            }
        }
    }

    /// Schedules a check for each partition of a page, and one for the next page.
    fn schedule_page(&mut self, queue: QueueKey, subject: &CheckSubject, page: &BacklogPage) {
        let is_rewound = matches!(subject, CheckSubject::RewoundPartitions { .. });
        let partitions = page.partition_ids.iter().map(|&partition_id| {
            if is_rewound {
                CheckSubject::Rewound { partition_id, start: 0 }
            } else {
                CheckSubject::Head(partition_id)
            }
        });
        let rest = page.continue_after.clone().map(|after| {
            if is_rewound {
                CheckSubject::RewoundPartitions { after }
            } else {
                CheckSubject::Partitions { after }
            }
        });
        for subject in partitions.chain(rest) {
            self.schedule_check(queue, subject, self.now_us);
        }
    }

    /// Expires the oldest messages of partition `id`. Returns the time of its next check, if any.
    fn check_head(&mut self, queue: QueueKey, id: i64) -> ExpiryPlan<Option<i64>> {
        let Some(partition) = self.partition_in(queue, id)? else {
            return Ok(None);
        };
        let next_due_us =
            self.expire_head(partition)?.filter(|_| self.options(queue).ttl().has_queue_ttl());
        let lease_end_us = self.dispose_deferred(partition, None)?;
        self.record_consumed(partition, i64::MAX);
        self.cache.partition_mut(partition).has_head_check = next_due_us.is_some();
        Ok(lower_limit(next_due_us, lease_end_us))
    }
}

/// Reads a page of checks, and the partitions that each [`CheckSubject::Partitions`] covers.
/// `after_queue_id` is where the search for each tenant's checks continues, if tenants take turns.
fn read_checks(
    store: &mut dyn Store,
    kind: DueKind,
    scan: DueScan,
    mut after_queue_id: Option<i64>,
) -> Result<StepOutcome, DbError> {
    let mut page = store.find_due_checks(kind, scan)?;
    let first_due_us = page.first_due_us(|check| check.due_us);
    if let Some(after_queue_id) = &mut after_queue_id {
        if let Some(last) = last_if_lagging(&page, scan) {
            let rest = DueScan { from_us: last.due_us, ..scan };
            let mut found = store.find_checks_by_tenant(rest, *after_queue_id)?;
            *after_queue_id = found.after_queue_id;
            let known = BTreeSet::from_iter(&page.rows);
            found.checks.retain(|check| !known.contains(check));
            page.rows.append(&mut found.checks);
        }
        page.rows = interleave_tenants(page.rows);
    }
    let mut checks = Vec::new();
    let mut partitions = 0;
    let mut next_due_us = page.next_due_us;
    for check in page.rows {
        if partitions >= STEP_PARTITIONS {
            next_due_us = next_due_us.min(check.due_us);
            break;
        }
        let found = check.scan_partitions(store)?;
        partitions += found.partition_ids.len();
        checks.push((check, found));
    }
    Ok(StepOutcome::resume(move |cache, scratch| {
        cache.end_scan(kind, first_due_us);
        cache.note_due(kind, next_due_us);
        cache.checks_after_queue_id = after_queue_id.unwrap_or(cache.checks_after_queue_id);
        scratch.checks = Some(checks);
    }))
}

/// Orders checks round-robin by tenant, and keeps the order of each tenant's checks.
fn interleave_tenants(checks: Vec<ExpiryCheck>) -> Vec<ExpiryCheck> {
    let mut counts = HashMap::new();
    let mut ranked = Vec::from_iter(checks.into_iter().map(|check| {
        let count = counts.entry(check.queue.tenant).or_insert(0_usize);
        *count += 1;
        (*count, check)
    }));
    ranked.sort_by_key(|(rank, _)| *rank);
    ranked.into_iter().map(|(_, check)| check).collect()
}
