//! Loads the per-queue aggregates that most statistics routes are built from.

use std::ops::AddAssign;
use std::sync::Arc;

use schemars::JsonSchema;
use serde::Serialize;
use tokio_postgres::Row;

use super::sampling::Sampling;
use crate::failures::ConsumerError;
use crate::query::samples::QueueSample;
use crate::query::totals::QueueTotals;
use crate::query::{QueryContext, QueryResult, check_row_limit, queue_options};
use crate::storage::{Params, expired_counts_of};
use crate::types::{ExpiredCounts, QueueOptions};

/// Partitions that one statement examines.
pub(super) const PARTITIONS_MAX: i64 = 2_000_000;
/// Cursors that one statement examines, and dead letters that it counts.
pub(super) const ROWS_MAX: i64 = 20_000_000;

/// Message counts by state.
#[derive(Clone, Copy, Default, Serialize, JsonSchema, derive_more::AddAssign)]
#[serde(rename_all = "camelCase")]
pub(super) struct MessageCounts {
    /// Currently stored.
    pub(super) total: i64,
    /// Not yet consumed by the slowest group, including leased messages. Without groups, all.
    pub(super) pending: i64,
    /// Under a live lease. If several groups lease from a partition, the largest lease counts.
    pub(super) processing: i64,
    /// Still stored, but no longer pending: completed, failed for good, expired or skipped.
    pub(super) settled: i64,
    /// Always null, because outcomes are not stored. See `settled`.
    completed: Unknown,
    /// Discarded by a purge, whether consumed or not, but still stored.
    pub(super) purged: i64,
    pub(super) dead_letter: i64,
    /// Next to be delivered to a group, after at least one failure.
    pub(super) failed: i64,
}

/// A count whose key the protocol requires, but which the broker does not have. It is encoded as null.
#[derive(Clone, Copy, Default, Serialize, JsonSchema)]
#[schemars(inline)]
struct Unknown;

impl AddAssign for Unknown {
    fn add_assign(&mut self, _: Unknown) {}
}

impl MessageCounts {
    pub(super) fn new(totals: &QueueTotals, dead_letter: i64) -> MessageCounts {
        MessageCounts {
            total: totals.stored,
            pending: totals.pending.sum,
            processing: totals.processing,
            // A sample reads a group's lag after the totals, so it can include newer messages.
            settled: (totals.stored - totals.pending.sum - totals.purged).max(0),
            completed: Unknown,
            purged: totals.purged,
            dead_letter,
            failed: totals.failed,
        }
    }

    pub(super) fn from_row(row: &Row) -> QueryResult<MessageCounts> {
        let total = row.try_get("stored")?;
        let pending = row.try_get("pending")?;
        let purged = row.try_get("purged")?;
        Ok(MessageCounts {
            total,
            pending,
            processing: row.try_get("processing")?,
            settled: total - pending - purged,
            completed: Unknown,
            purged,
            dead_letter: row.try_get("dead_letters")?,
            failed: row.try_get("failed")?,
        })
    }

    /// Pending messages that are not leased.
    pub(super) fn ready(&self) -> i64 {
        (self.pending - self.processing).max(0)
    }
}

/// A queue and its statistics.
pub(super) struct QueueStats {
    pub(super) id: i64,
    pub(super) name: String,
    /// Empty if the queue has no namespace; likewise `task`.
    pub(super) namespace: String,
    pub(super) task: String,
    pub(super) options: QueueOptions,
    pub(super) created_us: i64,
    pub(super) totals: QueueTotals,
    pub(super) messages: MessageCounts,
    pub(super) expired: ExpiredCounts,
    /// Number of long polls that are waiting on this queue by name.
    pub(super) waiting: usize,
    pub(super) last_error: Option<ConsumerError>,
    pub(super) sampling: Option<Sampling>,
}

/// The namespaces or tasks from `first` to `last`.
#[derive(Clone, Copy)]
pub(super) struct LabelRange<'a> {
    /// `namespace` or `task`.
    pub(super) column: &'static str,
    pub(super) first: &'a str,
    pub(super) last: &'a str,
}

/// Selects queues of the requesting tenant. The default selects all of them.
#[derive(Clone, Copy, Default)]
pub(super) struct QueueSelector<'a> {
    pub(super) name: Option<&'a str>,
    pub(super) namespace: Option<&'a str>,
    pub(super) task: Option<&'a str>,
    pub(super) labels: Option<LabelRange<'a>>,
    /// Counts messages for this group instead of each partition's slowest group.
    pub(super) group: Option<&'a str>,
    pub(super) prefix: Option<&'a str>,
    /// `LIKE` patterns for the queues that the request may see.
    pub(super) patterns: Option<&'a [String]>,
    pub(super) after: Option<&'a str>,
    pub(super) limit: Option<i64>,
    pub(super) offset: i64,
    /// Computes [`QueueTotals::time_lag_us`], which costs an index lookup per lagging partition.
    pub(super) with_time_lag: bool,
    /// Whether the figures accompany a later page of partitions. Such pages share them for a few
    /// seconds, since each would otherwise visit all partitions.
    pub(super) is_for_later_page: bool,
}

impl QueueSelector<'_> {
    /// Returns the selected queues, sorted by name. They no longer count towards the memory limit of
    /// the query, so a caller that loads several pages must reserve what it keeps.
    pub(super) fn load(&self, context: &mut QueryContext<'_>) -> QueryResult<Vec<QueueStats>> {
        let rows = self.rows(context, None)?;
        check_row_limit(&rows)?;
        context.release(&rows);
        rows.iter().map(|row| QueueStats::from_row(row, self.group, context)).collect()
    }

    /// With `partition_ids`, examines only those. They are sorted and belong to the selected queue.
    pub(super) fn rows(
        &self,
        context: &mut QueryContext<'_>,
        partition_ids: Option<&[i64]>,
    ) -> QueryResult<Arc<[Row]>> {
        self.query(context, include_str!("sql/queue_stats.sql"), partition_ids, &[])
    }

    /// Runs a statement that has the parameters of `queue_stats.sql`, followed by `more_params`.
    pub(super) fn query(
        &self,
        context: &mut QueryContext<'_>,
        sql: &'static str,
        partition_ids: Option<&[i64]>,
        more_params: Params<'_>,
    ) -> QueryResult<Arc<[Row]>> {
        let params: Params<'_> = &[
            &context.tenant_uuid(),
            &self.name,
            &self.namespace,
            &self.task,
            &self.group,
            &self.after,
            &self.limit,
            &self.offset,
            &self.with_time_lag,
            &self.prefix,
            &self.patterns,
            &PARTITIONS_MAX,
            &ROWS_MAX,
            &partition_ids,
            &context.exact_cost_max(),
            &self.labels.map(|labels| labels.column),
            &self.labels.map(|labels| labels.first),
            &self.labels.map(|labels| labels.last),
        ];
        let params = &[params, more_params].concat();
        match partition_ids {
            Some(_) => context.query_statistics(sql, params).map(Arc::from),
            None if self.is_for_later_page => context.query_shared(sql, params),
            None => context.query_cached(sql, params),
        }
    }
}

/// The totals of a sample. With a `group`, those that the depth route reports are for that group.
fn sampled_totals(sample: &QueueSample, group: Option<&str>) -> QueueTotals {
    let mut totals = sample.totals;
    match group.map(|name| sample.groups.get(name)) {
        None => {}
        Some(Some(group)) => {
            totals.pending.sum = group.lag;
            totals.processing = group.processing;
            totals.partitions_pending = group.lagging_partitions;
            totals.partitions_ready = group.ready_partitions;
        }
        Some(None) => {
            totals.pending.sum = totals.live;
            totals.processing = 0;
            totals.partitions_pending = totals.partitions_live;
            totals.partitions_ready = totals.partitions_live;
        }
    }
    totals
}

impl QueueStats {
    fn from_row(
        row: &Row,
        group: Option<&str>,
        context: &mut QueryContext<'_>,
    ) -> QueryResult<QueueStats> {
        let id = row.try_get("id")?;
        let name: &str = row.try_get("name")?;
        let sample = row.try_get::<_, bool>("is_large")?.then(|| context.sample(id, name));
        let totals = match &sample {
            Some(sample) => sampled_totals(sample, group),
            None => QueueTotals::from_row(row)?,
        };
        Ok(QueueStats {
            id,
            name: name.to_owned(),
            namespace: row.try_get("namespace")?,
            task: row.try_get("task")?,
            options: queue_options(row)?,
            created_us: row.try_get("created_us")?,
            totals,
            messages: MessageCounts::new(&totals, row.try_get("dead_letters")?),
            expired: expired_counts_of(row)?,
            waiting: context.waiting_pops(name),
            last_error: context.engine().1.queue_meter.last_error(&context.queue_name(name), id),
            sampling: sample.as_deref().map(Sampling::of),
        })
    }
}
