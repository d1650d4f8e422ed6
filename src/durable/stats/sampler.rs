//! Samples queue backlogs, group progress, timer lag, the oldest open transaction and the size of the
//! database, for monitoring. A *log group* is a set of tenants that share one leader.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use tokio_postgres::Row;
use uuid::Uuid;

pub use super::gauges::{Backlog, TroubledGroup};
pub use super::progress::GroupState;
use super::progress::{GroupSelector, duration};
use super::store::{QueueSelector, QueueStats};
pub use super::tenant_sample::{Omitted, StuckGroups, TenantSample};
use super::tenant_sample::{Room, Selection};
use crate::query::{QueryConfig, QueryError, QueryResult, Worker};
use crate::status::EngineStatus;
use crate::types::QueueName;
use queen_postgres::DbError;
use queen_types::{LogGroup, LogGroups, TenantId};

/// Queues per transaction, so that the sampler holds no snapshot for long.
const PAGE_QUEUES: usize = 256;
const PAGE_GROUPS: usize = 256;
/// After this many queues of a tenant have failed, perhaps by timing out, its others are not tried.
const FAILURES_MAX: usize = 3;
/// A dead letter is new for this long.
const NEW_DEAD_LETTER_US: i64 = 15 * 60_000_000;

/// Whether an error may be caused by the data of one queue, as opposed to the connection.
fn is_data_error(error: &QueryError) -> bool {
    matches!(
        error,
        QueryError::TooLarge
            | QueryError::TimedOut
            | QueryError::Database(DbError::Statement { .. })
    )
}

/// Runs the sampling queries on its own connection, so that it never delays a client's query. All
/// methods block.
pub struct DatabaseSampler {
    worker: Worker,
    log_groups: LogGroups,
    engines: Vec<Arc<EngineStatus>>,
    queues_max: usize,
    /// When each open transaction was first seen, by virtual transaction id.
    first_seen: HashMap<String, Instant>,
}

fn tenant_of(row: &Row) -> QueryResult<TenantId> {
    Ok(TenantId::from_u128(row.try_get::<_, Uuid>("tenant")?.as_u128()))
}

impl DatabaseSampler {
    pub fn new(config: &QueryConfig) -> DatabaseSampler {
        DatabaseSampler {
            worker: Worker::standalone(config),
            log_groups: LogGroups(config.engines.len()),
            engines: config.engines.clone(),
            queues_max: config.monitored_queues_max,
            first_seen: HashMap::new(),
        }
    }

    /// The age of the oldest transaction that holds back VACUUM.
    pub fn oldest_transaction(&mut self) -> QueryResult<Duration> {
        let sql = include_str!("sql/open_transactions.sql");
        let rows =
            self.worker.execute(TenantId::DEFAULT, |context| context.query_cached(sql, &[]))?;
        let previous = std::mem::take(&mut self.first_seen);
        let now = Instant::now();
        let mut oldest = Duration::ZERO;
        for row in rows.iter() {
            let id: String = row.try_get("id")?;
            let age_us: Option<i64> = row.try_get("age_us")?;
            let first_seen = previous.get(&id).copied().unwrap_or(now);
            oldest = oldest.max(age_us.map_or(now - first_seen, duration));
            self.first_seen.insert(id, first_seen);
        }
        Ok(oldest)
    }

    /// The disk space of the database's tables and indexes, which excludes the WAL.
    pub fn size_bytes(&mut self) -> QueryResult<u64> {
        let sql = "SELECT pg_database_size(current_database())";
        self.worker.execute(TenantId::DEFAULT, |context| {
            Ok(context.query_cached(sql, &[])?[0].try_get::<_, i64>(0)?.cast_unsigned())
        })
    }

    /// How long the earliest timer of a log group has been due. It reads from the start of the index,
    /// unlike the engine, so that it also reports a timer that the engine does not know about.
    pub fn timer_lag(&mut self, log_group: LogGroup) -> QueryResult<Duration> {
        let sql = "SELECT coalesce(queen.now_us() - min(due_us), 0) FROM queen.timer \
            WHERE log_group = queen.log_group()";
        self.worker.execute(self.log_groups.any_tenant(log_group), |context| {
            Ok(duration(context.query_cached(sql, &[])?[0].try_get(0)?))
        })
    }

    /// Samples the queues and groups of each tenant in `log_groups`. A queue that cannot be read is
    /// marked as missing. If there is no room for all queues, those in `opened` are kept first.
    ///
    /// # Errors
    /// The connection failed, or the queues cannot even be listed.
    pub fn visit_tenants(
        &mut self,
        log_groups: &[LogGroup],
        opened: &[(TenantId, &str)],
        mut visit: impl FnMut(TenantId, TenantSample),
    ) -> QueryResult<()> {
        let tenants = self.tenants(log_groups)?;
        let mut room = Room::new(tenants.len(), self.queues_max);
        for tenant in tenants {
            let opened = opened.iter().filter(|id| id.0 == tenant).map(|id| id.1);
            let mut selection = room.selection(opened.clone());
            match self.sample_together(tenant, &mut selection) {
                Err(error) if is_data_error(&error) => {
                    selection = room.selection(opened);
                    self.sample_separately(tenant, &mut selection)?;
                }
                result => result?,
            }
            let sample = selection.finish();
            room.take(&sample);
            visit(tenant, sample);
        }
        Ok(())
    }

    fn sample_together(&mut self, tenant: TenantId, selection: &mut Selection) -> QueryResult<()> {
        self.visit_groups(tenant, None, |groups| selection.add_groups(groups))?;
        let mut after = Some(String::new());
        while after.is_some() {
            let selector = QueueSelector { after: after.as_deref(), ..QueueSelector::default() };
            let page = self.load_queues(tenant, selector)?;
            after = page.get(PAGE_QUEUES - 1).map(|(name, _)| name.clone());
            self.add_queues(tenant, page, selection);
        }
        Ok(())
    }

    fn sample_separately(
        &mut self,
        tenant: TenantId,
        selection: &mut Selection,
    ) -> QueryResult<()> {
        let mut failures = 0;
        let mut after = Some(String::new());
        while let Some(last_name) = after {
            let names = self.queue_names(tenant, &last_name)?;
            after = names.get(PAGE_QUEUES - 1).cloned();
            for name in names {
                if failures < FAILURES_MAX {
                    match self.sample_queue(tenant, &name, selection) {
                        Ok(()) => continue,
                        Err(error) if is_data_error(&error) => {
                            tracing::warn!("cannot sample the metrics of queue {name}: {error}");
                            failures += 1;
                        }
                        Err(error) => return Err(error),
                    }
                }
                selection.add_queue(
                    &name,
                    Backlog { is_missing: true, ..Backlog::default() },
                    None,
                );
            }
        }
        Ok(())
    }

    /// Adds nothing if it fails.
    fn sample_queue(
        &mut self,
        tenant: TenantId,
        name: &str,
        selection: &mut Selection,
    ) -> QueryResult<()> {
        let selector = QueueSelector { name: Some(name), ..QueueSelector::default() };
        let queues = self.load_queues(tenant, selector)?;
        let mut groups = Vec::new();
        self.visit_groups(tenant, Some(name), |page| groups.extend(page))?;
        selection.add_groups(groups);
        self.add_queues(tenant, queues, selection);
        Ok(())
    }

    fn add_queues(&self, tenant: TenantId, queues: Vec<(String, Backlog)>, to: &mut Selection) {
        let meter = &self.engines[self.log_groups.of(tenant)].queue_meter;
        for (name, backlog) in queues {
            let queue = QueueName { tenant, name: name.into() };
            let messages = meter.traffic(&queue).map(|it| it.pushed + it.popped + it.rejected);
            to.add_queue(&queue.name, backlog, messages);
        }
    }

    fn queue_names(&mut self, tenant: TenantId, after: &str) -> QueryResult<Vec<String>> {
        let sql = "SELECT name FROM queen.durable_queue WHERE tenant = $1 AND name > $2 \
            ORDER BY name LIMIT $3";
        let rows = self.worker.execute(tenant, |context| {
            context.query_statistics(sql, &[&context.tenant_uuid(), &after, &(PAGE_QUEUES as i64)])
        })?;
        rows.iter().map(|row| Ok(row.try_get("name")?)).collect()
    }

    /// Loads the first page of the selected queues.
    fn load_queues(
        &mut self,
        tenant: TenantId,
        selector: QueueSelector<'_>,
    ) -> QueryResult<Vec<(String, Backlog)>> {
        let selector =
            QueueSelector { limit: Some(PAGE_QUEUES as i64), with_time_lag: true, ..selector };
        let page = self.worker.execute(tenant, |context| selector.load(context))?;
        let new_dead_letters = self.new_dead_letters(tenant, &page)?;
        let with_backlog = |queue: QueueStats| {
            let backlog =
                Backlog::of(&queue, new_dead_letters.get(&queue.id).copied().unwrap_or(0));
            (queue.name, backlog)
        };
        Ok(page.into_iter().map(with_backlog).collect())
    }

    /// Visits the troubled groups of the queue with this name, or of all queues, a page at a time.
    fn visit_groups(
        &mut self,
        tenant: TenantId,
        name: Option<&str>,
        mut visit: impl FnMut(Vec<TroubledGroup>),
    ) -> QueryResult<()> {
        let mut after = Some((String::new(), String::new()));
        while let Some((queue, group)) = after {
            let selector = GroupSelector {
                queue: name,
                after: (&queue, &group),
                limit: PAGE_GROUPS as i64,
                ..GroupSelector::default()
            };
            let mut troubled = Vec::new();
            let page = self.worker.execute(tenant, |context| {
                let page = selector.load(context)?;
                for group in &page {
                    troubled.extend(TroubledGroup::load(context, group)?);
                }
                Ok(page)
            })?;
            visit(troubled);
            after = page.get(PAGE_GROUPS - 1).map(|last| (last.queue.clone(), last.name.clone()));
        }
        Ok(())
    }

    /// Visits the queues whose timers are more than a second late, with the longest delay of each,
    /// latest first. It examines the 10,000 timers that are due first.
    pub fn visit_late_timers(
        &mut self,
        log_group: LogGroup,
        mut visit: impl FnMut(TenantId, &str, Duration),
    ) -> QueryResult<()> {
        let sql = include_str!("sql/late_timers.sql");
        let any_tenant = self.log_groups.any_tenant(log_group);
        let rows = self.worker.execute(any_tenant, |context| context.query_cached(sql, &[]))?;
        for row in rows.iter() {
            visit(tenant_of(row)?, row.try_get("queue")?, duration(row.try_get("late_us")?));
        }
        Ok(())
    }

    /// The tenants that have queues, those with the fewest first.
    fn tenants(&mut self, log_groups: &[LogGroup]) -> QueryResult<Vec<TenantId>> {
        let sql = "SELECT tenant, count(*) AS queues FROM queen.durable_queue \
            WHERE log_group = queen.log_group() GROUP BY tenant";
        let mut tenants = Vec::<(i64, TenantId)>::new();
        for &log_group in log_groups {
            let any_tenant = self.log_groups.any_tenant(log_group);
            let rows = self.worker.execute(any_tenant, |context| context.query_cached(sql, &[]))?;
            for row in rows.iter() {
                tenants.push((row.try_get("queues")?, tenant_of(row)?));
            }
        }
        tenants.sort_unstable();
        Ok(tenants.into_iter().map(|(_, tenant)| tenant).collect())
    }

    /// The number of new dead letters, by queue id.
    fn new_dead_letters(
        &mut self,
        tenant: TenantId,
        queues: &[QueueStats],
    ) -> QueryResult<HashMap<i64, u64>> {
        let with_letters = queues.iter().filter(|queue| queue.messages.dead_letter > 0);
        let ids = Vec::from_iter(with_letters.map(|queue| queue.id));
        let mut counts = HashMap::new();
        if ids.is_empty() {
            return Ok(counts);
        }
        let sql = include_str!("sql/new_dead_letters.sql");
        let rows = self
            .worker
            .execute(tenant, |context| context.query_cached(sql, &[&ids, &NEW_DEAD_LETTER_US]))?;
        for row in rows.iter() {
            counts.insert(row.try_get("id")?, row.try_get::<_, i64>("letters")?.cast_unsigned());
        }
        Ok(counts)
    }
}
