//! Finds the messages that the consumers of an ephemeral queue have lost.
//!
//! The queue's count of drops cannot tell, because healthy use raises it too: messages expire for a
//! member that has left a room, or for a caller that has left its inbox. So a loss is counted for each
//! group, and only once that group has popped again.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use queen_ephemeral::registry::{GroupProgress, SharedQueue};
use queen_ephemeral::types::Policy;
use queen_types::MonoTime;

/// Losses that are less than this apart count as one series, which is reported for this long.
const PERIOD: Duration = Duration::from_secs(60);
/// A shorter series is not reported.
const MESSAGES_MIN: u64 = 10;

/// A series of losses.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct DropSeries {
    /// Messages that expired, or were evicted, before a group had consumed them.
    pub(super) unread: u64,
    /// The group that has missed the latest of those.
    pub(super) group: Option<Arc<str>>,
    /// Messages that reached the retry limit.
    pub(super) failed: u64,
    last_at: MonoTime,
}

impl DropSeries {
    pub(super) fn messages(&self) -> u64 {
        self.unread + self.failed
    }
}

#[derive(Debug)]
struct GroupDrops {
    progress: GroupProgress,
    /// The messages that it has missed since its last pop.
    unconfirmed: u64,
}

/// One sample of a queue that has dropped messages.
#[derive(Debug, Default)]
pub(super) struct Drops {
    sampled_at: MonoTime,
    retry_drops: u64,
    /// The groups that have missed a message.
    groups: BTreeMap<Arc<str>, GroupDrops>,
    series: DropSeries,
}

impl Drops {
    /// Returns `None` if no consumer has lost a message, or if the queue is a *feed*: its options or
    /// producers prefer new messages to complete delivery.
    pub(super) fn sample(queue: &SharedQueue, now: MonoTime) -> Option<Box<Drops>> {
        let options = &queue.configuration().effective;
        let is_feed = options.policy == Policy::DropOldest
            || options.ttl_ms == Some(0)
            || queue.immediate_push_at().is_some_and(|at| now.since(at) < PERIOD);
        if is_feed {
            return None;
        }
        let groups = queue.groups_since(0).into_iter().filter_map(|group| {
            let progress = group.progress(now).filter(|progress| progress.skipped > 0)?;
            Some((Arc::clone(group.name()), GroupDrops { progress, unconfirmed: 0 }))
        });
        let groups = BTreeMap::from_iter(groups);
        let retry_drops = queue.drops().retry;
        (retry_drops > 0 || !groups.is_empty()).then(|| {
            Box::new(Drops { sampled_at: now, retry_drops, groups, series: DropSeries::default() })
        })
    }

    /// Continues from the previous sample, since which the queue has dropped `dropped` messages. That
    /// bounds each count, whose earlier value may be unknown. A group that has been unused for `stall`
    /// has no consumer.
    pub(super) fn follow(&mut self, previous: Option<&Drops>, dropped: u64, stall: Duration) {
        let none = Drops::default();
        let previous = previous.unwrap_or(&none);
        let now = self.sampled_at;
        if now.since(previous.series.last_at) < PERIOD {
            self.series = previous.series.clone();
        }
        let mut unread = 0;
        for (name, group) in &mut self.groups {
            let (skipped, mut unconfirmed) = previous
                .groups
                .get(name)
                .map_or((0, 0), |it| (it.progress.skipped, it.unconfirmed));
            if group.progress.used_at >= previous.sampled_at {
                if unconfirmed > unread {
                    unread = unconfirmed;
                    self.series.group = Some(Arc::clone(name));
                }
                unconfirmed = 0;
            }
            if now.since(group.progress.used_at) < stall {
                let missed = group.progress.skipped.saturating_sub(skipped).min(dropped);
                group.unconfirmed = unconfirmed + missed;
            }
        }
        let failed = self.retry_drops.saturating_sub(previous.retry_drops).min(dropped);
        if unread + failed > 0 {
            self.series.unread += unread;
            self.series.failed += failed;
            self.series.last_at = now;
        }
    }

    /// The current series, if it is long enough to need attention.
    pub(super) fn reported(&self) -> Option<&DropSeries> {
        (self.series.messages() >= MESSAGES_MIN).then_some(&self.series)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const STALL: Duration = Duration::from_secs(30);

    /// Follows one group through samples of the time, its last use and its `skipped` count, and
    /// returns the reported messages of each. Times are in seconds.
    fn reports<const COUNT: usize>(samples: [(u64, u64, u64); COUNT]) -> [u64; COUNT] {
        let time = |seconds: u64| MonoTime::ZERO.after_ms(seconds * 1_000);
        let mut previous = None;
        samples.map(|(now, used_at, skipped)| {
            let progress = GroupProgress { skipped, used_at: time(used_at) };
            let groups = BTreeMap::from([("g".into(), GroupDrops { progress, unconfirmed: 0 })]);
            let mut drops = Drops { sampled_at: time(now), groups, ..Drops::default() };
            drops.follow(previous.as_ref(), u64::MAX, STALL);
            previous.insert(drops).reported().map_or(0, DropSeries::messages)
        })
    }

    #[test]
    fn loss_is_reported_for_a_minute_from_the_next_pop() {
        let samples = [(5, 4, 20), (10, 4, 30), (15, 12, 30), (74, 74, 30), (75, 75, 30)];
        assert_eq!(reports(samples), [0, 0, 30, 30, 0]);
    }

    #[test]
    fn rare_losses_add_up_only_within_a_series() {
        assert_eq!(reports([(5, 5, 6), (10, 10, 6), (50, 50, 12), (55, 55, 12)]), [0, 0, 0, 12]);
        assert_eq!(reports([(5, 5, 6), (10, 10, 6), (90, 90, 12), (95, 95, 12)]), [0; 4]);
    }

    #[test]
    fn group_that_returns_after_the_stall_time_has_lost_nothing() {
        assert_eq!(reports([(5, 4, 20), (40, 4, 90), (45, 44, 90), (50, 50, 90)]), [0; 4]);
    }
}
