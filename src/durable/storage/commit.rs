//! Commits the changes of one batch of requests, a [`WriteSet`], with one SQL statement.
//!
//! Each kind of row has its own SQL fragment in `sql/commit/`. The fragments that a batch needs
//! become common table expressions, named after their files, of a statement that checks the term
//! (the leader's fencing token). A single statement is atomic, takes one round trip, and holds no
//! lock while the server waits for the broker.
//!
//! `engine::leader` calls [`Storage::commit_while`] for each batch and reports the result to the
//! scheduler, which releases the replies or discards the cache.

use std::borrow::Cow;
use std::fmt::Write;
use std::time::Duration;

use tokio_postgres::types::ToSql;

use super::connection::TASK_TIMEOUT_MS;
use super::expiry::count_from;
use super::{CommitTimeout, NewGroup, Storage, WriteSet};
use crate::clock::broker_now_us;
use crate::types::StartPosition;
use queen_postgres::DbError;

/// The fragments and parameters of one statement.
#[derive(Default)]
struct Statement<'a> {
    fragments: Vec<Fragment>,
    params: Vec<Box<dyn ToSql + Sync + 'a>>,
}

struct Fragment {
    file: &'static str,
    sql: &'static str,
    /// The number of parameters that precede its own.
    first_param: usize,
}

/// Adds a fragment with these parameters.
macro_rules! add_fragment {
    ($statement:ident, $file:literal $(, $param:expr)*) => {
        let sql = include_str!(concat!("sql/commit/", $file));
        let first_param = $statement.params.len();
        $statement.fragments.push(Fragment { file: $file, sql, first_param });
        $($statement.params.push(Box::new($param));)*
    };
}

/// Adds a fragment if it has rows. Each column is passed as one array parameter.
macro_rules! add {
    ($statement:ident, $file:literal, $rows:expr, |$row:pat_param| [$($column:expr),+ $(,)?]) => {
        #[allow(unused_variables, reason = "a column uses only part of its row")]
        if !$rows.is_empty() {
            add_fragment!($statement, $file $(, Vec::from_iter($rows.iter().map(|$row| $column)))+);
        }
    };
}

impl<'a> Statement<'a> {
    fn add_metadata(&mut self, writes: &'a WriteSet) {
        add!(self, "queues.sql", writes.queues, |(_, row)| [
            row.id,
            row.tenant.as_uuid(),
            &*row.name,
            &*row.namespace,
            &*row.task,
            serde_json::to_string(&row.options).expect("options are serializable"),
            row.created_us,
            row.expired.dlq,
            row.expired.forwarded,
            row.expired.dropped,
        ]);
        self.add_partitions(writes);
        let discoveries = Vec::from_iter(writes.discoveries.iter().flat_map(|row| {
            row.selector.like_patterns().into_iter().map(move |pattern| (row, pattern))
        }));
        add!(self, "discoveries.sql", discoveries, |&(row, ref pattern)| [
            row.selector.tenant.as_uuid(),
            &*row.selector.group,
            &*row.selector.namespace,
            &*row.selector.task,
            row.since_us,
            pattern.clone(),
            start_columns(row.options.start).0,
            start_columns(row.options.start).1,
            row.options.conflation,
        ]);
        add!(self, "spool_positions.sql", writes.spool_positions, |(id, position)| [
            id,
            *position as i64
        ]);
        add!(self, "removed_partitions.sql", writes.removed_partitions, |id| [id]);
        add!(self, "removed_segments.sql", writes.removed_partitions, |id| [id]);
        add!(self, "removed_cursors.sql", writes.removed_cursors, |key| [key.0, key.1]);
        self.add_groups(&writes.groups);
        if writes.next_id.or(writes.clock_us).is_some() {
            add_fragment!(self, "engine_state.sql", writes.next_id, writes.clock_us);
        }
    }

    fn add_partitions(&mut self, writes: &'a WriteSet) {
        // One statement cannot insert a row and then update it.
        let created = Vec::from_iter(
            writes.partitions.iter().filter(|row| !writes.expired_offsets.contains_key(&row.id)),
        );
        add!(self, "partitions.sql", created, |&row| [
            row.id,
            row.queue_id,
            &*row.name,
            row.created_us
        ]);
        add!(self, "expired_offsets.sql", writes.expired_offsets, |(id, row)| [
            id,
            row.partition.queue_id,
            &*row.partition.name,
            row.partition.created_us,
            row.expired.before,
            row.expired.encode(),
            row.array(|offset| offset),
            row.array(|offset| count_from(&row.counted_holes, offset))
        ]);
    }

    fn add_checks(&mut self, writes: &'a WriteSet) {
        let (added, removed): (Vec<_>, Vec<_>) =
            writes.checks.iter().partition(|(_, is_added)| **is_added);
        add!(self, "checks.sql", added, |&(row, _)| [
            row.kind() as i32,
            row.due_us,
            row.queue_id,
            row.subject_json(),
            row.queue.tenant.as_uuid(),
            &*row.queue.name
        ]);
        add!(self, "removed_checks.sql", removed, |&(row, _)| [
            row.kind() as i32,
            row.due_us,
            row.queue_id,
            row.subject_json()
        ]);
    }

    fn add_groups(&mut self, groups: &'a [NewGroup]) {
        add!(self, "groups.sql", groups, |row| [
            row.id,
            row.queue.tenant.as_uuid(),
            &*row.queue.name,
            &*row.name,
            start_columns(row.start).0,
            start_columns(row.start).1,
            row.created_us,
            row.conflation,
        ]);
    }

    fn add_messages(&mut self, writes: &'a WriteSet) {
        if let Some(stored_us) = writes.spool_replay_us {
            add!(self, "spooled_segments.sql", writes.segments, |row| [
                row.partition_id,
                row.base_offset,
                row.created_us,
                row.count,
                &*row.hashes,
                &*row.payload,
                stored_us,
            ]);
        } else if let [row] = &writes.segments[..] {
            add_fragment!(
                self,
                "segment.sql",
                row.partition_id,
                row.base_offset,
                row.created_us,
                row.count,
                &*row.hashes,
                &*row.payload
            );
        } else {
            add!(self, "segments.sql", writes.segments, |row| [
                row.partition_id,
                row.base_offset,
                row.created_us,
                row.count,
                &*row.hashes,
                &*row.payload,
            ]);
        }
    }

    fn add_cursors(&mut self, writes: &'a WriteSet) {
        add!(self, "cursors.sql", writes.cursors, |((group_id, partition_id), row)| [
            group_id,
            partition_id,
            row.committed,
            row.batch_end,
            row.lease_until_us,
            row.held_until_us,
            row.settled_us,
            row.settled_count,
            row.retries,
            row.attempts,
            row.lease_id,
            row.isolated_end,
            row.delivered_us,
            row.acked_us,
            row.lease_s,
            writes.cursor_errors.get(&(*group_id, *partition_id)).map(|error| replace_nul(error)),
            row.expired_leases,
            row.earlier_deliveries.encode(row.committed..row.batch_end),
        ]);
        if !writes.cursors.is_empty() {
            add_fragment!(self, "updated_cursors.sql");
            add_fragment!(self, "inserted_cursors.sql");
        }
    }

    fn add_dead_letters(&mut self, writes: &'a WriteSet) {
        add!(self, "dead_letters.sql", writes.dead_letters, |row| [
            row.queue_id,
            row.partition_id,
            &*row.group,
            row.offset,
            replace_nul(&row.error),
            row.retries,
            row.failed_us,
            replace_nul(&row.transaction_id),
            &*row.record,
            row.attempts,
            row.reason.name(),
            row.reason.expiry().map(|(at_us, _)| at_us),
            row.reason.expiry().map(|(_, source)| source),
        ]);
        add!(self, "replayed_dead_letters.sql", writes.replayed_dead_letters, |id| [id]);
        let reserved = Vec::from_iter(writes.reservations.iter().flat_map(|(&ids, ranges)| {
            ranges.within(0..i64::MAX).map(move |(range, group)| (ids, range, group))
        }));
        add!(self, "reservations.sql", reserved, |&((queue_id, id), ref range, group)| [
            queue_id,
            id,
            range.start,
            range.end,
            group
        ]);
    }

    fn add_state(&mut self, writes: &'a WriteSet) {
        let values =
            Vec::from_iter(writes.kv.iter().filter_map(|(key, row)| Some((key, row.as_ref()?))));
        add!(self, "kv.sql", values, |&(key, row)| [
            key.tenant.as_uuid(),
            &*key.scope,
            &*key.name,
            &*row.value,
            row.version,
            row.expires_us,
            row.updated_us
        ]);
        let removed = Vec::from_iter(writes.kv.iter().filter(|(_, row)| row.is_none()));
        add!(self, "removed_kv.sql", removed, |&(key, _)| [
            key.tenant.as_uuid(),
            &*key.scope,
            &*key.name
        ]);
        let timers = Vec::from_iter(writes.timers.values().flatten());
        add!(self, "timers.sql", timers, |&row| [
            row.key.tenant.as_uuid(),
            &*row.key.scope,
            &*row.key.name,
            &*row.partition,
            row.record.message_id,
            &*row.record.transaction_id,
            row.record.producer.as_deref(),
            &*row.record.payload,
            row.format.bytes,
            row.format.zstd,
            row.format.client_encrypted,
            row.record.encrypted,
            row.deliver_us,
            row.due_us,
            row.record.created_us,
            row.updated_us,
            row.attempts,
            row.last_error.as_deref(),
            row.record.ttl_ms().map(u64::cast_signed)
        ]);
        let removed = Vec::from_iter(writes.timers.iter().filter(|(_, row)| row.is_none()));
        add!(self, "removed_timers.sql", removed, |&(key, _)| [
            key.tenant.as_uuid(),
            &*key.scope,
            &*key.name
        ]);
    }

    fn add_usage(&mut self, writes: &'a WriteSet) {
        let (empty, used): (Vec<_>, Vec<_>) =
            writes.usage.iter().partition(|(_, row)| row.kv_rows == 0 && row.timer_rows == 0);
        add!(self, "removed_tenant_usage.sql", empty, |&(tenant, _)| [tenant.as_uuid()]);
        add!(self, "tenant_usage.sql", used, |&(tenant, row)| [
            tenant.as_uuid(),
            row.kv_rows,
            row.kv_bytes,
            row.timer_rows,
            row.timer_bytes
        ]);
    }

    fn add_stream_state(&mut self, writes: &'a WriteSet) {
        let rows = writes.stream_state.iter();
        let values =
            Vec::from_iter(rows.clone().filter_map(|(key, row)| Some((key, row.as_ref()?))));
        add!(self, "stream_state.sql", values, |&(key, (value, updated_us))| [
            key.query_id,
            key.partition_id,
            key.name.as_bytes(),
            &*value.json,
            value.window_end_ms,
            updated_us
        ]);
        let removed = Vec::from_iter(rows.filter(|(_, row)| row.is_none()));
        add!(self, "removed_stream_state.sql", removed, |&(key, _)| [
            key.query_id,
            key.partition_id,
            key.name.as_bytes()
        ]);
    }

    /// Joins the fragments and renumbers their parameters. PostgreSQL runs the final `SELECT`, and
    /// so the term check, before the fragments.
    fn sql(&self) -> String {
        let mut sql = String::with_capacity(2_048);
        for (index, Fragment { file, sql: fragment, first_param }) in
            self.fragments.iter().enumerate()
        {
            let separator = if index == 0 { "WITH" } else { "," };
            let name = file.trim_end_matches(".sql");
            let mut parts = fragment.split('$');
            let _ = write!(sql, "{separator} {name} AS (\n{}", parts.next().unwrap_or(""));
            for part in parts {
                let rest = part.trim_start_matches(|c: char| c.is_ascii_digit());
                let number: usize = part[..part.len() - rest.len()].parse().expect("a parameter");
                let _ = write!(sql, "${}{rest}", first_param + number);
            }
            sql.push_str(") ");
        }
        let check = if self.fragments.is_empty() { "confirm_term" } else { "check_term" };
        sql.push_str("SELECT queen.unix_us(statement_timestamp()), ");
        let _ = write!(sql, "queen.{check}(${})", self.params.len() + 1);
        sql
    }

    fn execute(
        self,
        storage: &mut Storage,
        timeout: Duration,
        keep_waiting: &mut dyn FnMut() -> bool,
    ) -> Result<(), DbError> {
        let term = storage.term;
        let params = self.params.iter().map(|param| &**param).chain([&term as _]);
        let sent_us = broker_now_us();
        let params = Vec::from_iter(params);
        let rows = storage.query_while(&self.sql(), &params, timeout, keep_waiting)?;
        storage.record_clock(sent_us, &rows)
    }
}

impl Storage {
    /// Commits a batch, or only confirms the term if the batch is empty. On success it is on disk
    /// and on the synchronous standbys.
    ///
    /// # Errors
    /// Nothing was written unless [`DbError::outcome_unknown`].
    pub fn commit(&mut self, writes: &WriteSet) -> Result<(), DbError> {
        self.commit_while(writes, &mut CommitTimeout::default(), &mut || true)
    }

    /// Like [`Storage::commit`], with a timeout that adapts to earlier commits. `keep_waiting` is
    /// polled meanwhile, and abandons the commit by returning `false`.
    pub(crate) fn commit_while(
        &mut self,
        writes: &WriteSet,
        timeout: &mut CommitTimeout,
        keep_waiting: &mut dyn FnMut() -> bool,
    ) -> Result<(), DbError> {
        let mut statement = Statement::default();
        statement.add_metadata(writes);
        statement.add_messages(writes);
        statement.add_cursors(writes);
        statement.add_dead_letters(writes);
        statement.add_checks(writes);
        statement.add_state(writes);
        statement.add_usage(writes);
        statement.add_stream_state(writes);
        let segments = writes.segments.iter().map(|row| row.payload.len());
        let bytes: usize = segments
            .chain(writes.dead_letters.iter().map(|row| row.record.len()))
            .chain(writes.stream_state.values().flatten().map(|(value, _)| value.json.len()))
            .chain(writes.kv.values().flatten().map(|row| row.value.len()))
            .chain(writes.timers.values().flatten().map(|row| row.record.packed_bytes()))
            .sum();
        let normal = CommitTimeout::normal(bytes, writes.rows());
        timeout.run(normal, |limit| statement.execute(self, limit, keep_waiting))
    }

    /// Commits a group together with its start position in every partition of its queue.
    pub(super) fn commit_group(&mut self, group: &NewGroup) -> Result<(), DbError> {
        let mut statement = Statement::default();
        let groups = std::slice::from_ref(group);
        statement.add_groups(groups);
        if group.start != StartPosition::All {
            add!(statement, "start_cursors.sql", groups, |row| [
                row.id,
                row.queue.tenant.as_uuid(),
                &*row.queue.name,
                start_columns(row.start).1,
                row.created_us
            ]);
        }
        statement.execute(self, Duration::from_millis(TASK_TIMEOUT_MS), &mut || true)
    }
}

/// The `mode` and `from_us` columns of a group.
fn start_columns(start: StartPosition) -> (&'static str, Option<i64>) {
    match start {
        StartPosition::All => ("all", None),
        StartPosition::New => ("new", None),
        StartPosition::At(time_us) => ("from", Some(time_us)),
    }
}

/// JSON strings may contain NUL, but PostgreSQL text may not.
pub(crate) fn replace_nul(text: &str) -> Cow<'_, str> {
    if text.contains('\0') { text.replace('\0', "\u{fffd}").into() } else { text.into() }
}
