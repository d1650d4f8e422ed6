//! Figures that are aggregated over partitions. Those of disjoint sets of partitions can be added.

use tokio_postgres::Row;

use super::QueryResult;

/// Lag aggregated over the partitions of a queue that have pending messages.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Lag {
    pub(crate) sum: i64,
    pub(crate) min: i64,
    pub(crate) max: i64,
}

impl Lag {
    fn combined(self, other: Lag) -> Lag {
        let sum = self.sum.saturating_add(other.sum);
        Lag { sum, min: self.min.min(other.min), max: self.max.max(other.max) }
    }
}

/// The columns of `stats/sql/queue_stats.sql` that depend on the partitions.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct QueueTotals {
    pub(crate) partitions: i64,
    /// Partitions with pending messages.
    pub(crate) partitions_pending: i64,
    /// Partitions with pending messages and no live lease.
    pub(crate) partitions_ready: i64,
    pub(crate) partitions_live: i64,
    pub(crate) stored: i64,
    /// Stored messages that a purge has discarded.
    pub(crate) purged: i64,
    /// Stored messages that have not expired.
    pub(crate) live: i64,
    pub(crate) processing: i64,
    pub(crate) failed: i64,
    /// Extrapolated from each partition's newest segment; likewise `bytes`.
    pub(crate) segments: i64,
    pub(crate) bytes: i64,
    pub(crate) leases: i64,
    /// Age of the oldest pending message. Zero unless `QueueSelector::with_time_lag` is set.
    pub(crate) time_lag_us: Lag,
    /// Number of pending messages per partition.
    pub(crate) pending: Lag,
}

impl QueueTotals {
    pub(crate) fn from_row(row: &Row) -> QueryResult<QueueTotals> {
        let lag = |sum: &str, min: &str, max: &str| -> QueryResult<Lag> {
            Ok(Lag { sum: row.try_get(sum)?, min: row.try_get(min)?, max: row.try_get(max)? })
        };
        Ok(QueueTotals {
            partitions: row.try_get("partitions")?,
            partitions_pending: row.try_get("partitions_pending")?,
            partitions_ready: row.try_get("partitions_ready")?,
            partitions_live: row.try_get("partitions_live")?,
            stored: row.try_get("stored")?,
            purged: row.try_get("purged")?,
            live: row.try_get("live")?,
            processing: row.try_get("processing")?,
            failed: row.try_get("failed")?,
            segments: row.try_get("segments")?,
            bytes: row.try_get("bytes")?,
            leases: row.try_get("leases")?,
            time_lag_us: lag("lag_sum_us", "lag_min_us", "lag_max_us")?,
            pending: lag("pending", "pending_min", "pending_max")?,
        })
    }

    pub(crate) fn add(&mut self, other: &QueueTotals) {
        if self.partitions_pending == 0 {
            self.time_lag_us = other.time_lag_us;
            self.pending = other.pending;
        } else if other.partitions_pending > 0 {
            self.time_lag_us = self.time_lag_us.combined(other.time_lag_us);
            self.pending = self.pending.combined(other.pending);
        }
        self.partitions += other.partitions;
        self.partitions_pending += other.partitions_pending;
        self.partitions_ready += other.partitions_ready;
        self.partitions_live += other.partitions_live;
        self.stored += other.stored;
        self.purged += other.purged;
        self.live += other.live;
        self.processing += other.processing;
        self.failed += other.failed;
        self.segments += other.segments;
        self.bytes += other.bytes;
        self.leases += other.leases;
    }
}

/// The message that holds up a group; see `stats/sql/group_stats.sql`. The least takes precedence.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Blocking {
    rank: i64,
    since_us: i64,
    pub(crate) partition_id: i64,
    pub(crate) offset: i64,
    pub(crate) attempts: i64,
}

impl Blocking {
    /// Since when the message has awaited an ack, unless it is within the lease of its first delivery.
    pub(crate) fn unacked_us(self) -> Option<i64> {
        (self.rank == 0).then_some(self.since_us)
    }
}

/// The columns of `stats/sql/group_stats.sql` that depend on the partitions.
#[derive(Clone, Copy, Debug)]
pub(crate) struct GroupTotals {
    pub(crate) group_id: i64,
    /// When the first of the partitions was examined. Ages are measured from this time, so that an
    /// old sample does not make a group look stuck.
    pub(crate) now_us: i64,
    pub(crate) members: i64,
    pub(crate) cursors: i64,
    pub(crate) lagging_partitions: i64,
    pub(crate) ready_partitions: i64,
    pub(crate) lag: i64,
    pub(crate) processing: i64,
    pub(crate) lag_us: i64,
    pub(crate) delivered_us: i64,
    pub(crate) acked_us: i64,
    pub(crate) running_us: Option<i64>,
    pub(crate) blocking: Option<Blocking>,
}

impl GroupTotals {
    pub(crate) fn from_row(row: &Row) -> QueryResult<GroupTotals> {
        let blocking = match row.try_get::<_, Option<Vec<i64>>>("blocking")?.as_deref() {
            Some(&[rank, since_us, partition_id, offset, attempts]) => {
                Some(Blocking { rank, since_us, partition_id, offset, attempts })
            }
            _ => None,
        };
        Ok(GroupTotals {
            group_id: row.try_get("id")?,
            now_us: row.try_get("now_us")?,
            members: row.try_get("members")?,
            cursors: row.try_get("cursors")?,
            lagging_partitions: row.try_get("lagging_partitions")?,
            ready_partitions: row.try_get("ready_partitions")?,
            lag: row.try_get("lag")?,
            processing: row.try_get("processing")?,
            lag_us: row.try_get("lag_us")?,
            delivered_us: row.try_get("delivered_us")?,
            acked_us: row.try_get("acked_us")?,
            running_us: row.try_get("running_us")?,
            blocking,
        })
    }

    pub(crate) fn add(&mut self, other: &GroupTotals) {
        self.members += other.members;
        self.cursors += other.cursors;
        self.lagging_partitions += other.lagging_partitions;
        self.ready_partitions += other.ready_partitions;
        self.lag += other.lag;
        self.processing += other.processing;
        self.lag_us = self.lag_us.max(other.lag_us);
        self.delivered_us = self.delivered_us.max(other.delivered_us);
        self.acked_us = self.acked_us.max(other.acked_us);
        self.running_us = self.running_us.into_iter().chain(other.running_us).min();
        self.blocking = self.blocking.into_iter().chain(other.blocking).min();
    }
}
