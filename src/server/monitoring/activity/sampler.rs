//! The thread that takes the [`Snapshot`], and from it the per-queue values for Prometheus.
//!
//! It reads only memory, and adds the latest result of the database thread in `backlog`, so a slow
//! query never delays it. It also runs while nobody watches, less often and for a bounded number of
//! queues, because rates and waiting times need earlier samples.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;
use std::time::{Duration, Instant};

use super::drops::DropSeries;
use super::queue::{PassTime, QueueActivity, increase};
use crate::Status;
use crate::monitoring::backlog::{
    DurableTenant, INTERVAL_MIN, OTHER_QUEUES, PAUSE_MAX, QueueSeries, Sample, StorageSample,
    TopQueues,
};
use crate::monitoring::demand::QueueId;
use crate::monitoring::{Monitor, Sources};
use crate::status::Database;
use queen_api::timestamp::Timestamp;
use queen_durable::stats::sampler::Omitted;
use queen_ephemeral::registry::QueueRegistry;
use queen_metrics::{QueueTraffic, unix_now_us};
use queen_types::{LogGroup, QueueClass, TenantId};

/// The least time between two points of a history, and the interval while nobody watches.
const STEP: Duration = Duration::from_secs(5);
/// While the activity is not viewed, a tenant keeps this many queues of each [`Category`].
const UNVIEWED_QUEUES_MAX: usize = 2_000;
const HISTORIES_MAX: usize = 2_000;
/// A history takes as much memory as the other statistics of this many queues.
const QUEUES_PER_HISTORY: usize = 8;
const TENANT_HISTORIES_MAX: usize = 250;
/// Requests stop waiting for the database thread's first pass after this time.
const STORAGE_TIMEOUT: Duration = Duration::from_secs(1);
/// An implicit (undeclared) queue needs this many messages to get its own series. Otherwise every
/// temporary queue would create one.
const IMPLICIT_MESSAGES_MIN: u64 = 100;
const PAGE_QUEUES: usize = 1_024;

/// The queues of one tenant and class.
#[derive(Debug, Default)]
struct QueueList {
    /// Sorted by name.
    queues: Vec<QueueActivity>,
    /// Whether queues with traffic were left out.
    is_truncated: bool,
}

/// The queues that this broker owns or leads, at one time.
#[derive(Debug)]
pub(crate) struct Snapshot {
    pub(super) time: PassTime,
    pub(super) stall: Duration,
    step_started: Instant,
    /// `None` if the activity was not viewed, in which case `lists` is incomplete.
    viewed_since: Option<Instant>,
    lists: HashMap<(TenantId, QueueClass), QueueList>,
    /// The log groups that this broker led.
    log_groups: Vec<LogGroup>,
    /// `None` if it led none.
    storage: Option<Arc<StorageSample>>,
}

impl Default for Snapshot {
    fn default() -> Snapshot {
        let now = Instant::now();
        Snapshot {
            time: PassTime { now, unix_us: 0, ended_step: None, rate_period: Duration::ZERO },
            stall: Duration::ZERO,
            step_started: now,
            viewed_since: None,
            lists: HashMap::new(),
            log_groups: Vec::new(),
            storage: None,
        }
    }
}

/// What a broker knows of the durable queues of a tenant.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum DurableSample {
    /// The broker is not their leader, or could not read them.
    Unavailable,
    Loading,
    TakenAt(Timestamp),
}

impl Snapshot {
    /// The time of the ephemeral queues, or `None` if some have yet to be sampled.
    pub(super) fn sampled_at(&self) -> Option<Timestamp> {
        self.viewed_since.map(|_| Timestamp(self.time.unix_us))
    }

    pub(super) fn durable_sample(&self, tenant: TenantId, status: &Status) -> DurableSample {
        let log_group = status.log_groups().of(tenant);
        let storage = self.storage.as_ref().filter(|storage| {
            self.log_groups.contains(&log_group) && storage.log_groups.contains(&log_group)
        });
        match storage {
            Some(storage) if storage.tenants.is_none() => DurableSample::Unavailable,
            Some(storage) => DurableSample::TakenAt(Timestamp(storage.time_us)),
            None if status.engines[log_group].term().is_some() => DurableSample::Loading,
            // Without a database, there really are no durable queues.
            None if status.get().database == Database::Off => {
                DurableSample::TakenAt(Timestamp(self.time.unix_us))
            }
            None => DurableSample::Unavailable,
        }
    }

    pub(super) fn is_storage_overdue(&self) -> bool {
        self.viewed_since.is_some_and(|since| since.elapsed() > STORAGE_TIMEOUT)
    }

    pub(super) fn queues(&self, tenant: TenantId, class: QueueClass) -> &[QueueActivity] {
        self.lists.get(&(tenant, class)).map_or(&[], |list| &list.queues)
    }

    pub(super) fn durable(&self, tenant: TenantId) -> Option<&DurableTenant> {
        self.lists.get(&(tenant, QueueClass::Durable))?;
        self.storage.as_ref()?.tenants.as_ref()?.get(&tenant)
    }

    /// The durable queues and groups of a tenant for which the snapshot has no room.
    pub(super) fn omitted(&self, tenant: TenantId) -> Omitted {
        self.durable(tenant).map(|durable| durable.omitted).unwrap_or_default()
    }

    /// Returns the snapshot that follows this one, still without queues.
    fn next(
        &self,
        monitor: &Monitor,
        sources: &Sources,
        storage: Option<Arc<StorageSample>>,
    ) -> Snapshot {
        let now = Instant::now();
        let step = now - self.step_started;
        let ended_step = (step >= STEP).then_some(step);
        let rate_period = ended_step.unwrap_or(self.time.rate_period + (now - self.time.now));
        let log_groups = sources.status.led_log_groups();
        Snapshot {
            time: PassTime { now, unix_us: unix_now_us(), ended_step, rate_period },
            stall: sources.stall,
            step_started: ended_step.map_or(self.step_started, |_| now),
            viewed_since: monitor.demand.is_viewed().then(|| self.viewed_since.unwrap_or(now)),
            lists: HashMap::new(),
            storage: storage.filter(|_| !log_groups.is_empty()),
            log_groups,
        }
    }
}

/// Each has its own limit, so that inboxes or busy queues cannot displace a queue with a problem.
enum Category {
    Suspect,
    Inbox,
    /// It takes several samples to tell whether its drops are a problem.
    Dropping,
    Ordinary,
}

impl Category {
    /// Returns `None` if there is nothing to remember about the queue.
    fn of(queue: &QueueActivity) -> Option<Category> {
        if queue.traffic.rejected + queue.traffic.topic.lost > 0
            || queue.unconsumed_since.is_some()
            || queue.reported_drops().is_some()
        {
            Some(Category::Suspect)
        } else if queue.traffic == QueueTraffic::default() {
            None
        } else if queue.is_inbox {
            Some(Category::Inbox)
        } else if queue.has_drops() {
            Some(Category::Dropping)
        } else {
            Some(Category::Ordinary)
        }
    }
}

/// A snapshot that is being taken.
struct Pass<'a> {
    previous: &'a Snapshot,
    snapshot: Snapshot,
    /// The queues that get a history regardless of the limits.
    opened: Vec<QueueId>,
    histories: usize,
    histories_max: usize,
    /// Indexed by [`QueueClass`].
    series: &'a mut [TopQueues; 2],
}

impl Pass<'_> {
    /// Adds the queues of one tenant and class, which must be sorted by name.
    fn add(
        &mut self,
        tenant: TenantId,
        class: QueueClass,
        queues: impl Iterator<Item = QueueActivity>,
        durable: Option<&DurableTenant>,
    ) {
        let time = self.snapshot.time;
        let was_truncated =
            self.previous.lists.get(&(tenant, class)).is_some_and(|list| list.is_truncated);
        let mut earlier = self.previous.queues(tenant, class).iter().peekable();
        let opened = self.opened.iter().filter(|id| id.0 == tenant && id.1 == class);
        let opened = BTreeSet::from_iter(opened.map(|(.., name)| name.as_str()));
        let histories_max = self.histories_max.min(self.histories + TENANT_HISTORIES_MAX);
        let mut list = QueueList::default();
        let mut counts = [0; 4];
        for mut queue in queues {
            while earlier.next_if(|other| other.name < queue.name).is_some() {}
            let previous = earlier.next_if(|other| other.name == queue.name);
            // The traffic of a queue that may have been left out is of unknown age.
            let baseline = if was_truncated { queue.traffic } else { QueueTraffic::default() };
            let increase = queue.follow(previous, baseline, &time, self.snapshot.stall);
            let is_opened = opened.contains(&*queue.name);
            if is_opened && self.snapshot.viewed_since.is_some() {
                queue.activate(queue.traffic, time.now);
            }
            if let Some(step) = time.ended_step {
                let has_room = self.histories < histories_max && !queue.is_inbox;
                self.histories += usize::from(has_room && queue.is_active());
                queue.end_step(step, time.unix_us, has_room || is_opened);
            }
            let series = QueueSeries {
                backlog: queue.backlog.unwrap_or_default(),
                traffic: queue.traffic,
                fill: queue.rejecting_fill,
                recent_drops: queue.reported_drops().map_or(0, DropSeries::messages),
                is_only_from_users: queue.is_only_from_users,
                stuck_groups: durable.map(|it| it.stuck_groups(&queue.name)).unwrap_or_default(),
            };
            self.series[class as usize].add(tenant, series_name(&queue), series, increase);
            if self.snapshot.viewed_since.is_none() {
                let Some(category) = Category::of(&queue) else { continue };
                let count = &mut counts[category as usize];
                *count += 1;
                if *count > UNVIEWED_QUEUES_MAX {
                    list.is_truncated = true;
                    continue;
                }
            }
            list.queues.push(queue);
        }
        self.snapshot.lists.insert((tenant, class), list);
    }

    fn add_ephemeral(&mut self, registry: &QueueRegistry) {
        let mut tenants = registry.tenant_ids();
        // The same queues must get a history in every pass.
        tenants.sort_unstable();
        for tenant in tenants {
            let first = registry.page(tenant, None, "", PAGE_QUEUES);
            let pages = std::iter::successors(Some(first), |(page, has_more)| {
                let last = page.last().filter(|_| *has_more)?;
                Some(registry.page(tenant, Some(last.name()), "", PAGE_QUEUES))
            });
            let queues = pages.flat_map(|(page, _)| page);
            let owned = queues.filter(|queue| registry.owns(tenant, queue.name()));
            let queues = owned.map(|queue| QueueActivity::ephemeral(&queue));
            self.add(tenant, QueueClass::Ephemeral, queues, None);
        }
    }

    fn add_durable(&mut self, status: &Status) {
        let storage = self.snapshot.storage.clone();
        let stored = storage.as_ref().and_then(|storage| storage.tenants.as_ref());
        let mut tenants = BTreeMap::<TenantId, BTreeMap<Arc<str>, QueueTraffic>>::new();
        let mut total = QueueTraffic::default();
        for engine in &status.engines {
            total += engine.queue_traffic();
            engine.visit_traffic(|tenant, name, traffic| {
                tenants.entry(tenant).or_default().insert(name.into(), traffic);
            });
        }
        for &tenant in stored.into_iter().flat_map(HashMap::keys) {
            tenants.entry(tenant).or_default();
        }
        for (tenant, mut traffic) in tenants {
            if !self.snapshot.log_groups.contains(&status.log_groups().of(tenant)) {
                continue;
            }
            let durable = stored.and_then(|stored| stored.get(&tenant));
            let backlogs = durable.into_iter().flat_map(|durable| &durable.queues);
            let mut queues = Vec::from_iter(backlogs.map(|(name, backlog)| {
                let traffic = traffic.remove(name).unwrap_or_default();
                QueueActivity::durable(Arc::clone(name), Some(*backlog), traffic)
            }));
            for (name, mut totals) in traffic {
                if stored.is_some() {
                    // The engine counts the leases of a deleted queue until they would have ended.
                    totals.consumers = 0;
                }
                queues.push(QueueActivity::durable(name, None, totals));
            }
            queues.sort_by(|left, right| left.name.cmp(&right.name));
            self.add(tenant, QueueClass::Durable, queues.into_iter(), durable);
            if let Some(durable) = durable {
                let Omitted { backlog, fill, stuck_groups, .. } = durable.omitted;
                let omitted = QueueSeries { backlog, fill, stuck_groups, ..QueueSeries::default() };
                self.series[QueueClass::Durable as usize]
                    .add_unnamed(&omitted, QueueTraffic::default());
            }
        }
        // The traffic of the queues that the meter or a snapshot had no room for.
        let series = &mut self.series[QueueClass::Durable as usize];
        series.add_unnamed(&QueueSeries::default(), increase(series.total.traffic, total));
    }
}

/// The queue's `queue` label in Prometheus.
fn series_name(queue: &QueueActivity) -> &str {
    let Some(backlog) = queue.backlog.filter(|backlog| !backlog.is_missing) else {
        return OTHER_QUEUES;
    };
    let traffic = queue.traffic;
    let is_busy =
        traffic.messages() >= IMPLICIT_MESSAGES_MIN || traffic.rejected + traffic.topic.lost > 0;
    let is_named = queue.is_declared
        || queue.reported_drops().is_some()
        || backlog.depth >= IMPLICIT_MESSAGES_MIN
        || (is_busy && !queue.is_inbox);
    if is_named { &queue.name } else { OTHER_QUEUES }
}

/// Durable queues get series only if some were read, because zeros would resolve their alerts.
fn prometheus_sample(
    storage: Arc<StorageSample>,
    series: &[TopQueues; 2],
    log_groups: &[LogGroup],
    status: &Status,
) -> Sample {
    let [durable, ephemeral] = series.clone();
    let covered = log_groups.iter().filter(|&&group| storage.covers(group)).count();
    let is_incomplete =
        covered < log_groups.len() || status.get().database == Database::Unavailable;
    Sample {
        ephemeral: Some(ephemeral),
        durable: (covered > 0).then_some(durable),
        missing: u64::from(is_incomplete) + if covered > 0 { storage.missing() } else { 0 },
        storage,
    }
}

pub(crate) fn run(monitor: &Monitor, sources: &Sources) {
    let mut series = <[TopQueues; 2]>::default();
    loop {
        let previous = monitor.activity.load_full();
        // Read once, so that the gauges agree with the queues.
        let storage = monitor.storage.load_full();
        series = series.each_ref().map(TopQueues::next);
        let mut pass = Pass {
            previous: &previous,
            snapshot: previous.next(monitor, sources, storage.clone()),
            opened: monitor.demand.opened(),
            histories: 0,
            histories_max: HISTORIES_MAX.min(sources.monitored_queues_max / QUEUES_PER_HISTORY),
            series: &mut series,
        };
        let started = pass.snapshot.time.now;
        pass.add_durable(&sources.status);
        pass.add_ephemeral(&sources.registry);
        let log_groups = pass.snapshot.log_groups.clone();
        monitor.activity.store(Arc::new(pass.snapshot));
        drop(previous);
        let mut pause = started.elapsed() * monitor.demand.pause_factor();
        let mut sample = Sample::default();
        if monitor.demand.is_scraped_or_viewed() {
            sample = prometheus_sample(
                storage.unwrap_or_default(),
                &series,
                &log_groups,
                &sources.status,
            );
        } else {
            pause = pause.max(STEP.min(sources.stall));
        }
        monitor.backlog.store(Arc::new(sample));
        monitor.demand.activity_wakeup.wait(pause.clamp(INTERVAL_MIN, PAUSE_MAX));
    }
}
