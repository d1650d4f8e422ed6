//! Has PostgreSQL add up the statistics of many queues, a page of queues at a time.

use tokio_postgres::Row;

use super::store::{MessageCounts, QueueSelector};
use crate::query::totals::Lag;
use crate::query::{QueryContext, QueryResult, check_row_limit};

/// Queues per statement.
const PAGE_QUEUES: i64 = 5_000;

const SQL: &str = concat!(
    "WITH stats AS (",
    include_str!("sql/queue_stats.sql"),
    ")",
    include_str!("sql/queue_sums.sql")
);

/// One kind of lag, over the partitions that have pending messages.
#[derive(Default)]
pub(super) struct LagSpread {
    pub(super) partitions: i64,
    pub(super) sum: f64,
    pub(super) min: Option<i64>,
    pub(super) max: i64,
    /// The mean of each queue that has such partitions, in any order.
    pub(super) means: Vec<f64>,
}

impl LagSpread {
    fn from_row(row: &Row, [sum, min, max, means]: [&str; 4]) -> QueryResult<LagSpread> {
        Ok(LagSpread {
            partitions: row.try_get("partitions_pending")?,
            sum: row.try_get(sum)?,
            min: row.try_get(min)?,
            max: row.try_get(max)?,
            means: row.try_get::<_, Option<_>>(means)?.unwrap_or_default(),
        })
    }

    fn of_queue(lag: Lag, partitions: i64) -> LagSpread {
        if partitions == 0 {
            return LagSpread::default();
        }
        let sum = lag.sum as f64;
        let means = vec![sum / partitions as f64];
        LagSpread { partitions, sum, min: Some(lag.min), max: lag.max, means }
    }

    pub(super) fn add(&mut self, other: &LagSpread) {
        self.partitions += other.partitions;
        self.sum += other.sum;
        self.min = self.min.into_iter().chain(other.min).min();
        self.max = self.max.max(other.max);
        self.means.extend(&other.means);
    }
}

/// The sums of some queues that have the same `key`.
pub(super) struct QueueSums {
    /// See [`Grouping`].
    pub(super) key: String,
    /// The database time at which the sums were computed.
    pub(super) computed_us: i64,
    pub(super) queues: i64,
    pub(super) partitions: i64,
    pub(super) leases: i64,
    pub(super) messages: MessageCounts,
    pub(super) time_lag_us: LagSpread,
    pub(super) offset_lag: LagSpread,
    /// Whether the partitions of a large queue are counted for the first time.
    pub(super) is_partial: bool,
}

impl QueueSums {
    fn from_row(row: &Row, context: &mut QueryContext<'_>) -> QueryResult<QueueSums> {
        let time = ["time_sum", "time_min", "time_max", "time_means"];
        let offset = ["offset_sum", "offset_min", "offset_max", "offset_means"];
        let sums = QueueSums {
            key: row.try_get("key")?,
            computed_us: row.try_get("now_us")?,
            queues: row.try_get("queues")?,
            partitions: row.try_get("partitions")?,
            leases: row.try_get("leases")?,
            messages: MessageCounts::from_row(row)?,
            time_lag_us: LagSpread::from_row(row, time)?,
            offset_lag: LagSpread::from_row(row, offset)?,
            is_partial: false,
        };
        let Some(queue_id) = row.try_get("large_queue_id")? else { return Ok(sums) };
        let sample = context.sample(queue_id, row.try_get("last_name")?);
        let totals = &sample.totals;
        Ok(QueueSums {
            partitions: totals.partitions,
            leases: totals.leases,
            messages: MessageCounts::new(totals, sums.messages.dead_letter),
            time_lag_us: LagSpread::of_queue(totals.time_lag_us, totals.partitions_pending),
            offset_lag: LagSpread::of_queue(totals.pending, totals.partitions_pending),
            is_partial: !sample.is_complete,
            ..sums
        })
    }
}

/// What the key of [`QueueSums`] is.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum Grouping {
    /// The name of the only queue.
    Queue,
    /// The namespace or task, as in [`QueueSelector::labels`]. Without those, the key is empty.
    Label,
}

/// Visits the sums of all selected queues. Several can have the same key. `visit` returns the bytes
/// that it keeps, which count towards the memory limit of the query.
pub(super) fn visit_sums(
    context: &mut QueryContext<'_>,
    selector: QueueSelector<'_>,
    grouping: Grouping,
    mut visit: impl FnMut(QueueSums) -> usize,
) -> QueryResult<()> {
    let mut after = String::new();
    loop {
        let page = QueueSelector { after: Some(&after), limit: Some(PAGE_QUEUES), ..selector };
        let rows = page.query(context, SQL, None, &[&(grouping == Grouping::Queue)])?;
        check_row_limit(&rows)?;
        context.release(&rows);
        let (mut queues, mut last_name) = (0, "");
        for row in rows.iter() {
            let sums = QueueSums::from_row(row, context)?;
            queues += sums.queues;
            last_name = last_name.max(row.try_get("last_name")?);
            context.reserve(visit(sums))?;
        }
        if queues < PAGE_QUEUES {
            return Ok(());
        }
        after = last_name.to_owned();
    }
}
