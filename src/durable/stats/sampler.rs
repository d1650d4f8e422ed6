//! Samples queue backlogs, group progress, timer lag, the oldest open transaction and the size of the
//! database, for monitoring. A *log group* is a set of tenants that share one leader.

use std::cmp::Reverse;
use std::collections::HashMap;
use std::time::{Duration, Instant};

use tokio_postgres::Row;
use uuid::Uuid;

pub use super::progress::GroupState;
use super::progress::{GroupSelector, Progress, duration};
use super::store::{QueueSelector, QueueStats};
use crate::query::{QueryConfig, QueryResult, Worker};
use queen_types::{LogGroup, LogGroups, TenantId};

/// Queues per transaction, so that the sampler holds no snapshot for long.
const PAGE_QUEUES: usize = 256;
const PAGE_GROUPS: usize = 256;
/// Maximum number of troubled groups to report per tenant.
const TROUBLED_GROUPS_MAX: usize = 1_000;
/// A dead letter is new for this long.
const NEW_DEAD_LETTER_US: i64 = 15 * 60_000_000;

/// The gauges of one queue.
#[derive(Clone, Copy, Debug, Default)]
pub struct Backlog {
    /// Stored messages.
    pub depth: u64,
    /// Messages that the slowest consumer group has not consumed.
    pub lag: u64,
    /// Age of the oldest of those.
    pub oldest_age: Duration,
    /// How long the queue withholds a new message from consumers.
    pub delay_s: u32,
    pub dead_letters: u64,
    /// Dead letters that were stored in the last 15 minutes, except by `dropOldest`.
    pub new_dead_letters: u64,
    /// The limit on `lag`.
    pub max_size: Option<u64>,
    /// Whether the queue drops its oldest messages at that limit, instead of rejecting pushes.
    pub drops_oldest: bool,
    /// Whether a consumer holds a lease, even one from before this broker led.
    pub has_leases: bool,
}

/// A consumer group of one queue that is stuck, idle or lagging.
#[derive(Clone, Debug)]
pub struct TroubledGroup {
    pub queue: String,
    pub group: String,
    pub state: GroupState,
    /// Messages that the group has not consumed.
    pub lag: u64,
    /// How long the group, or its stuck partition, has had work and has acked nothing.
    pub no_progress: Duration,
    /// Age of the oldest message that it has not consumed.
    pub oldest_age: Duration,
    /// Deliveries of the blocking message; 0 unless the group is stuck.
    pub attempts: u64,
}

impl TroubledGroup {
    /// Returns `None` for a stable group.
    fn from_row(row: &Row, stall: Duration) -> QueryResult<Option<TroubledGroup>> {
        let Progress { state, no_progress } = Progress::from_row(row, stall)?;
        if state == GroupState::Stable {
            return Ok(None);
        }
        let attempts: i64 = row.try_get("attempts")?;
        Ok(Some(TroubledGroup {
            queue: row.try_get("queue")?,
            group: row.try_get("name")?,
            state,
            lag: row.try_get::<_, i64>("lag")?.cast_unsigned(),
            no_progress,
            oldest_age: duration(row.try_get("lag_us")?),
            attempts: if state == GroupState::Stuck { attempts.cast_unsigned() } else { 0 },
        }))
    }
}

/// Runs the sampling queries on its own connection, so that it never delays a client's query. All
/// methods block.
pub struct DatabaseSampler {
    worker: Worker,
    log_groups: LogGroups,
    stall: Duration,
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
            stall: config.stall,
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

    /// Visits every queue of a log group.
    pub fn visit_queues(
        &mut self,
        log_group: LogGroup,
        mut visit: impl FnMut(TenantId, &str, Backlog),
    ) -> QueryResult<()> {
        for tenant in self.tenants(log_group)? {
            let mut after = Some(String::new());
            while after.is_some() {
                let selector = QueueSelector {
                    after: after.as_deref(),
                    limit: Some(PAGE_QUEUES as i64),
                    with_time_lag: true,
                    ..QueueSelector::default()
                };
                let page = self.worker.execute(tenant, |context| selector.load(context))?;
                let new_dead_letters = self.new_dead_letters(tenant, &page)?;
                for queue in &page {
                    let backlog = Backlog {
                        depth: queue.messages.total as u64,
                        lag: queue.messages.pending as u64,
                        oldest_age: duration(queue.time_lag_us.max),
                        delay_s: queue.options.delay_s.max(queue.options.window_s),
                        dead_letters: queue.messages.dead_letter as u64,
                        new_dead_letters: new_dead_letters.get(&queue.id).copied().unwrap_or(0),
                        max_size: Some(queue.options.max_size).filter(|&limit| limit > 0),
                        drops_oldest: queue.options.drop_oldest && queue.options.max_size > 0,
                        has_leases: queue.leases > 0,
                    };
                    visit(tenant, &queue.name, backlog);
                }
                after = page.get(PAGE_QUEUES - 1).map(|last| last.name.clone());
            }
        }
        Ok(())
    }

    /// Visits the worst groups of each tenant of a log group: by state, and then by lag.
    pub fn visit_troubled_groups(
        &mut self,
        log_group: LogGroup,
        mut visit: impl FnMut(TenantId, TroubledGroup),
    ) -> QueryResult<()> {
        for tenant in self.tenants(log_group)? {
            let mut troubled: Vec<TroubledGroup> = Vec::new();
            let mut after = Some((String::new(), String::new()));
            while let Some((queue, group)) = after.take() {
                let selector = GroupSelector {
                    after: (&queue, &group),
                    limit: PAGE_GROUPS as i64,
                    ..GroupSelector::default()
                };
                let rows = self.worker.execute(tenant, |context| selector.load(context))?;
                for row in rows.iter() {
                    troubled.extend(TroubledGroup::from_row(row, self.stall)?);
                }
                troubled.sort_by_key(|one| (one.state, Reverse(one.lag)));
                troubled.truncate(TROUBLED_GROUPS_MAX);
                if let Some(last) = rows.get(PAGE_GROUPS - 1) {
                    after = Some((last.try_get("queue")?, last.try_get("name")?));
                }
            }
            troubled.into_iter().for_each(|group| visit(tenant, group));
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

    /// The tenants of a log group that have queues.
    fn tenants(&mut self, log_group: LogGroup) -> QueryResult<Vec<TenantId>> {
        let sql =
            "SELECT DISTINCT tenant FROM queen.durable_queue WHERE log_group = queen.log_group()";
        let any_tenant = self.log_groups.any_tenant(log_group);
        let rows = self.worker.execute(any_tenant, |context| context.query_cached(sql, &[]))?;
        rows.iter().map(tenant_of).collect()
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
