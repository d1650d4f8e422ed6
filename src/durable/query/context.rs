//! The resources of a running query: its connection, the result cache and the engine's status.

use std::sync::Arc;
use std::time::{Duration, Instant};

use tokio_postgres::Row;
use uuid::Uuid;

use super::cache::{CacheKey, ResultCache};
use super::memory::{QueryMemory, row_bytes};
use super::samples::{LargeQueue, QueueSample};
use super::session::ReadSession;
use super::{Cancellation, QueryConfig, QueryError, QueryResult};
use crate::status::{EngineStatus, PopSource};
use crate::storage::Params;
use crate::storage::cipher::{AssociatedData, PayloadCipher};
use crate::types::{PayloadError, QueueName, QueueOptions, Record};
use queen_metrics::{MessageRates, Window, lock, unix_now_us};
use queen_postgres::DbError;
use queen_types::limits::QUERY_STATEMENT_TIMEOUT_MS;
use queen_types::{LogGroup, TenantId};

/// Results that take less time than this to compute are not cached.
const SLOW_QUERY: Duration = Duration::from_millis(250);
/// The same for `query_shared`. It bounds the number of cached results.
const SHARED_QUERY: Duration = Duration::from_millis(5);

/// Results of tenants with fewer partitions are not cached. Such a query is slow only when the
/// server is busy, which must not cost a small deployment its read-your-writes listings.
const CACHED_PARTITIONS_MIN: i64 = 2_000;

/// A query that has run for this long does not start to wait for a sample.
const SAMPLE_WAITS_MAX: Duration = Duration::from_secs(1);

/// Ten queues with the libraries' 16,384 partitions and one group each fit into this.
const EXACT_COST_MAX: i64 = 500_000;

/// Gives a running query access to the database, its tenant and the payload cipher.
pub struct QueryContext<'a> {
    pub(super) tenant: TenantId,
    pub(super) session: &'a mut ReadSession,
    pub(super) config: &'a QueryConfig,
    pub(super) cache: &'a ResultCache<Arc<[Row]>>,
    pub(super) cancellation: &'a Cancellation,
    pub(super) memory: QueryMemory<'a>,
    pub(super) started: Instant,
    pub(super) cache_age: Duration,
    /// Statistics may be stale, so they are sent without confirming that this broker still leads.
    pub(super) is_statistics: bool,
    pub(super) has_client: bool,
}

impl QueryContext<'_> {
    /// The requesting tenant as an SQL parameter. Every query must restrict its rows to this tenant.
    pub(crate) fn tenant_uuid(&self) -> Uuid {
        self.tenant.as_uuid()
    }

    /// A queue of the requesting tenant.
    pub(crate) fn queue_name(&self, name: &str) -> QueueName {
        QueueName { tenant: self.tenant, name: name.into() }
    }

    /// Payload bytes after which a fetch or listing ends.
    pub(crate) fn page_bytes(&self) -> i64 {
        self.config.page_bytes
    }

    /// The most queues, namespaces or tasks whose statistics one response holds.
    pub(crate) fn monitored_queues_max(&self) -> usize {
        self.config.monitored_queues_max
    }

    /// Runs a statement, preparing it on first use. Each statement sees its own snapshot. The rows
    /// count towards the query's memory limit until it ends or [releases](Self::release) them.
    pub(crate) fn query(&mut self, sql: &'static str, params: Params<'_>) -> QueryResult<Vec<Row>> {
        self.check_active()?;
        let mut rows = Vec::new();
        self.session.for_each_row(sql, params, self.cancellation, |row| {
            self.memory.reserve_row(&row)?;
            rows.push(row);
            Ok(())
        })?;
        Ok(rows)
    }

    /// Lets the query's later statements reuse their plans. This suits lookups that take less time
    /// than planning them, if one plan fits all parameters and all sizes of the tables.
    pub(crate) fn reuse_plans(&mut self) -> QueryResult<()> {
        let sql = "SELECT set_config('plan_cache_mode', 'force_generic_plan', true)";
        self.query(sql, &[]).map(drop)
    }

    /// Lets `encode` append each row to `out` as it arrives, so that no row is held. `out` counts
    /// against the response budget, but `encode` must limit its size.
    pub(crate) fn encode_rows(
        &mut self,
        sql: &'static str,
        params: Params<'_>,
        out: &mut Vec<u8>,
        mut encode: impl FnMut(&Row, &mut Vec<u8>) -> QueryResult<()>,
    ) -> QueryResult<()> {
        self.check_active()?;
        self.session.for_each_row(sql, params, self.cancellation, |row| {
            self.memory.cover(out.len() + row_bytes(&row))?;
            encode(&row, out)
        })
    }

    /// Counts memory other than rows towards the query's limit.
    pub(crate) fn reserve(&mut self, bytes: usize) -> QueryResult<()> {
        self.memory.reserve(bytes)
    }

    /// Stops counting rows that the query is about to drop.
    pub(crate) fn release(&mut self, rows: &[Row]) {
        self.memory.release(rows);
    }

    /// No statement starts once the client has left or the query has used up its time.
    fn check_active(&self) -> QueryResult<()> {
        if self.cancellation.is_cancelled() {
            return Err(QueryError::Cancelled);
        }
        if self.started.elapsed() >= Duration::from_millis(QUERY_STATEMENT_TIMEOUT_MS) {
            return Err(QueryError::TimedOut);
        }
        Ok(())
    }

    /// Like [`query`](Self::query), for statistics that visit every partition. If the statement is
    /// slow and the tenant is large, its rows are reused for up to 5 s.
    pub(crate) fn query_cached(
        &mut self,
        sql: &'static str,
        params: Params<'_>,
    ) -> QueryResult<Arc<[Row]>> {
        self.query_and_cache(sql, params, SLOW_QUERY)
    }

    /// Like [`query_cached`](Self::query_cached), but for much faster statements too. Only this
    /// method reuses their rows.
    pub(crate) fn query_shared(
        &mut self,
        sql: &'static str,
        params: Params<'_>,
    ) -> QueryResult<Arc<[Row]>> {
        self.query_and_cache(sql, params, SHARED_QUERY)
    }

    fn query_and_cache(
        &mut self,
        sql: &'static str,
        params: Params<'_>,
        run_time_min: Duration,
    ) -> QueryResult<Arc<[Row]>> {
        self.is_statistics = true;
        let params_text = format!("{params:?} {run_time_min:?}");
        let key = CacheKey { tenant: self.tenant, sql, params: params_text };
        let started = Instant::now();
        if let Some((rows, age)) = self.cache.get(&key, started) {
            self.cache_age = self.cache_age.max(age);
            rows.iter().try_for_each(|row| self.memory.reserve_row(row))?;
            return Ok(rows);
        }
        let generation = self.cache.generation(self.tenant);
        let rows: Arc<[Row]> = self.query(sql, params)?.into();
        let finished = Instant::now();
        if finished - started >= run_time_min && self.has_many_partitions()? {
            let bytes = rows.iter().map(row_bytes).sum();
            self.cache.insert(key, Arc::clone(&rows), bytes, generation, finished);
        }
        Ok(rows)
    }

    /// Like [`query`](Self::query), for statistics that are not worth caching.
    pub(crate) fn query_statistics(
        &mut self,
        sql: &'static str,
        params: Params<'_>,
    ) -> QueryResult<Vec<Row>> {
        self.is_statistics = true;
        self.query(sql, params)
    }

    /// The total cost of the queues that one statement examines; see `queen.sampled_queues`. Only a
    /// client's query has a limit, because samples would repeat the work of monitoring more often.
    pub(crate) fn exact_cost_max(&self) -> Option<i64> {
        self.has_client.then_some(EXACT_COST_MAX)
    }

    /// Returns the sample of a large queue of the tenant. A client may wait briefly for the first.
    pub(crate) fn sample(&mut self, id: i64, name: &str) -> Arc<QueueSample> {
        let queue = LargeQueue { tenant: self.tenant, id, name: name.into() };
        let may_wait = self.has_client && self.started.elapsed() < SAMPLE_WAITS_MAX;
        let sample = self.config.samples.request(&queue, may_wait);
        self.cache_age = self.cache_age.max(sample.started.elapsed());
        sample
    }

    /// The age of the oldest cached result or sample that this query has used, or zero.
    pub(crate) fn cache_age(&self) -> Duration {
        self.cache_age
    }

    /// Discards the tenant's cached results, and has its large queues sampled again.
    pub(crate) fn invalidate_cache(&self) {
        self.config.samples.refresh(self.tenant);
        self.cache.invalidate(self.tenant);
    }

    /// Engine time, in microseconds since the Unix epoch.
    pub(crate) fn now_us(&mut self) -> QueryResult<i64> {
        let sql = "SELECT queen.now_us()";
        Ok(self.query(sql, &[])?[0].try_get(0)?)
    }

    /// Returns the record stored at `offset` with a plaintext payload.
    ///
    /// # Errors
    /// The encryption key is missing or wrong, or the payload is corrupt.
    pub(crate) fn decrypt(
        &self,
        partition_id: i64,
        offset: i64,
        record: Record,
    ) -> Result<Record, PayloadError> {
        self.config.cipher.decrypt(AssociatedData::stored(partition_id, offset), record)
    }

    pub(crate) fn stall(&self) -> Duration {
        self.config.stall
    }

    pub(crate) fn cipher(&self) -> &PayloadCipher {
        &self.config.cipher
    }

    /// The tenant's log group and its engine on this broker.
    pub(crate) fn engine(&self) -> (LogGroup, &EngineStatus) {
        let log_group = self.config.log_group(self.tenant);
        (log_group, &self.config.engines[log_group])
    }

    /// Returns the start time and the tenant's message rates for each time bucket in the window.
    pub(crate) fn message_rates(&mut self, window: Window) -> Vec<(i64, MessageRates)> {
        self.is_statistics = true;
        lock(&self.engine().1.meter).series(self.tenant, window, unix_now_us())
    }

    pub(crate) fn waiting_pops(&self, queue: &str) -> usize {
        let source = PopSource::Queue(self.tenant, queue.into());
        self.engine().1.waiting_pops.count(&source)
    }

    fn has_many_partitions(&mut self) -> QueryResult<bool> {
        let sql = include_str!("sql/has_many_partitions.sql");
        let rows = self.query(sql, &[&self.tenant_uuid(), &CACHED_PARTITIONS_MIN])?;
        Ok(!rows.is_empty())
    }
}

/// Fails if a statement has stopped at its limit on examined rows, which makes its result wrong.
pub(crate) fn check_row_limit(rows: &[Row]) -> QueryResult<()> {
    match rows.first() {
        Some(row) if row.try_get::<_, bool>("is_over_limit")? => Err(QueryError::TooLarge),
        _ => Ok(()),
    }
}

/// Parses the `options` column of a queue's row.
///
/// # Errors
/// The stored JSON is invalid. Reporting defaults instead would hide the corruption.
pub(crate) fn queue_options(row: &Row) -> QueryResult<QueueOptions> {
    let name: &str = row.try_get("name")?;
    let options = serde_json::from_str(row.try_get("options")?);
    Ok(options.map_err(|err| DbError::Statement {
        reason: format!("the stored options of queue {name} are invalid: {err}"),
        retryable: false,
        sqlstate: None,
    })?)
}
