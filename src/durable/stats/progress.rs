//! Loads the lag and progress of consumer groups, and derives their state.
//!
//! Except for `Failing`, the state depends only on stored rows, so it is right as soon as a broker has started.

use std::sync::Arc;
use std::time::Duration;

use schemars::JsonSchema;
use serde::Serialize;
use tokio_postgres::Row;

use super::sampling::Sampling;
use crate::query::totals::{Blocking, GroupTotals};
use crate::query::{QueryContext, QueryResult};
use crate::storage::Params;

/// A group lags once a message has been available for this many times the stall time.
const LAGGING_FACTOR: u32 = 5;
/// With fewer pending messages, a stuck group is never critical.
const CRITICAL_LAG_MIN: i64 = 5;
/// The same, if the blocking message has had only one delivery, and so may be a long job.
const FIRST_DELIVERY_CRITICAL_LAG_MIN: i64 = 10;

/// Whether a consumer group keeps up. The first variant that applies is reported.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, JsonSchema)]
pub enum GroupState {
    /// In some partition, messages were delivered and none was acked for `QUEEN_STALL_MS`. A first
    /// delivery may also use all of its lease, without extensions.
    Stuck,
    /// All or nearly all recent jobs have failed.
    Failing,
    /// Messages have been available for that long, and the group has received none.
    Idle,
    /// The group makes progress, but a message has been available for five times as long.
    Lagging,
    Stable,
}

/// Selects groups of the requesting tenant.
#[derive(Default)]
pub(crate) struct GroupSelector<'a> {
    pub(crate) queue: Option<&'a str>,
    pub(crate) group: Option<&'a str>,
    /// `LIKE` patterns for the queues that the request may see.
    pub(crate) patterns: Option<&'a [String]>,
    /// Text that the name of the group or of its queue must contain.
    pub(crate) search: Option<&'a str>,
    /// The queue and group after which to start.
    pub(crate) after: (&'a str, &'a str),
    pub(crate) limit: i64,
    pub(crate) offset: i64,
}

impl GroupSelector<'_> {
    /// Returns one entry per group and queue, sorted by queue and then by group.
    pub(crate) fn load(&self, context: &mut QueryContext<'_>) -> QueryResult<Vec<GroupStats>> {
        let rows = self.rows(context, None)?;
        rows.iter().map(|row| GroupStats::from_row(row, context)).collect()
    }

    /// With `partition_ids`, examines only those. They are sorted and belong to the selected queue.
    pub(super) fn rows(
        &self,
        context: &mut QueryContext<'_>,
        partition_ids: Option<&[i64]>,
    ) -> QueryResult<Arc<[Row]>> {
        let sql = include_str!("sql/group_stats.sql");
        let params: Params<'_> = &[
            &context.tenant_uuid(),
            &self.limit,
            &self.offset,
            &self.queue,
            &self.patterns,
            &self.group,
            &self.after.0,
            &self.after.1,
            &partition_ids,
            &context.exact_cost_max(),
            &self.search,
        ];
        match partition_ids {
            Some(_) => context.query_statistics(sql, params).map(Arc::from),
            None => context.query_cached(sql, params),
        }
    }
}

/// A consumer group of one queue, and its statistics.
pub(crate) struct GroupStats {
    pub(crate) name: String,
    pub(crate) queue: String,
    /// The start position: `all`, `new`, or `from` with `from_us`.
    pub(crate) mode: String,
    pub(crate) from_us: Option<i64>,
    pub(crate) created_us: i64,
    pub(crate) conflation: bool,
    /// How long the queue withholds a new message from consumers.
    delay_us: i64,
    is_failing: bool,
    pub(crate) totals: GroupTotals,
    pub(crate) sampling: Option<Sampling>,
}

impl GroupStats {
    fn from_row(row: &Row, context: &mut QueryContext<'_>) -> QueryResult<GroupStats> {
        let queue = context.queue_name(row.try_get("queue")?);
        let mut group = GroupStats {
            name: row.try_get("name")?,
            queue: row.try_get("queue")?,
            mode: row.try_get("mode")?,
            from_us: row.try_get("from_us")?,
            created_us: row.try_get("created_us")?,
            conflation: row.try_get("conflation")?,
            delay_us: row.try_get("delay_us")?,
            is_failing: context.engine().1.queue_meter.is_failing(&queue, row.try_get("id")?),
            totals: GroupTotals::from_row(row)?,
            sampling: None,
        };
        if let Some(queue_id) = row.try_get("large_queue_id")? {
            let sample = context.sample(queue_id, &group.queue);
            let mut sampling = Sampling::of(&sample);
            match sample.groups.get(&group.name) {
                Some(totals) if totals.group_id == group.totals.group_id => group.totals = *totals,
                _ => sampling.partial = true,
            }
            group.sampling = Some(sampling);
        }
        Ok(group)
    }

    /// Whether a stuck group has stopped as a whole, and not just in the partition of a bad message.
    pub(super) fn has_stopped(&self, stall: Duration) -> bool {
        let GroupTotals { lag, blocking, now_us, acked_us, .. } = self.totals;
        let is_retried = blocking.is_some_and(|blocking| blocking.attempts > 1);
        let lag_min = if is_retried { CRITICAL_LAG_MIN } else { FIRST_DELIVERY_CRITICAL_LAG_MIN };
        // Dead letters count as acks, so the time alone would miss an outage once they begin.
        lag >= lag_min && (self.is_failing || duration(now_us - acked_us) >= stall)
    }
}

pub(crate) struct Progress {
    pub(crate) state: GroupState,
    /// How long the group, or its stuck partition, has had work and has acked nothing.
    pub(crate) no_progress: Duration,
}

/// Negative values become zero.
pub(super) fn duration(us: i64) -> Duration {
    Duration::from_micros(us.max(0) as u64)
}

impl Progress {
    pub(crate) fn of(group: &GroupStats, stall: Duration) -> Progress {
        let totals = &group.totals;
        let since = |time_us: i64| duration(totals.now_us - time_us);
        let unacked = totals.blocking.and_then(Blocking::unacked_us).map(since);
        if let Some(no_progress) = unacked.filter(|unacked| *unacked >= stall) {
            return Progress { state: GroupState::Stuck, no_progress };
        }
        // The lag omits a message that expired under its lease, which can still be stuck.
        if totals.lag == 0 {
            let state = if group.is_failing { GroupState::Failing } else { GroupState::Stable };
            return Progress { state, no_progress: Duration::ZERO };
        }
        // Time during which the group had nothing to do, or did not exist, is not held against it.
        let waited = duration(totals.lag_us - group.delay_us);
        let available = waited.min(since(group.created_us));
        let no_progress = available.min(since(totals.acked_us));
        // The last delivery may be in a partition that has yet to be sampled.
        let is_partial = group.sampling.is_some_and(|sampling| sampling.partial);
        let is_idle = no_progress >= stall && since(totals.delivered_us) >= stall && !is_partial;
        // Nor is the time that a job has taken so far, if its lease allows for that.
        let running = totals.running_us.map(since);
        let state = if group.is_failing {
            GroupState::Failing
        } else if is_idle && running.is_none() {
            GroupState::Idle
        } else if available.saturating_sub(running.unwrap_or_default()) > stall * LAGGING_FACTOR {
            GroupState::Lagging
        } else {
            GroupState::Stable
        };
        Progress { state, no_progress }
    }
}
