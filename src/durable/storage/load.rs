//! The PostgreSQL implementation of [`Store`].
//!
//! Bulk statements take their keys as arrays and tag each result row with the 1-based position of
//! its key, `n`. They look every key up by index: `OFFSET 0` keeps PostgreSQL's planner from
//! turning that into a join.
//!
//! The engine's workers call these methods for cache loads and tasks, and the scheduler takes the
//! results. The retention thread uses them too.

use bytes::Bytes;
use hashbrown::HashMap;
use tokio_postgres::Row;
use uuid::Uuid;

use super::connection::{LOAD_TIMEOUT_MS, READ_BYTES_MAX};
use super::expiry::{ExpiredOffsets, ExpiryCheck, expired_counts_of};
use super::lease_id::lease_scope;
use super::*;
use crate::types::{
    Cancellation, Deliveries, DueKind, HEADER_BYTES, Replay, SpoolReplayResult, StartPosition,
    segment_of_header,
};
use queen_postgres::DbError;
use queen_types::TenantId;
use queen_types::limits::{GROUPS_MAX, SPOOL_POSITIONS_MAX};

/// Bytes of each range that are read with priority, and the limit for read-ahead.
const READ_SMALL_BYTES: i64 = 128 << 10;
const DUE_TIMER_BYTES_MAX: i64 = 4 << 20;
/// Rows and bytes that the tenants share equally, in addition to a page that lags. One tenant's
/// backlog of due rows thus does not delay the others.
const SHARED_DUE_ROWS: i64 = 256;
const SHARED_TIMER_BYTES: i64 = 1 << 20;
/// Queues that one search for the checks of each tenant examines.
const SHARED_CHECK_QUEUES: i64 = 2_048;
/// A page lags if it leaves rows that are overdue by this much.
const LAG_US: i64 = 100_000;
/// How far a scan looks for the next due row. Cancelled timers and rewritten keys leave dead index
/// entries in the future, which each scan would otherwise read until they are vacuumed.
const LOOKAHEAD_US: i64 = 10_000_000;
const BACKLOG_PAGE_PARTITIONS: i64 = 2_048;
/// With this many groups or fewer, a partition is read with its cursors to save pops a round trip.
const FEW_GROUPS_MAX: i64 = 4;
/// Consumer groups and stream queries after which a read of queues defers the remaining ones.
const LOAD_GROUPS_MAX: i64 = 16_384;

fn column<'a, K, V>(keys: &'a [K], value: impl Fn(&'a K) -> V) -> Vec<V> {
    keys.iter().map(value).collect()
}

/// The last row of a page that lags. A scan with a reduced size isolates a row that PostgreSQL
/// rejects, and must not get further rows.
pub(crate) fn last_if_lagging<T>(page: &DuePage<T>, scan: DueScan) -> Option<&T> {
    let lags = page.next_due_us <= scan.now_us - LAG_US;
    page.rows.last().filter(|_| lags && scan.rows_max as i64 >= SHARED_DUE_ROWS)
}

impl Storage {
    /// Runs a bulk statement, and converts the rows of each key.
    fn bulk<K, T>(
        &mut self,
        sql: &str,
        keys: &[K],
        params: Params<'_>,
        convert: impl Fn(&K, Vec<Row>) -> Result<T, DbError>,
    ) -> Result<Vec<T>, DbError> {
        let mut by_key = column(keys, |_| Vec::new());
        for row in self.query(sql, params, LOAD_TIMEOUT_MS)? {
            by_key[row.try_get::<_, i64>(0)? as usize - 1].push(row);
        }
        keys.iter().zip(by_key).map(|(key, rows)| convert(key, rows)).collect()
    }

    fn load_segments(
        &mut self,
        reads: &[SegmentRead],
        message_bytes_max: Option<i32>,
    ) -> Result<Vec<SegmentLoad>, DbError> {
        let params: Params<'_> = &[
            &column(reads, |read| read.partition_id),
            &column(reads, |read| read.start),
            &column(reads, |read| read.required_end),
            &column(reads, |read| read.end),
            &(self.read_bytes.min(READ_BYTES_MAX) as i64),
            &READ_SMALL_BYTES,
            &message_bytes_max,
        ];
        self.bulk(include_str!("sql/load/segments.sql"), reads, params, |read, rows| {
            let first_offset: Option<i64> = rows[0].try_get("first_offset")?;
            let mut segments = Vec::with_capacity(rows.len());
            for row in rows {
                if let Some(start) = row.try_get::<_, Option<i64>>("base_offset")? {
                    let end = start.saturating_add(row.try_get::<_, i32>("count")?.into());
                    let payload: Option<&[u8]> = row.try_get("payload")?;
                    let is_truncated: bool = row.try_get("is_truncated")?;
                    let convert =
                        if is_truncated { segment_of_header } else { Bytes::copy_from_slice };
                    segments.push((start..end, payload.map(convert)));
                }
            }
            segments.sort_by_key(|(range, _)| range.start);
            Ok(SegmentLoad::new(read, first_offset.unwrap_or(0), segments))
        })
    }
}

impl Store for Storage {
    fn load_queues(
        &mut self,
        keys: &[QueueName],
    ) -> Result<Vec<Result<QueueLoad, DbError>>, DbError> {
        let tenants = column(keys, |key| key.tenant.as_uuid());
        let names = column(keys, |key| &*key.name);
        let params: Params<'_> = &[&tenants, &names, &LOAD_GROUPS_MAX];
        self.bulk(include_str!("sql/load/queues.sql"), keys, params, |key, rows| {
            Ok(queue_of(key, &rows[0]))
        })
    }

    fn load_partitions(
        &mut self,
        keys: &[PartitionLookup],
    ) -> Result<Vec<Option<PartitionRow>>, DbError> {
        let columns = keys.iter().map(|key| match key {
            PartitionLookup::Id(id) => (*id, None),
            PartitionLookup::Name { queue_id, name } => (*queue_id, Some(&**name)),
        });
        let (ids, names): (Vec<_>, Vec<_>) = columns.unzip();
        self.bulk(
            include_str!("sql/load/partitions.sql"),
            keys,
            &[&ids, &names, &FEW_GROUPS_MAX],
            |_, rows| partition_of(&rows),
        )
    }

    fn load_cursors(
        &mut self,
        reads: &[CursorRead],
    ) -> Result<Vec<Vec<(i64, CursorState)>>, DbError> {
        let params: Params<'_> =
            &[&column(reads, |read| read.partition_id), &column(reads, |read| read.group_id)];
        self.bulk(include_str!("sql/load/cursors.sql"), reads, params, |_, rows| cursors_of(&rows))
    }

    fn load_state(&mut self, keys: &[StateKey]) -> Result<Vec<StateRow>, DbError> {
        let params: Params<'_> = &[
            &column(keys, |key| key.kind as i32),
            &column(keys, |key| key.tenant.as_uuid()),
            &column(keys, |key| &*key.scope),
            &column(keys, |key| &*key.name),
        ];
        self.bulk(include_str!("sql/load/state.sql"), keys, params, |key, rows| {
            rows.first().map_or(Ok(StateRow::Absent), |row| StateRow::from_row(key.kind, row))
        })
    }

    fn find_due_timers(
        &mut self,
        scan: DueScan,
        skipped_queues: &[QueueName],
        skipped_partitions: &[SkippedPartition],
    ) -> Result<DuePage<Timer>, DbError> {
        // The skipped future timers could be many, and the caller scans again soon.
        let skips_none = skipped_queues.is_empty() && skipped_partitions.is_empty();
        let end_us = scan.now_us + if skips_none { LOOKAHEAD_US } else { 1 };
        let tenants = column(skipped_queues, |queue| queue.tenant.as_uuid());
        let names = column(skipped_queues, |queue| &*queue.name);
        let partition_tenants = column(skipped_partitions, |one| one.queue.tenant.as_uuid());
        let partition_queues = column(skipped_partitions, |one| &*one.queue.name);
        let partitions = column(skipped_partitions, |one| &*one.name);
        let params: Params<'_> = &[
            &scan.now_us,
            &(scan.rows_max as i64),
            &DUE_TIMER_BYTES_MAX,
            &tenants,
            &names,
            &scan.from_us,
            &end_us,
            &partition_tenants,
            &partition_queues,
            &partitions,
        ];
        let rows = self.read(include_str!("sql/load/due_timers.sql"), params)?;
        let mut page = DuePage::from_rows(&rows, Timer::from_row)?.ending_at(end_us);
        if let Some(last) = last_if_lagging(&page, scan) {
            let params: Params<'_> = &[
                &scan.now_us,
                &SHARED_DUE_ROWS,
                &SHARED_TIMER_BYTES,
                &tenants,
                &names,
                &last.due_us,
                &last.record.message_id,
                &partition_tenants,
                &partition_queues,
                &partitions,
            ];
            let rows = self.read(include_str!("sql/load/due_timers_by_tenant.sql"), params)?;
            for row in &rows {
                page.rows.push(Timer::from_row(row)?);
            }
        }
        Ok(page)
    }

    fn find_expired_keys(&mut self, scan: DueScan) -> Result<DuePage<(i64, StateKey)>, DbError> {
        let rows_max = scan.rows_max as i64;
        let end_us = scan.now_us + LOOKAHEAD_US;
        let rows = self.read(
            include_str!("sql/load/expired_keys.sql"),
            &[&scan.now_us, &rows_max, &scan.from_us, &end_us],
        )?;
        let convert =
            |row: &Row| Ok((row.try_get("due_us")?, StateKind::Kv.key_of(row, "namespace")?));
        let mut page = DuePage::from_rows(&rows, convert)?.ending_at(end_us);
        if let Some(&(last_us, _)) = last_if_lagging(&page, scan) {
            let sql = include_str!("sql/load/expired_keys_by_tenant.sql");
            for row in &self.read(sql, &[&scan.now_us, &SHARED_DUE_ROWS, &last_us])? {
                page.rows.push(convert(row)?);
            }
        }
        Ok(page)
    }

    fn find_due_checks(
        &mut self,
        kind: DueKind,
        scan: DueScan,
    ) -> Result<DuePage<ExpiryCheck>, DbError> {
        let rows = self.read(
            include_str!("sql/load/due_checks.sql"),
            &[&(kind as i32), &scan.now_us, &(scan.rows_max as i64), &scan.from_us],
        )?;
        DuePage::from_rows(&rows, ExpiryCheck::from_row)
    }

    fn find_checks_by_tenant(
        &mut self,
        scan: DueScan,
        after_queue_id: i64,
    ) -> Result<TenantChecks, DbError> {
        let sql = include_str!("sql/load/queue_range_end.sql");
        let ends = self.read(sql, &[&after_queue_id, &SHARED_CHECK_QUEUES])?;
        let last_queue_id: Option<i64> = ends.first().map(|row| row.try_get("id")).transpose()?;
        let params: Params<'_> = &[
            &(DueKind::ExpiredMessages as i32),
            &scan.from_us,
            &scan.now_us,
            &after_queue_id,
            &last_queue_id.unwrap_or(i64::MAX),
            &SHARED_DUE_ROWS,
        ];
        let rows = self.read(include_str!("sql/load/due_checks_by_tenant.sql"), params)?;
        let checks = rows.iter().map(ExpiryCheck::from_row).collect::<Result<_, _>>()?;
        Ok(TenantChecks { checks, after_queue_id: last_queue_id.unwrap_or(0) })
    }

    fn find_queue_checks(
        &mut self,
        scan: CheckScan,
        rows_max: usize,
    ) -> Result<DuePage<ExpiryCheck>, DbError> {
        let rows = self.read(
            include_str!("sql/load/queue_checks.sql"),
            &[&scan.queue_id, &scan.until_us, &(rows_max as i64)],
        )?;
        DuePage::from_rows(&rows, ExpiryCheck::from_row)
    }

    fn find_partition_owners(&mut self, ids: &[i64]) -> Result<Vec<Option<QueueName>>, DbError> {
        self.bulk(include_str!("sql/load/partition_owners.sql"), ids, &[&ids], |_, rows| {
            rows.first().map(QueueName::from_row).transpose()
        })
    }

    fn read_segments(&mut self, reads: &[SegmentRead]) -> Result<Vec<SegmentLoad>, DbError> {
        self.load_segments(reads, None)
    }

    fn read_headers(&mut self, reads: &[SegmentRead]) -> Result<Vec<SegmentLoad>, DbError> {
        self.load_segments(reads, Some(HEADER_BYTES as i32))
    }

    fn read_hashes(&mut self, ranges: &[OffsetRange]) -> Result<Vec<Vec<HashRow>>, DbError> {
        let ids = column(ranges, |range| range.partition_id);
        let starts = column(ranges, |range| range.start);
        let ends = column(ranges, |range| range.end);
        let hashes_of = |row: Row| {
            Ok(HashRow {
                base_offset: row.try_get("base_offset")?,
                created_us: row.try_get("created_us")?,
                hashes: Bytes::copy_from_slice(row.try_get("hashes")?),
            })
        };
        self.bulk(
            include_str!("sql/load/hashes.sql"),
            ranges,
            &[&ids, &starts, &ends],
            |_, rows| rows.into_iter().map(hashes_of).collect(),
        )
    }

    fn scan_backlog(&mut self, scans: &[BacklogScan]) -> Result<Vec<BacklogPage>, DbError> {
        let params: Params<'_> = &[
            &column(scans, |scan| scan.queue_id),
            &column(scans, |scan| scan.group_id),
            &column(scans, |scan| &*scan.after),
            &BACKLOG_PAGE_PARTITIONS,
        ];
        self.bulk(include_str!("sql/load/backlog_page.sql"), scans, params, |_, rows| {
            Ok(BacklogPage {
                partition_ids: rows[0].try_get("partition_ids")?,
                continue_after: rows[0].try_get("continue_after")?,
            })
        })
    }

    fn count_backlog(&mut self, queue_id: i64) -> Result<i64, DbError> {
        let rows =
            self.query(include_str!("sql/load/backlog_count.sql"), &[&queue_id], TASK_TIMEOUT_MS)?;
        Ok(rows[0].try_get(0)?)
    }

    fn load_discovery(
        &mut self,
        selector: &Selector,
        after: &QueuePosition,
    ) -> Result<DiscoveryLoad, DbError> {
        let params: Params<'_> = &[
            &selector.tenant.as_uuid(),
            &&*selector.namespace,
            &&*selector.task,
            &&*selector.group,
            &&*after.task,
            &&*after.name,
            &(DISCOVERY_PAGE_QUEUES as i64),
            &selector.like_patterns(),
        ];
        let row = &self.read(include_str!("sql/load/discovery.sql"), params)?[0];
        let first_pop = Option::zip(row.try_get("since_us")?, row.try_get("excepted")?);
        let tasks: Vec<&str> = row.try_get("tasks")?;
        let names: Vec<&str> = row.try_get("names")?;
        let queues = tasks
            .into_iter()
            .zip(names)
            .map(|(task, name)| QueuePosition { task: task.into(), name: name.into() });
        Ok(DiscoveryLoad {
            row: first_pop.map(|(since_us, excepted)| DiscoveryRow { since_us, excepted }),
            is_recorded: row.try_get("is_recorded")?,
            queues: queues.collect(),
        })
    }

    fn load_matching_groups(
        &mut self,
        keys: &[QueueLabels],
    ) -> Result<Vec<Option<Vec<MatchingGroup>>>, DbError> {
        let params: Params<'_> = &[
            &column(keys, |key| key.queue.tenant.as_uuid()),
            &column(keys, |key| &*key.queue.name),
            &column(keys, |key| &*key.namespace),
            &column(keys, |key| &*key.task),
            &(GROUPS_MAX as i64),
            &LOAD_GROUPS_MAX,
        ];
        let sql = include_str!("sql/load/matching_groups.sql");
        let lists: Vec<Vec<MatchingGroup>> =
            self.bulk(sql, keys, params, |_, rows| rows.iter().map(matching_group_of).collect())?;
        // The list that reaches the limit may be incomplete.
        let mut total = 0;
        Ok(Vec::from_iter(lists.into_iter().map(|groups| {
            total += groups.len() as i64;
            (total < LOAD_GROUPS_MAX).then_some(groups)
        })))
    }

    fn find_leases(&mut self, keys: &[LeaseLookup]) -> Result<Vec<Vec<LeasedCursor>>, DbError> {
        let scopes = column(keys, |key| lease_scope(key.lease_id));
        let params: Params<'_> = &[
            &column(keys, |key| key.lease_id),
            &column(&scopes, |scope| scope.map(|scope| scope.group_id)),
            &column(&scopes, |scope| scope.map(|scope| scope.is_multi_queue)),
            &column(keys, |key| key.tenant.map(|tenant| tenant.as_uuid())),
        ];
        let mut leases: HashMap<Uuid, Vec<LeasedCursor>> = HashMap::new();
        for row in self.read(include_str!("sql/load/lease.sql"), params)? {
            let cursor = LeasedCursor { partition_id: row.try_get(1)?, group_id: row.try_get(2)? };
            leases.entry(row.try_get::<_, Uuid>(0)?).or_default().push(cursor);
        }
        Ok(column(keys, |key| leases.get(&key.lease_id).cloned().unwrap_or_default()))
    }

    fn find_dead_letters(
        &mut self,
        tenant: TenantId,
        replay: &Replay,
        cancellation: &Cancellation,
    ) -> Result<DeadLetterPage, DbError> {
        dead_letters::find(self, tenant.as_uuid(), replay, cancellation)
    }

    fn spool_position(&mut self, spool_id: Uuid) -> Result<u64, DbError> {
        let sql = include_str!("sql/load/spool_position.sql");
        let expired = SpoolReplayResult::EXPIRED_POSITION as i64;
        let rows = self.read(sql, &[&spool_id, &SPOOL_POSITIONS_MAX, &expired])?;
        Ok(rows[0].try_get::<_, i64>(0)? as u64)
    }

    fn read(&mut self, sql: &str, params: Params<'_>) -> Result<Vec<Row>, DbError> {
        self.query(sql, params, LOAD_TIMEOUT_MS)
    }

    fn write(&mut self, sql: &str, params: Params<'_>) -> Result<Vec<Row>, DbError> {
        self.fenced_query(sql, params)
    }

    fn register_group(&mut self, group: &NewGroup) -> Result<(), DbError> {
        self.commit_group(group)
    }
}

fn queue_of(key: &QueueName, row: &Row) -> Result<QueueLoad, DbError> {
    let ids: Vec<i64> = row.try_get("group_ids")?;
    let names: Vec<&str> = row.try_get("group_names")?;
    let mut load = QueueLoad {
        queue: None,
        groups: ids.into_iter().zip(names.into_iter().map(Into::into)).collect(),
        conflated_groups: row.try_get("conflated_groups")?,
        stream_queries: std::iter::zip(
            row.try_get::<_, Vec<i64>>("query_ids")?,
            row.try_get::<_, Vec<Box<str>>>("query_names")?,
        )
        .collect(),
        has_partitions: row.try_get("has_partitions")?,
        is_deferred: row.try_get("is_deferred")?,
    };
    if let Some(id) = row.try_get("id")? {
        let options =
            serde_json::from_str(row.try_get("options")?).map_err(|error| DbError::Statement {
                reason: format!("invalid stored options of queue {}: {error}", key.name),
                retryable: false,
                sqlstate: None,
            })?;
        load.queue = Some(QueueRow {
            id,
            tenant: key.tenant,
            name: (*key.name).into(),
            namespace: row.try_get("namespace")?,
            task: row.try_get("task")?,
            options,
            expired: expired_counts_of(row)?,
            created_us: row.try_get("created_us")?,
        });
    }
    Ok(load)
}

fn matching_group_of(row: &Row) -> Result<MatchingGroup, DbError> {
    let start = match (row.try_get::<_, Option<&str>>("mode")?, row.try_get("from_us")?) {
        (Some("new"), _) => StartPosition::New,
        (_, Some(time_us)) => StartPosition::At(time_us),
        (_, None) => StartPosition::All,
    };
    Ok(MatchingGroup {
        name: row.try_get::<_, &str>("group_name")?.into(),
        since_us: row.try_get("since_us")?,
        options: GroupOptions { start, conflation: row.try_get("conflation")? },
    })
}

fn cursors_of(rows: &[Row]) -> Result<Vec<(i64, CursorState)>, DbError> {
    let mut cursors = Vec::new();
    for row in rows {
        let Some(group_id) = row.try_get("group_id")? else {
            break;
        };
        let state = CursorState {
            committed: row.try_get("committed")?,
            batch_end: row.try_get("batch_end")?,
            lease_id: row.try_get("lease_id")?,
            lease_until_us: row.try_get("lease_until_us")?,
            lease_s: row.try_get("lease_s")?,
            retries: row.try_get("retries")?,
            attempts: row.try_get("attempts")?,
            earlier_deliveries: row
                .try_get::<_, Option<&[u8]>>("earlier_deliveries")?
                .map_or(Deliveries::NONE, Deliveries::decode),
            expired_leases: row.try_get("expired_leases")?,
            held_until_us: row.try_get("held_until_us")?,
            settled_us: row.try_get("settled_us")?,
            delivered_us: row.try_get("delivered_us")?,
            acked_us: row.try_get("acked_us")?,
            isolated_end: row.try_get("isolated_end")?,
            settled_count: row.try_get("settled_count")?,
        };
        cursors.push((group_id, state));
    }
    Ok(cursors)
}

fn partition_of(rows: &[Row]) -> Result<Option<PartitionRow>, DbError> {
    let Some(first) = rows.first() else {
        return Ok(None);
    };
    Ok(Some(PartitionRow {
        id: first.try_get("id")?,
        queue_id: first.try_get("queue_id")?,
        name: first.try_get::<_, &str>("name")?.into(),
        first_offset: first.try_get("first_offset")?,
        next_offset: first.try_get("next_offset")?,
        written_us: first.try_get("written_us")?,
        cursors: cursors_of(rows)?,
        omits_cursors: first.try_get("omits_cursors")?,
        expired: ExpiredOffsets::from_row(first)?,
        reservations: Reservations::from_row(first)?,
    }))
}
