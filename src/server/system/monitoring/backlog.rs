//! A thread that samples the Prometheus gauges that need a scan of all queues or a database query,
//! such as queue depth and lag. It samples only while the broker is being scraped.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use super::{Monitor, Sources};
use crate::Status;
use queen_durable::query::QueryResult;
use queen_durable::stats::sampler::{Backlog, DatabaseSampler};
use queen_ephemeral::registry::QueueRegistry;
use queen_ephemeral::types::Tier;
use queen_metrics::lock;
use queen_types::TenantId;
use queen_types::limits::QUEUE_SERIES_MAX;

const INTERVAL_MIN: Duration = Duration::from_secs(1);
/// A pass is followed by a pause this many times as long, which bounds the load at any scale.
const PAUSE_FACTOR: u32 = 20;
const PAUSE_MAX: Duration = Duration::from_secs(120);
/// Sampling stops this long after the last scrape.
const IDLE_TIMEOUT: Duration = Duration::from_secs(600);
/// Implicit (undeclared) queues with fewer messages get no series of their own. Otherwise every
/// temporary reply queue would create one.
const IMPLICIT_DEPTH_MIN: u64 = 100;
const PAGE_QUEUES: usize = 1_024;

/// The `queue` label of the series that combines all queues without their own.
pub(super) const OTHER_QUEUES: &str = "*";

/// The result of one pass. Values that could not be read are `None`.
#[derive(Debug, Default)]
pub(super) struct Sample {
    pub(super) ephemeral: Option<TopQueues>,
    /// Covers only the log groups (sets of tenants) that this broker leads, as does `timer_lag`.
    pub(super) durable: Option<TopQueues>,
    pub(super) timer_lag: Option<Duration>,
    pub(super) oldest_transaction: Option<Duration>,
    pub(super) database_bytes: Option<u64>,
    pub(super) disks: Vec<DiskSpace>,
}

/// The file system that holds one of [`Sources::directories`].
#[derive(Debug)]
pub(super) struct DiskSpace {
    pub(super) directory: &'static str,
    /// Excludes the space that is reserved for root.
    pub(super) free_bytes: u64,
    pub(super) size_bytes: u64,
}

impl DiskSpace {
    /// The directory may not exist yet; the spool's is created on first use.
    fn read(directory: &'static str, path: &Path) -> Option<DiskSpace> {
        let path = std::path::absolute(path).ok()?;
        let disk = path.ancestors().find_map(|path| rustix::fs::statvfs(path).ok())?;
        Some(DiskSpace {
            directory,
            free_bytes: disk.f_bavail.saturating_mul(disk.f_frsize),
            size_bytes: disk.f_blocks.saturating_mul(disk.f_frsize),
        })
    }
}

/// The [`QUEUE_SERIES_MAX`] queues with the most unconsumed messages and dead letters.
#[derive(Debug, Default)]
pub(super) struct TopQueues {
    named: BTreeMap<(Reverse<u64>, TenantId, String), Backlog>,
    /// The combined backlog of the queues that are not in `named`.
    pub(super) others: Backlog,
    pub(super) total: Backlog,
}

fn combine(total: &mut Backlog, queue: Backlog) {
    total.depth += queue.depth;
    total.lag += queue.lag;
    total.dead_letters += queue.dead_letters;
    total.oldest_age = total.oldest_age.max(queue.oldest_age);
}

impl TopQueues {
    fn add(&mut self, tenant: TenantId, name: &str, backlog: Backlog) {
        combine(&mut self.total, backlog);
        if name == OTHER_QUEUES {
            return combine(&mut self.others, backlog);
        }
        let rank = Reverse(backlog.lag + backlog.dead_letters);
        self.named.insert((rank, tenant, name.to_owned()), backlog);
        if self.named.len() > QUEUE_SERIES_MAX
            && let Some((_, smallest)) = self.named.pop_last()
        {
            combine(&mut self.others, smallest);
        }
    }

    pub(super) fn named(&self) -> impl Iterator<Item = (&TenantId, &String, &Backlog)> {
        self.named.iter().map(|((_, tenant, name), backlog)| (tenant, name, backlog))
    }
}

pub(super) fn run(monitor: &Monitor, sources: &Sources) {
    let mut database = None;
    let mut pause = Duration::ZERO;
    loop {
        std::thread::sleep(pause.clamp(INTERVAL_MIN, PAUSE_MAX));
        let mut sample = Sample::default();
        let is_scraped = lock(&monitor.last_scrape).is_some_and(|at| at.elapsed() < IDLE_TIMEOUT);
        database = match (is_scraped, &sources.queries) {
            (true, Some(queries)) => {
                database.or_else(|| Some(DatabaseSampler::new(queries.config())))
            }
            _ => None,
        };
        // This also connects, which must not lengthen the pause.
        sample.oldest_transaction =
            database.as_mut().and_then(|database| database.oldest_transaction().ok());
        if is_scraped {
            let directories = sources.directories.iter();
            sample.disks.extend(directories.filter_map(|(name, path)| DiskSpace::read(name, path)));
        }
        let started = Instant::now();
        sample.ephemeral = is_scraped.then(|| sample_ephemeral(&sources.registry));
        if let Some(database) = database.as_mut().filter(|_| sample.oldest_transaction.is_some())
            && let Err(error) = sample_durable(database, &sources.status, &mut sample)
        {
            tracing::warn!("cannot sample the queue metrics: {error}");
        }
        monitor.backlog.store(Arc::new(sample));
        pause = started.elapsed() * PAUSE_FACTOR;
    }
}

fn sample_ephemeral(registry: &QueueRegistry) -> TopQueues {
    let mut queues = TopQueues::default();
    for tenant in registry.tenant_ids() {
        let mut after = Some(Arc::from(""));
        while after.is_some() {
            let (page, more) = registry.page(tenant, after.as_deref(), "", PAGE_QUEUES);
            for queue in &page {
                let depth = queue.length();
                let is_named =
                    depth >= IMPLICIT_DEPTH_MIN || queue.configuration().tier == Tier::Declared;
                let name = if is_named { &**queue.name() } else { OTHER_QUEUES };
                // A message is stored until the slowest group has consumed it.
                queues.add(tenant, name, Backlog { depth, lag: depth, ..Backlog::default() });
            }
            after = page.last().filter(|_| more).map(|last| Arc::clone(last.name()));
        }
    }
    queues
}

fn sample_durable(
    database: &mut DatabaseSampler,
    status: &Status,
    sample: &mut Sample,
) -> QueryResult<()> {
    sample.database_bytes = database.size_bytes().ok();
    let mut queues = TopQueues::default();
    for log_group in
        status.log_groups().all().filter(|&group| status.engines[group].term().is_some())
    {
        sample.timer_lag = sample.timer_lag.max(Some(database.timer_lag(log_group)?));
        database
            .visit_queues(log_group, |tenant, name, backlog| queues.add(tenant, name, backlog))?;
    }
    sample.durable = Some(queues);
    Ok(())
}
