//! Samples queue backlogs, timer lag, the oldest open transaction and the size of the database, for
//! the Prometheus metrics. A *log group* is a set of tenants that share one leader.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use uuid::Uuid;

use super::store::QueueSelector;
use crate::query::{QueryConfig, QueryResult, Worker};
use queen_types::{LogGroup, LogGroups, TenantId};

/// Queues per transaction, so that the sampler holds no snapshot for long.
const PAGE_QUEUES: usize = 256;

/// The gauges of one queue.
#[derive(Clone, Copy, Debug, Default)]
pub struct Backlog {
    /// Stored messages.
    pub depth: u64,
    /// Messages that the slowest consumer group has not consumed.
    pub lag: u64,
    /// Age of the oldest of those.
    pub oldest_age: Duration,
    pub dead_letters: u64,
}

/// Runs the sampling queries on its own connection, so that it never delays a client's query. All
/// methods block.
pub struct DatabaseSampler {
    worker: Worker,
    log_groups: LogGroups,
    /// When each open transaction was first seen, by virtual transaction id.
    first_seen: HashMap<String, Instant>,
}

fn duration(us: i64) -> Duration {
    Duration::from_micros(us.max(0) as u64)
}

impl DatabaseSampler {
    pub fn new(config: &QueryConfig) -> DatabaseSampler {
        DatabaseSampler {
            worker: Worker::standalone(config),
            log_groups: LogGroups(config.engines.len()),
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
        let sql =
            "SELECT DISTINCT tenant FROM queen.durable_queue WHERE log_group = queen.log_group()";
        let any_tenant = self.log_groups.any_tenant(log_group);
        for row in self.worker.execute(any_tenant, |context| context.query_cached(sql, &[]))?.iter()
        {
            let tenant = TenantId::from_u128(row.try_get::<_, Uuid>(0)?.as_u128());
            let mut after = Some(String::new());
            while after.is_some() {
                let selector = QueueSelector {
                    after: after.as_deref(),
                    limit: Some(PAGE_QUEUES as i64),
                    with_time_lag: true,
                    ..QueueSelector::default()
                };
                let page = self.worker.execute(tenant, |context| selector.load(context))?;
                for queue in &page {
                    let backlog = Backlog {
                        depth: queue.messages.total as u64,
                        lag: queue.messages.pending as u64,
                        oldest_age: duration(queue.time_lag_us.max),
                        dead_letters: queue.messages.dead_letter as u64,
                    };
                    visit(tenant, &queue.name, backlog);
                }
                after = page.get(PAGE_QUEUES - 1).map(|last| last.name.clone());
            }
        }
        Ok(())
    }
}
