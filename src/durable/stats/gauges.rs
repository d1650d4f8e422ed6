//! The figures that monitoring reports for one queue or consumer group.

use std::time::Duration;

use super::progress::{GroupState, GroupStats, Progress, duration};
use super::store::QueueStats;
use crate::query::{QueryContext, QueryResult};

/// The sample of a large queue counts as missing from this age.
const SAMPLE_AGE_MAX_S: u64 = 600;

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
    /// The age of the figures of a large queue, and 0 for others.
    pub sample_age_s: u64,
    /// Whether the figures could not be read, are outdated, or cover only some partitions.
    pub is_missing: bool,
}

impl Backlog {
    pub(super) fn of(queue: &QueueStats, new_dead_letters: u64) -> Backlog {
        Backlog {
            depth: queue.messages.total as u64,
            lag: queue.messages.pending as u64,
            oldest_age: duration(queue.totals.time_lag_us.max),
            delay_s: queue.options.delay_s.max(queue.options.window_s),
            dead_letters: queue.messages.dead_letter as u64,
            new_dead_letters,
            max_size: Some(queue.options.max_size).filter(|&limit| limit > 0),
            drops_oldest: queue.options.overflow_size().is_some(),
            has_leases: queue.totals.leases > 0,
            sample_age_s: queue.sampling.map_or(0, |sampling| sampling.stats_age),
            is_missing: queue
                .sampling
                .is_some_and(|sampling| sampling.partial || sampling.stats_age >= SAMPLE_AGE_MAX_S),
        }
    }

    /// Adds the counts of another queue, and takes the higher ages.
    pub fn add(&mut self, other: &Backlog) {
        self.depth += other.depth;
        self.lag += other.lag;
        self.dead_letters += other.dead_letters;
        self.new_dead_letters += other.new_dead_letters;
        self.oldest_age = self.oldest_age.max(other.oldest_age);
        self.sample_age_s = self.sample_age_s.max(other.sample_age_s);
    }
}

/// A consumer group of one queue that is not stable.
#[derive(Clone, Debug)]
pub struct TroubledGroup {
    pub queue: String,
    pub group: String,
    pub state: GroupState,
    /// Whether it is stuck, and has stopped as a whole.
    pub is_critical: bool,
    /// Messages that the group has not consumed.
    pub lag: u64,
    /// How long the group, or its stuck partition, has had work and has acked nothing.
    pub no_progress: Duration,
    /// Age of the oldest message that it has not consumed.
    pub oldest_age: Duration,
    /// Deliveries of the blocking message; 0 unless the group is stuck.
    pub attempts: u64,
    /// The partition of that message; empty unless the group is stuck.
    pub partition: String,
}

impl TroubledGroup {
    /// Returns `None` for a stable group.
    pub(super) fn load(
        context: &mut QueryContext<'_>,
        group: &GroupStats,
    ) -> QueryResult<Option<TroubledGroup>> {
        let Progress { state, no_progress } = Progress::of(group, context.stall());
        let blocking = group.totals.blocking.filter(|_| state == GroupState::Stuck);
        let mut partition = String::new();
        if let Some(blocking) = blocking {
            let sql = "SELECT name FROM queen.durable_partition WHERE id = $1";
            if let Some(row) = context.query_statistics(sql, &[&blocking.partition_id])?.pop() {
                partition = row.try_get("name")?;
            }
        }
        Ok((state != GroupState::Stable).then(|| TroubledGroup {
            queue: group.queue.clone(),
            group: group.name.clone(),
            state,
            is_critical: blocking.is_some() && group.has_stopped(context.stall()),
            lag: group.totals.lag.cast_unsigned(),
            no_progress,
            oldest_age: duration(group.totals.lag_us),
            attempts: blocking.map_or(0, |blocking| blocking.attempts.cast_unsigned()),
            partition,
        }))
    }
}
