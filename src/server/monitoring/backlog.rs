//! The per-queue and disk gauges for Prometheus, and the thread that samples those that need a
//! database query. It queries only while the broker is scraped or its activity is viewed.

use std::cmp::Reverse;
use std::collections::{BTreeMap, HashMap};
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use super::demand::QueueId;
use super::{Monitor, Sources};
use crate::status::Database;
use queen_durable::query::QueryResult;
use queen_durable::stats::sampler::{
    Backlog, DatabaseSampler, Omitted, StuckGroups, TenantSample, TroubledGroup,
};
use queen_metrics::{QueueTraffic, unix_now_us};
use queen_types::limits::QUEUE_SERIES_MAX;
use queen_types::{LogGroup, QueueClass, TenantId};

pub(super) const INTERVAL_MIN: Duration = Duration::from_secs(1);
pub(super) const PAUSE_MAX: Duration = Duration::from_secs(120);
/// A queue counts as full from this fraction of its limit.
pub(super) const FULL: f64 = 0.9;

/// The `queue` label of the series that combines all queues without their own.
pub(super) const OTHER_QUEUES: &str = "*";

/// The sampled values for Prometheus. Values that could not be read are `None`.
#[derive(Debug, Default)]
pub(super) struct Sample {
    pub(super) ephemeral: Option<TopQueues>,
    /// Covers only the log groups (sets of tenants) that this broker leads, as does the timer lag.
    pub(super) durable: Option<TopQueues>,
    /// The durable queues without current figures, and 1 more if some could not even be listed.
    pub(super) missing: u64,
    pub(super) storage: Arc<StorageSample>,
}

/// The result of one pass of this thread. Values that could not be read are `None`.
#[derive(Debug, Default)]
pub(super) struct StorageSample {
    pub(super) time_us: i64,
    /// The log groups that this broker led when the pass began. It knows nothing of the others.
    pub(super) log_groups: Vec<LogGroup>,
    pub(super) tenants: Option<HashMap<TenantId, DurableTenant>>,
    pub(super) timer_lag: Option<Duration>,
    pub(super) oldest_transaction: Option<Duration>,
    pub(super) database_bytes: Option<u64>,
    pub(super) disks: Vec<DiskSpace>,
}

/// What the database shows of one tenant, by queue.
#[derive(Debug, Default)]
pub(super) struct DurableTenant {
    /// Sorted by name.
    pub(super) queues: Vec<(Arc<str>, Backlog)>,
    /// Sorted by queue.
    pub(super) groups: Vec<TroubledGroup>,
    pub(super) omitted: Omitted,
    /// The delay of the earliest due timer.
    pub(super) late_timers: Vec<(String, Duration)>,
}

impl StorageSample {
    pub(super) fn covers(&self, log_group: LogGroup) -> bool {
        self.tenants.is_some() && self.log_groups.contains(&log_group)
    }

    /// The number of listed queues without current figures.
    pub(super) fn missing(&self) -> u64 {
        let Some(tenants) = &self.tenants else { return 0 };
        let queues = tenants.values().flat_map(|tenant| &tenant.queues);
        let omitted: u64 = tenants.values().map(|tenant| tenant.omitted.missing).sum();
        omitted + queues.filter(|(_, backlog)| backlog.is_missing).count() as u64
    }
}

impl From<TenantSample> for DurableTenant {
    fn from(TenantSample { queues, mut groups, omitted }: TenantSample) -> DurableTenant {
        groups.sort_by(|left, right| left.queue.cmp(&right.queue));
        DurableTenant { queues, groups, omitted, late_timers: Vec::new() }
    }
}

impl DurableTenant {
    pub(super) fn groups_of(&self, queue: &str) -> &[TroubledGroup] {
        let rest = &self.groups[self.groups.partition_point(|group| *group.queue < *queue)..];
        &rest[..rest.partition_point(|group| group.queue == queue)]
    }

    pub(super) fn stuck_groups(&self, queue: &str) -> StuckGroups {
        StuckGroups::among(self.groups_of(queue))
    }
}

/// The file system that holds one of [`Sources::directories`].
#[derive(Clone, Debug)]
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

/// The values of one queue, or of several combined.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct QueueSeries {
    pub(super) backlog: Backlog,
    pub(super) traffic: QueueTraffic,
    /// The fraction of the limit at which pushes are rejected. `None` if they never are.
    pub(super) fill: Option<f64>,
    pub(super) stuck_groups: StuckGroups,
    /// The messages of the queue's `dropped_messages` in the attention list.
    pub(super) recent_drops: u64,
    pub(super) is_only_from_users: bool,
}

impl QueueSeries {
    fn combine(&mut self, queue: &QueueSeries, increase: QueueTraffic) {
        self.backlog.add(&queue.backlog);
        self.traffic += increase;
        self.fill = self.fill.into_iter().chain(queue.fill).reduce(f64::max);
        self.stuck_groups += queue.stuck_groups;
        self.recent_drops += queue.recent_drops;
    }

    /// Keeps only the running totals.
    fn carried_over(&self) -> QueueSeries {
        let traffic = QueueTraffic { consumers: 0, subscribers: 0, ..self.traffic };
        QueueSeries { traffic, ..QueueSeries::default() }
    }
}

/// Whether a queue is full, is stuck or has lost messages, whether trusted clients use it, its lag
/// and dead letters, and its pushed or published messages.
type Rank = Reverse<(bool, bool, u64, u64)>;

/// The [`QUEUE_SERIES_MAX`] queues with the highest [`Rank`].
///
/// The combined series add up each queue's increase instead of its totals, so that their counters
/// do not decrease when a queue is removed or gets its own series.
#[derive(Clone, Debug, Default)]
pub(super) struct TopQueues {
    /// With each queue's increase since the previous sample.
    named: BTreeMap<(Rank, TenantId, String), (QueueSeries, QueueTraffic)>,
    /// The queues that are not in `named`.
    pub(super) others: QueueSeries,
    pub(super) total: QueueSeries,
}

impl TopQueues {
    /// Starts the sample that follows this one.
    pub(super) fn next(&self) -> TopQueues {
        TopQueues {
            named: BTreeMap::new(),
            others: self.others.carried_over(),
            total: self.total.carried_over(),
        }
    }

    pub(super) fn add(
        &mut self,
        tenant: TenantId,
        name: &str,
        queue: QueueSeries,
        increase: QueueTraffic,
    ) {
        self.total.combine(&queue, increase);
        let is_troubled = queue.stuck_groups.all + queue.recent_drops + queue.traffic.topic.lost
            > 0
            || queue.fill.is_some_and(|fill| fill >= FULL);
        let waiting = queue.backlog.lag + queue.backlog.dead_letters;
        let rank =
            Reverse((is_troubled, !queue.is_only_from_users, waiting, queue.traffic.messages()));
        let is_outranked = self.named.len() == QUEUE_SERIES_MAX
            && self.named.last_key_value().is_some_and(|((last, ..), _)| *last <= rank);
        if name == OTHER_QUEUES || is_outranked {
            return self.others.combine(&queue, increase);
        }
        self.named.insert((rank, tenant, name.to_owned()), (queue, increase));
        if self.named.len() > QUEUE_SERIES_MAX
            && let Some((_, (last, increase))) = self.named.pop_last()
        {
            self.others.combine(&last, increase);
        }
    }

    /// Adds the values of queues that were not sampled individually.
    pub(super) fn add_unnamed(&mut self, queues: &QueueSeries, increase: QueueTraffic) {
        self.total.combine(queues, increase);
        self.others.combine(queues, increase);
    }

    pub(super) fn named(&self) -> impl Iterator<Item = (&TenantId, &String, &QueueSeries)> {
        self.named.iter().map(|((_, tenant, name), (queue, _))| (tenant, name, queue))
    }
}

pub(super) fn run(monitor: &Monitor, sources: &Sources) {
    let mut database = None;
    let mut pause = Duration::ZERO;
    loop {
        monitor.demand.storage_wakeup.wait(pause.clamp(INTERVAL_MIN, PAUSE_MAX));
        if !monitor.demand.is_scraped_or_viewed() {
            database = None;
            pause = PAUSE_MAX;
            monitor.storage.store(None);
            continue;
        }
        let mut sample = StorageSample {
            time_us: unix_now_us(),
            log_groups: sources.status.led_log_groups(),
            ..StorageSample::default()
        };
        if let Some(queries) = &sources.queries {
            let database = database.get_or_insert_with(|| DatabaseSampler::new(queries.config()));
            // This also connects, which must not lengthen the pause.
            sample.oldest_transaction = database.oldest_transaction().ok();
        }
        let directories = sources.directories.iter();
        sample.disks.extend(directories.filter_map(|(name, path)| DiskSpace::read(name, path)));
        let opened = monitor.demand.opened();
        let started = Instant::now();
        if let Some(database) = database.as_mut().filter(|_| sample.oldest_transaction.is_some())
            && let Err(error) = sample_durable(database, &opened, &mut sample)
        {
            tracing::warn!("cannot sample the queue metrics: {error}");
        }
        // Waiting for a database that hangs is no load, and must not delay the next sample.
        let is_outage = sources.status.get().database == Database::Unavailable;
        let load = if is_outage { Duration::ZERO } else { started.elapsed() };
        pause = load * monitor.demand.pause_factor();
        if monitor.storage.swap(Some(Arc::new(sample))).is_none() {
            monitor.demand.activity_wakeup.wake();
        }
    }
}

pub(super) fn run_large_queues(_: &Monitor, sources: &Sources) {
    if let Some(queries) = &sources.queries {
        queen_durable::stats::large::run(queries.config());
    }
}

fn sample_durable(
    database: &mut DatabaseSampler,
    opened: &[QueueId],
    sample: &mut StorageSample,
) -> QueryResult<()> {
    sample.database_bytes = database.size_bytes().ok();
    let mut tenants = HashMap::<TenantId, DurableTenant>::new();
    let opened = opened.iter().filter(|(_, class, _)| *class == QueueClass::Durable);
    let opened = Vec::from_iter(opened.map(|(tenant, _, name)| (*tenant, name.as_str())));
    database.visit_tenants(&sample.log_groups, &opened, |tenant, durable| {
        tenants.insert(tenant, durable.into());
    })?;
    for &log_group in &sample.log_groups {
        sample.timer_lag = sample.timer_lag.max(Some(database.timer_lag(log_group)?));
        database.visit_late_timers(log_group, |tenant, queue, delay| {
            tenants.entry(tenant).or_default().late_timers.push((queue.to_owned(), delay));
        })?;
    }
    sample.tenants = Some(tenants);
    Ok(())
}
