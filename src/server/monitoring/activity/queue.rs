//! The sampled state of one queue, and how it follows from the previous sample.

use std::sync::Arc;
use std::time::{Duration, Instant};

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::drops::{DropSeries, Drops};
use queen_api::timestamp::Timestamp;
use queen_durable::stats::sampler::Backlog;
use queen_ephemeral::registry::SharedQueue;
use queen_ephemeral::types::{Policy, Tier};
use queen_messaging::SharedTopic;
use queen_metrics::{QueueTraffic, per_second};
use queen_types::PartitionBacklog;

const HISTORY_POINTS_MAX: usize = 120;
/// A queue keeps its rates and history for this long after its last traffic.
const RECENT_PERIOD: Duration = Duration::from_secs(600);
/// Rejections that are less than this apart count as one series, which is reported for this long.
const REJECTION_PERIOD: Duration = Duration::from_secs(60);
/// A miss of the dedup cache is reported for this long.
const DEDUP_MISS_PERIOD: Duration = Duration::from_secs(60);

#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub(super) struct Rates {
    pub(super) pushed_per_second: f64,
    /// Includes redeliveries.
    pub(super) popped_per_second: f64,
    /// This and the next rate count the acks of a durable queue.
    completed_per_second: f64,
    failed_per_second: f64,
    rejected_per_second: f64,
    dropped_per_second: f64,
    /// The mean time from push to delivery, in an ephemeral queue. Null without deliveries.
    wait_ms: Option<f64>,
    /// This and the following rates concern the subscribers.
    pub(super) published_per_second: f64,
    pub(super) delivered_per_second: f64,
    gaps_per_second: f64,
    /// Missed messages, once for each subscriber.
    pub(super) lost_per_second: f64,
}

impl Rates {
    fn new(increase: QueueTraffic, period: Duration) -> Rates {
        let rate = |count| per_second(count, period.as_micros() as i64);
        Rates {
            pushed_per_second: rate(increase.pushed),
            popped_per_second: rate(increase.popped),
            completed_per_second: rate(increase.completed),
            failed_per_second: rate(increase.failed),
            rejected_per_second: rate(increase.rejected),
            dropped_per_second: rate(increase.dropped),
            wait_ms: increase.wait_us.checked_div(increase.waits).map(|us| us as f64 / 1e3),
            published_per_second: rate(increase.topic.published),
            delivered_per_second: rate(increase.topic.delivered),
            gaps_per_second: rate(increase.topic.gaps),
            lost_per_second: rate(increase.topic.lost),
        }
    }
}

#[derive(Clone, Copy, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub(super) struct ActivityPoint {
    timestamp: Timestamp,
    /// Stored messages. Null for a durable queue at times when the database was not sampled.
    depth: Option<u64>,
    /// Pending messages. Null at the same times as `depth`.
    lag: Option<u64>,
    consumers: u64,
    subscribers: u64,
    #[serde(flatten)]
    rates: Rates,
}

/// The times of one pass. Passes are grouped into steps, which each add a point to the histories.
#[derive(Clone, Copy, Debug)]
pub(super) struct PassTime {
    pub(super) now: Instant,
    pub(super) unix_us: i64,
    /// The length of the step that this pass ends, if any.
    pub(super) ended_step: Option<Duration>,
    /// The time since the start of the previous step, over which rates are averaged.
    pub(super) rate_period: Duration,
}

/// The state that only queues with recent traffic have.
#[derive(Clone, Debug)]
pub(super) struct Recent {
    /// The totals at the start of the previous step, and of the current one.
    previous_step: QueueTraffic,
    current_step: QueueTraffic,
    active_at: Instant,
    popped_at: Option<Instant>,
    /// The size of the latest series of rejections, and the time of its last.
    rejections: Option<(u64, Instant)>,
    dedup_missed_at: Option<Instant>,
    history: Arc<[ActivityPoint]>,
}

#[derive(Debug, Default)]
pub(super) struct QueueActivity {
    pub(super) name: Arc<str>,
    /// `None` for a durable queue that is known only from its traffic. Such a queue is not listed.
    pub(super) backlog: Option<Backlog>,
    pub(super) traffic: QueueTraffic,
    /// The payload bytes of an ephemeral queue, and their limit.
    pub(super) bytes: Option<(u64, u64)>,
    /// The fraction of the limit at which pushes are rejected. `None` if they never are.
    pub(super) rejecting_fill: Option<f64>,
    pub(super) largest_backlog: Option<Arc<PartitionBacklog>>,
    /// The messages of an ephemeral queue that need a consumer, as opposed to retained ones.
    pub(super) unconsumed: u64,
    /// Since when there have been such messages, and no consumer.
    pub(super) unconsumed_since: Option<Instant>,
    /// No trusted client has sent it a message, so end users may have made its name up.
    pub(super) is_only_from_users: bool,
    pub(super) is_inbox: bool,
    pub(super) is_declared: bool,
    /// An ephemeral queue that has no use apart from any calls and publishes.
    pub(super) is_without_messages_or_groups: bool,
    drops: Option<Box<Drops>>,
    recent: Option<Box<Recent>>,
}

/// Whether a name has the word `inbox`, or starts with the word `reply`.
fn is_inbox_name(name: &str) -> bool {
    let words = name.as_bytes().split(|byte| !byte.is_ascii_alphabetic());
    words.filter(|word| !word.is_empty()).enumerate().any(|(index, word)| {
        word.eq_ignore_ascii_case(b"inbox") || (index == 0 && word.eq_ignore_ascii_case(b"reply"))
    })
}

fn fraction(used: u64, limit: u64) -> f64 {
    (used as f64 * 1e3 / limit.max(1) as f64).floor() / 1e3
}

/// The growth of the totals. The current counts are those of `after`.
pub(super) fn increase(before: QueueTraffic, after: QueueTraffic) -> QueueTraffic {
    QueueTraffic {
        pushed: after.pushed.saturating_sub(before.pushed),
        popped: after.popped.saturating_sub(before.popped),
        completed: after.completed.saturating_sub(before.completed),
        failed: after.failed.saturating_sub(before.failed),
        rejected: after.rejected.saturating_sub(before.rejected),
        dropped: after.dropped.saturating_sub(before.dropped),
        dedup_misses: after.dedup_misses.saturating_sub(before.dedup_misses),
        waits: after.waits.saturating_sub(before.waits),
        wait_us: after.wait_us.saturating_sub(before.wait_us),
        consumers: after.consumers,
        subscribers: after.subscribers,
        topic: after.topic.zip(before.topic, u64::saturating_sub),
    }
}

impl QueueActivity {
    pub(super) fn ephemeral(queue: &SharedQueue) -> QueueActivity {
        let configuration = queue.configuration();
        let options = &configuration.effective;
        let is_declared = configuration.tier == Tier::Declared;
        let is_temporary = !is_declared || options.queue_expires_ms.is_some();
        let is_inbox = is_temporary && is_inbox_name(queue.name());
        let mut traffic = queue.traffic();
        let topic = queue.find_extension::<SharedTopic>();
        if let Some(topic) = topic {
            topic.add_to(&mut traffic);
        }
        let depth = queue.length();
        let rejects = options.policy == Policy::Reject;
        let fill =
            fraction(depth, options.max_length).max(fraction(queue.bytes(), options.max_bytes));
        // Messages that expire, in a queue that nobody has ever read, are a cache.
        let is_cache = options.ttl_ms.is_some() && traffic.popped == 0;
        let needs_consumer = rejects && !is_inbox && !is_cache;
        let is_only_from_users = !is_declared
            && traffic.pushed == 0
            && traffic.topic.published <= topic.map_or(0, SharedTopic::user_publishes)
            && traffic.consumers == traffic.subscribers;
        QueueActivity {
            name: Arc::clone(queue.name()),
            // A message is stored until the slowest group has consumed it.
            backlog: Some(Backlog {
                depth,
                lag: depth,
                max_size: Some(options.max_length),
                ..Backlog::default()
            }),
            traffic,
            bytes: Some((queue.bytes(), options.max_bytes)),
            rejecting_fill: rejects.then_some(fill),
            largest_backlog: queue.largest_backlog(),
            unconsumed: if needs_consumer { depth } else { 0 },
            is_only_from_users,
            is_inbox,
            is_declared,
            is_without_messages_or_groups: !queue.is_used_for_messages(),
            drops: (traffic.dropped > 0)
                .then(|| Drops::sample(queue, queen_runtime::now()))
                .flatten(),
            ..QueueActivity::default()
        }
    }

    pub(super) fn durable(
        name: Arc<str>,
        backlog: Option<Backlog>,
        traffic: QueueTraffic,
    ) -> QueueActivity {
        let queue =
            QueueActivity { name, backlog, traffic, is_declared: true, ..QueueActivity::default() };
        let rejects = backlog.is_some_and(|backlog| !backlog.drops_oldest);
        QueueActivity { rejecting_fill: queue.fill().filter(|_| rejects), ..queue }
    }

    pub(super) fn max_length(&self) -> Option<u64> {
        self.backlog?.max_size
    }

    /// The fuller of length and bytes, as a fraction of the queue's limit.
    pub(super) fn fill(&self) -> Option<f64> {
        let length = fraction(self.backlog?.lag, self.max_length()?);
        Some(length.max(self.bytes.map_or(0.0, |(used, limit)| fraction(used, limit))))
    }

    /// Continues from the previous sample of the queue, and returns the traffic since then.
    /// `baseline` has the totals to assume without one.
    pub(super) fn follow(
        &mut self,
        previous: Option<&QueueActivity>,
        baseline: QueueTraffic,
        time: &PassTime,
        stall: Duration,
    ) -> QueueTraffic {
        let mut before = previous.map_or(baseline, |previous| previous.traffic);
        self.recent = previous.and_then(|previous| previous.recent.clone());
        if self.traffic.pushed < before.pushed
            || self.traffic.topic.published < before.topic.published
        {
            // The queue was created again.
            before = QueueTraffic::default();
            self.recent = None;
        }
        let increase = increase(before, self.traffic);
        if let Some(drops) = &mut self.drops {
            drops.follow(previous.and_then(|it| it.drops.as_deref()), increase.dropped, stall);
        }
        if self.unconsumed > 0
            && increase.popped == 0
            && self.traffic.consumers == self.traffic.subscribers
        {
            let since = previous.and_then(|previous| previous.unconsumed_since);
            self.unconsumed_since = since.or(Some(time.now));
        }
        if increase.pushed
            + increase.popped
            + increase.completed
            + increase.failed
            + increase.rejected
            + increase.dropped
            + increase.dedup_misses
            + increase.topic.published
            + increase.topic.delivered
            + increase.topic.lost
            > 0
        {
            let rejections = self.recent_rejections(time.now) + increase.rejected;
            let recent = self.activate(before, time.now);
            if increase.popped > 0 {
                recent.popped_at = Some(time.now);
            }
            if increase.dedup_misses > 0 {
                recent.dedup_missed_at = Some(time.now);
            }
            if increase.rejected > 0 {
                recent.rejections = Some((rejections, time.now));
            }
        }
        self.recent.take_if(|recent| time.now - recent.active_at > RECENT_PERIOD);
        increase
    }

    /// Starts to record rates and a history, from the totals `start`.
    pub(super) fn activate(&mut self, start: QueueTraffic, now: Instant) -> &mut Recent {
        let recent = self.recent.get_or_insert_with(|| {
            Box::new(Recent {
                previous_step: start,
                current_step: start,
                active_at: now,
                popped_at: None,
                rejections: None,
                dedup_missed_at: None,
                history: Arc::default(),
            })
        });
        recent.active_at = now;
        recent
    }

    pub(super) fn is_active(&self) -> bool {
        self.recent.is_some()
    }

    /// Ends a step of length `period`, and extends or discards the history.
    pub(super) fn end_step(&mut self, period: Duration, unix_us: i64, keeps_history: bool) {
        let Some(mut recent) = self.recent.take() else { return };
        recent.history = if keeps_history {
            let rates = Rates::new(increase(recent.current_step, self.traffic), period);
            let expired = (recent.history.len() + 1).saturating_sub(HISTORY_POINTS_MAX);
            recent.history[expired..].iter().copied().chain([self.point(unix_us, rates)]).collect()
        } else {
            Arc::default()
        };
        recent.previous_step = recent.current_step;
        recent.current_step = self.traffic;
        self.recent = Some(recent);
    }

    fn point(&self, unix_us: i64, rates: Rates) -> ActivityPoint {
        ActivityPoint {
            timestamp: Timestamp(unix_us),
            depth: self.backlog.map(|backlog| backlog.depth),
            lag: self.backlog.map(|backlog| backlog.lag),
            consumers: self.traffic.consumers,
            subscribers: self.traffic.subscribers,
            rates,
        }
    }

    pub(super) fn rates(&self, time: &PassTime) -> Rates {
        self.recent.as_ref().map_or_else(Rates::default, |recent| {
            Rates::new(increase(recent.previous_step, self.traffic), time.rate_period)
        })
    }

    /// The recorded points, followed by the current values.
    pub(super) fn history(&self, time: &PassTime) -> Vec<ActivityPoint> {
        let recorded = self.recent.iter().flat_map(|recent| recent.history.iter().copied());
        let earlier = recorded.filter(|point| point.timestamp.0 != time.unix_us);
        earlier.chain([self.point(time.unix_us, self.rates(time))]).collect()
    }

    /// The size of the current series of rejections.
    pub(super) fn recent_rejections(&self, now: Instant) -> u64 {
        let rejections = self.recent.as_ref().and_then(|recent| recent.rejections);
        rejections.filter(|&(_, at)| now - at < REJECTION_PERIOD).map_or(0, |(count, _)| count)
    }

    /// Whether a consumer group has ever missed a message of this queue, which is no feed.
    pub(super) fn has_drops(&self) -> bool {
        self.drops.is_some()
    }

    /// The recent losses of its consumers, if they need attention.
    pub(super) fn reported_drops(&self) -> Option<&DropSeries> {
        self.drops.as_ref()?.reported()
    }

    pub(super) fn has_recent_dedup_miss(&self, now: Instant) -> bool {
        let missed_at = self.recent.as_ref().and_then(|recent| recent.dedup_missed_at);
        missed_at.is_some_and(|at| now - at < DEDUP_MISS_PERIOD)
    }

    pub(super) fn popped_at(&self) -> Option<Instant> {
        self.recent.as_ref()?.popped_at
    }
}
