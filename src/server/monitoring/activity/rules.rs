//! The attention rules and their texts. docs/operations/monitoring.md lists them for users.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use super::Snapshot;
use super::attention_item::{Item, Kind, Rank, Severity};
use super::counts::{counted, with_commas};
use super::drops::DropSeries;
use super::queue::QueueActivity;
use super::services::rules::ServiceProblem;
use crate::monitoring::BrokerState;
use crate::monitoring::backlog::FULL;
use crate::monitoring::budgets::{self, BudgetUsage};
use crate::status::StopProgress;
use queen_durable::stats::sampler::{GroupState, TroubledGroup};
use queen_types::{PartitionBacklog, PauseTarget, QUEUE_MODE_GROUP, QueueClass, TenantId};

/// A backlog with fewer messages may wait [`SMALL_BACKLOG_FACTOR`] times as long for a consumer.
const SMALL_BACKLOG: u64 = 10;
const SMALL_BACKLOG_FACTOR: u32 = 10;
/// Timers are late after this fraction of the stall time, but never before [`TIMER_DELAY_MIN`].
const TIMER_DELAY_DIVISOR: u32 = 6;
const TIMER_DELAY_MIN: Duration = Duration::from_secs(2);

/// A budget rejects requests before it is completely used, because the next one does not fit.
const EXHAUSTED: f64 = 0.98;

/// A problem of one queue. Its text is written only if it is among the worst.
pub(super) struct Finding<'a> {
    pub(super) class: QueueClass,
    pub(super) queue: &'a str,
    group: Option<&'a str>,
    problem: Problem<'a>,
}

#[derive(Clone, Copy)]
enum Problem<'a> {
    Service(ServiceProblem),
    Dropped(&'a DropSeries),
    LostMessages { per_second: u64 },
    Stuck(&'a TroubledGroup),
    Failing { lag: u64 },
    Full { fill: f64, messages: u64, rejected: u64, largest: Option<&'a PartitionBacklog> },
    Rejected { messages: u64, has_consumers: bool },
    FullDedupCache { pushed_per_second: u64 },
    MissingSample,
    LateTimers(Duration),
    Lagging { lag: u64, age: Duration },
    DeadLetters { new: u64, total: u64 },
    NoConsumers { messages: u64, duration: Duration },
}

impl Problem<'_> {
    fn no_consumers(
        messages: u64,
        duration: Duration,
        stall: Duration,
    ) -> Option<Problem<'static>> {
        let factor = if messages < SMALL_BACKLOG { SMALL_BACKLOG_FACTOR } else { 1 };
        let is_overdue = messages > 0 && duration >= stall.saturating_mul(factor);
        is_overdue.then_some(Problem::NoConsumers { messages, duration })
    }
}

/// Applies the rules to the queues of a tenant, and adds the problems of its `services`.
pub(super) fn findings<'a>(
    snapshot: &'a Snapshot,
    services: &'a BTreeMap<Arc<str>, ServiceProblem>,
    tenant: TenantId,
) -> Vec<Finding<'a>> {
    let mut findings = Vec::from_iter(services.iter().map(|(queue, &problem)| Finding {
        class: QueueClass::Ephemeral,
        queue,
        group: None,
        problem: Problem::Service(problem),
    }));
    let durable = snapshot.durable(tenant);
    let class = QueueClass::Durable;
    let delay_max = (snapshot.stall / TIMER_DELAY_DIVISOR).max(TIMER_DELAY_MIN);
    for (queue, delay) in durable.into_iter().flat_map(|durable| &durable.late_timers) {
        let problem = Problem::LateTimers(*delay);
        findings.extend((*delay >= delay_max).then_some(Finding {
            class,
            queue,
            group: None,
            problem,
        }));
    }
    for group in durable.into_iter().flat_map(|durable| &durable.groups) {
        let finding =
            |problem| Finding { class, queue: &group.queue, group: Some(&group.group), problem };
        findings.extend(group_problem(group, snapshot.stall).map(finding));
    }
    for class in QueueClass::ALL {
        for queue in snapshot.queues(tenant, class) {
            let has_group_finding = class == QueueClass::Durable
                && durable.is_some_and(|durable| !durable.groups_of(&queue.name).is_empty());
            let has_service_finding =
                class == QueueClass::Ephemeral && services.contains_key(&queue.name);
            let capacity = capacity_problem(queue, snapshot).filter(|_| !has_service_finding);
            // The line of a full queue, a group or a service already reports the backlog.
            let is_reported = has_group_finding
                || has_service_finding
                || matches!(capacity, Some(Problem::Full { .. }));
            let consumers = consumer_problem(class, queue, snapshot).filter(|_| !is_reported);
            let problems = [
                capacity,
                consumers,
                sample_problem(queue),
                dead_letter_problem(queue),
                queue.reported_drops().map(Problem::Dropped),
                loss_problem(queue, snapshot),
                dedup_problem(queue, snapshot),
            ];
            let problems = problems.into_iter().flatten();
            let queue = &*queue.name;
            findings.extend(problems.map(|problem| Finding { class, queue, group: None, problem }));
        }
    }
    findings
}

fn group_problem(group: &TroubledGroup, stall: Duration) -> Option<Problem<'_>> {
    let TroubledGroup { lag, no_progress: duration, .. } = *group;
    match group.state {
        GroupState::Stuck => Some(Problem::Stuck(group)),
        GroupState::Failing => Some(Problem::Failing { lag }),
        GroupState::Lagging => Some(Problem::Lagging { lag, age: group.oldest_age }),
        GroupState::Idle => Problem::no_consumers(lag, duration, stall),
        GroupState::Stable => None,
    }
}

fn capacity_problem<'a>(queue: &'a QueueActivity, snapshot: &Snapshot) -> Option<Problem<'a>> {
    let messages = queue.backlog?.lag;
    let rejected = queue.recent_rejections(snapshot.time.now);
    // A queue with a limit of one message is full whenever it is in use.
    let is_full = |fill: &f64| *fill >= FULL && (messages > 1 || rejected > 0);
    if let Some(fill) = queue.rejecting_fill.filter(is_full) {
        let largest = queue.largest_backlog.as_deref();
        return Some(Problem::Full { fill, messages, rejected, largest });
    }
    // A service or topic needs no consumer.
    let has_consumers =
        queue.traffic.consumers > queue.traffic.subscribers || queue.is_without_messages_or_groups;
    (rejected > 0).then_some(Problem::Rejected { messages: rejected, has_consumers })
}

fn consumer_problem(
    class: QueueClass,
    queue: &QueueActivity,
    snapshot: &Snapshot,
) -> Option<Problem<'static>> {
    let now = snapshot.time.now;
    if class == QueueClass::Ephemeral {
        let duration = now - queue.unconsumed_since?;
        return Problem::no_consumers(queue.unconsumed, duration, snapshot.stall);
    }
    let backlog = queue.backlog.filter(|backlog| !backlog.is_missing)?;
    if queue.traffic.consumers > 0 || backlog.has_leases || backlog.drops_oldest {
        return None;
    }
    let since_pop = queue.popped_at().map_or(Duration::MAX, |time| now - time);
    let available = backlog.oldest_age.saturating_sub(Duration::from_secs(backlog.delay_s.into()));
    Problem::no_consumers(backlog.lag, available.min(since_pop), snapshot.stall)
}

fn loss_problem(queue: &QueueActivity, snapshot: &Snapshot) -> Option<Problem<'static>> {
    let per_second = queue.rates(&snapshot.time).lost_per_second as u64;
    (per_second > 0).then_some(Problem::LostMessages { per_second })
}

fn dedup_problem(queue: &QueueActivity, snapshot: &Snapshot) -> Option<Problem<'static>> {
    queue.has_recent_dedup_miss(snapshot.time.now).then(|| Problem::FullDedupCache {
        pushed_per_second: queue.rates(&snapshot.time).pushed_per_second as u64,
    })
}

fn sample_problem(queue: &QueueActivity) -> Option<Problem<'static>> {
    queue.backlog?.is_missing.then_some(Problem::MissingSample)
}

fn dead_letter_problem(queue: &QueueActivity) -> Option<Problem<'static>> {
    let backlog = queue.backlog?;
    let new = backlog.new_dead_letters;
    (new > 0).then_some(Problem::DeadLetters { new, total: backlog.dead_letters })
}

impl Finding<'_> {
    pub(super) fn rank(&self) -> Rank {
        use Severity::{Critical, Warning};
        let (severity, kind, size) = match self.problem {
            Problem::Service(problem) => return problem.rank(),
            Problem::Dropped(drops) => (Warning, Kind::DroppedMessages, drops.messages()),
            Problem::LostMessages { per_second } => (Warning, Kind::LostMessages, per_second),
            Problem::Stuck(group) if group.is_critical => (Critical, Kind::StuckGroup, group.lag),
            Problem::Stuck(group) => (Warning, Kind::StuckGroup, group.lag),
            Problem::Failing { lag } => (Warning, Kind::FailingGroup, lag),
            Problem::Full { fill, messages, rejected, .. } if rejected > 0 || fill >= 1.0 => {
                (Critical, Kind::FullQueue, messages + rejected)
            }
            Problem::Full { messages, .. } => (Warning, Kind::FullQueue, messages),
            Problem::Rejected { messages, .. } => (Warning, Kind::RejectedPushes, messages),
            Problem::FullDedupCache { pushed_per_second } => {
                (Warning, Kind::FullDedupCache, pushed_per_second)
            }
            Problem::MissingSample => (Warning, Kind::MissingSample, 0),
            Problem::LateTimers(delay) => (Warning, Kind::LateTimers, delay.as_secs()),
            Problem::Lagging { lag, .. } => (Warning, Kind::LaggingGroup, lag),
            Problem::DeadLetters { new, .. } => (Warning, Kind::DeadLetters, new),
            Problem::NoConsumers { messages, .. } => (Warning, Kind::NoConsumers, messages),
        };
        (severity, kind, Reverse(size))
    }

    pub(super) fn item(&self) -> Item {
        let (severity, kind, _) = self.rank();
        Item {
            class: Some(self.class),
            queue: Some(self.queue.to_owned()),
            group: self.group.map(str::to_owned),
            ..Item::new(kind, severity, self.cause(), self.remedy())
        }
    }

    fn cause(&self) -> String {
        let group = match self.group {
            None | Some(QUEUE_MODE_GROUP) => "The default group".to_owned(),
            Some(name) => format!("Group {name}"),
        };
        match self.problem {
            Problem::Service(problem) => problem.cause(),
            Problem::Dropped(drops) => drops_cause(drops),
            Problem::LostMessages { per_second } => {
                format!(
                    "Subscribers miss {} per second, because they read too slowly.",
                    counted(per_second, "message")
                )
            }
            Problem::Stuck(stuck) => stuck_cause(&group, stuck),
            Problem::Failing { lag } => {
                format!("{group} has failed most of its recent jobs; {}.", pending(lag))
            }
            Problem::Full { fill, messages, rejected, largest } => {
                let messages = counted(messages, "message");
                let full = format!("The queue is {:.0}% full with {messages}", fill * 100.0);
                let largest = largest.map(|it| format!(" {}", it.cause())).unwrap_or_default();
                match rejected {
                    0 => format!("{full}.{largest}"),
                    _ => {
                        format!("{full}, and recently rejected {}.{largest}", with_commas(rejected))
                    }
                }
            }
            Problem::Rejected { messages, has_consumers } => {
                let consumers = if has_consumers { "" } else { ", and has no consumer" };
                let messages = counted(messages, "message");
                format!("The queue recently rejected {messages}{consumers}.")
            }
            Problem::FullDedupCache { .. } => {
                "The dedup cache is full, so pushes search PostgreSQL and are slow.".to_owned()
            }
            Problem::MissingSample => {
                "The queue's counts are incomplete or outdated, so its problems may not be shown."
                    .to_owned()
            }
            Problem::LateTimers(delay) => format!("Timers are {} late.", rounded(delay)),
            Problem::Lagging { lag, age } => {
                format!("{group} is {} behind; {}.", rounded(age), pending(lag))
            }
            Problem::DeadLetters { new, total } => {
                let new = counted(new, "new dead letter");
                format!("{new} in the last 15 min; {} in all.", with_commas(total))
            }
            Problem::NoConsumers { messages, duration } => {
                let subject = if self.group.is_some() { &group[..] } else { "The queue" };
                let duration = rounded(duration);
                format!("{subject} has had no consumer for {duration}; {}.", pending(messages))
            }
        }
    }

    fn remedy(&self) -> &'static str {
        match self.problem {
            Problem::Service(problem) => problem.remedy(),
            Problem::Dropped(drops) if drops.failed > drops.unread => {
                "Fix the worker or its dependency. If jobs outlast their lease, raise leaseSeconds."
            }
            Problem::Dropped(_) => {
                "Add consumers, make them faster, or raise the TTL. If only new messages matter, \
                 set policy=dropOldest."
            }
            Problem::LostMessages { .. } => {
                "Make the slow subscribers faster, or publish less. A higher maxLength, maxBytes or TTL \
                 helps only with bursts."
            }
            Problem::Stuck(TroubledGroup { attempts: ..=1, .. }) => {
                "Inspect the blocking message with `queen group show`, and its worker. Then \
                 retry or skip it or, if jobs take this long, raise the lease time."
            }
            Problem::Stuck(_) => {
                "Inspect the blocking message with `queen group show`, then fix the worker and run \
                 `queen group retry`, or move it to the dead letters with `queen group skip`."
            }
            Problem::Failing { .. } => {
                "Read the queue's last error, then fix the worker or its dependency."
            }
            Problem::Full { largest: Some(largest), .. } => largest.remedy(),
            Problem::Full { .. } => "Add consumers, raise the queue's limit, or purge it.",
            Problem::Rejected { .. } => {
                "Start or add consumers, or raise the limit that the producers' error names."
            }
            Problem::FullDedupCache { .. } => {
                "Lower dedupWindowSeconds on the busiest queues, or raise QUEEN_DEDUP_CACHE_BYTES."
            }
            Problem::MissingSample => {
                "Counting a queue with many partitions can take a few minutes. If this persists, \
                 check the leader's log."
            }
            Problem::LateTimers(_) => {
                "Check that timer firing is not paused, and that the queue is not full."
            }
            Problem::Lagging { .. } => "Add consumers, or make them faster.",
            Problem::DeadLetters { .. } => {
                "Read their errors, fix the cause, then replay or delete them."
            }
            Problem::NoConsumers { .. } if self.group.is_some() => {
                "Start a consumer, or delete the group if it is no longer used."
            }
            Problem::NoConsumers { .. } => {
                "Start a consumer, or purge the queue if it is no longer used."
            }
        }
    }
}

fn drops_cause(drops: &DropSeries) -> String {
    let group = match drops.group.as_deref() {
        None | Some(QUEUE_MODE_GROUP) => "the default group".to_owned(),
        Some(name) => format!("group {name}"),
    };
    let counts = [
        (drops.unread, format!("that {group} had not consumed")),
        (drops.failed, "at the retry limit".to_owned()),
    ];
    let counts = counts.iter().filter(|(messages, _)| *messages > 0);
    let parts =
        counts.map(|(messages, cause)| format!("{} {cause}", counted(*messages, "message")));
    format!("The queue recently dropped {}.", Vec::from_iter(parts).join(", and "))
}

fn stuck_cause(subject: &str, group: &TroubledGroup) -> String {
    let TroubledGroup { partition, attempts, .. } = group;
    let (duration, pending) = (rounded(group.no_progress), pending(group.lag));
    let cause = if group.is_critical {
        format!("{subject} has made no progress for {duration}; {pending}.")
    } else {
        format!("{subject} has been blocked in partition {partition:?} for {duration}; {pending}.")
    };
    match attempts {
        ..=1 => cause,
        _ => format!("{cause} The blocking message was delivered {attempts} times."),
    }
}

/// The problems of the broker itself. The spool holds the messages of all tenants and queues, so
/// their number is given only if `shows_counts`.
pub(super) fn broker_items(
    broker: &BrokerState,
    degraded_reason: Option<&str>,
    shows_counts: bool,
) -> Vec<Item> {
    let mut items = Vec::new();
    let id = &broker.cluster.incarnation;
    if let Some(reason) = degraded_reason {
        let cause = format!("Broker {id} is degraded: {reason}.");
        let remedy = "Check PostgreSQL, the network and the broker's log.";
        items.push(Item::new(Kind::Degraded, Severity::Critical, cause, remedy));
    }
    items.extend(broker.status.stop.get().map(|stop| stopping(id, stop)));
    let paused = Vec::from_iter(broker.paused().into_iter().map(PauseTarget::switch_name));
    if !paused.is_empty() {
        let cause = format!("Paused for all tenants: {}.", paused.join(", "));
        let remedy = "Resume in the dashboard or with `queen resume` when the maintenance is over.";
        items.push(Item::new(Kind::Paused, Severity::Critical, cause, remedy));
    }
    for BudgetUsage { name, fill, remedy } in budgets::usage(broker) {
        if fill >= FULL {
            let (percent, name) = ((100.0 * fill).min(100.0), name.replace('_', " "));
            let cause = format!("Broker {id} has used {percent:.0}% of its limit on {name}.");
            let severity = if fill >= EXHAUSTED { Severity::Critical } else { Severity::Warning };
            items.push(Item::new(Kind::FullBudget, severity, cause, remedy));
        }
    }
    let disk = broker.status.engines.first().and_then(|engine| engine.disk_reserve.usage());
    if let Some(disk) = disk.filter(|disk| disk.is_nearly_full()) {
        let [room, size] =
            [disk.room_bytes(), disk.space.size_bytes].map(|it| with_commas(it >> 20));
        let cause = format!("The database's disk has {room} of {size} MiB left for new data.");
        let remedy = "Delete queues or dead letters, set a shorter retention, or add space.";
        items.push(Item::new(Kind::LowDiskSpace, Severity::Warning, cause, remedy));
    }
    if broker.monitor.unpinned_threads.load(Ordering::Relaxed) > 0 {
        let cause = format!("Broker {id} cannot pin some of its threads to their CPUs.");
        let remedy = "Extend the cpuset of its cgroup, or restart it with another QUEEN_PIN.";
        items.push(Item::new(Kind::UnpinnedThreads, Severity::Warning, cause, remedy));
    }
    let mut add_spool = |owner: String, messages: u64, remedy: &str| {
        let count = if shows_counts { counted(messages, "message") } else { "messages".into() };
        let cause = format!("The spool of {owner} holds {count} that consumers cannot see yet.");
        if messages > 0 {
            items.push(Item::new(Kind::Spooled, Severity::Warning, cause, remedy));
        }
    };
    let remedy = "They are replayed once PostgreSQL is available and pushes are not paused.";
    add_spool(format!("broker {id}"), broker.status.spooled().0, remedy);
    for departed in broker.cluster.departed() {
        let remedy = "Start a broker with that spool directory.";
        add_spool(format!("departed broker {}", departed.id), departed.buffered, remedy);
    }
    for id in broker.cluster.excluded() {
        let cause = format!("Broker {id} is excluded, and others have taken over its queues.");
        let remedy = "It joins again once its links have worked for a while.";
        items.push(Item::new(Kind::UnreachableBroker, Severity::Warning, cause, remedy));
    }
    for link in broker.cluster.broken_links() {
        let cause = format!("Broker {} cannot reach broker {}.", link.from_id, link.to_id);
        let remedy =
            "Check the network and QUEEN_ADVERTISE_ADDR; GET /api/v1/cluster has the addresses.";
        items.push(Item::new(Kind::UnreachableBroker, Severity::Critical, cause, remedy));
    }
    items
}

fn stopping(broker_id: &str, stop: &StopProgress) -> Item {
    let cause = format!("Broker {broker_id} is {}.", stop.describe());
    let remedy = "It may reject new calls. Wait until it exits; SIGINT would interrupt the calls.";
    Item::new(Kind::Stopping, Severity::Warning, cause, remedy)
}

pub(super) fn unreachable(broker_id: &str) -> Item {
    let cause = format!("Broker {broker_id} does not respond, so its queues are not shown.");
    let remedy = "Check that broker and the network; GET /api/v1/cluster has its address.";
    Item::new(Kind::UnreachableBroker, Severity::Critical, cause, remedy)
}

pub(super) fn sampling_failed() -> Item {
    let cause = "The durable queues could not be read, so their problems are not shown.".to_owned();
    Item::new(Kind::Degraded, Severity::Warning, cause, "Check PostgreSQL and the leader's log.")
}

pub(super) fn statistics_capped() -> Item {
    let cause = "Too many durable queues or groups have a backlog, so only the worst are examined.";
    let remedy = "`queen queue list` and `queen group list` show all of them. Delete unused ones, \
                  or start their consumers.";
    Item::new(Kind::CappedStatistics, Severity::Warning, cause.to_owned(), remedy)
}

fn pending(messages: u64) -> String {
    format!("{} {} pending", counted(messages, "message"), if messages == 1 { "is" } else { "are" })
}

fn rounded(duration: Duration) -> String {
    match duration.as_secs() {
        seconds @ ..120 => format!("{seconds} s"),
        seconds @ ..7_200 => format!("{} min", seconds / 60),
        seconds @ ..172_800 => format!("{} h", seconds / 3_600),
        seconds => format!("{} days", seconds / 86_400),
    }
}
