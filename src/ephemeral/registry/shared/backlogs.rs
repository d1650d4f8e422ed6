//! Finds the group or partition that fills a queue, for its error and the attention list.
//!
//! Shards report a partition of a nearly full queue whenever they review it, not at each push or
//! pop. A rejected push asks them for a *survey* of all partitions.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use super::SharedQueue;
use crate::registry::lock;
use queen_types::{MonoTime, PartitionBacklog};

/// The time between two surveys of a queue, in addition to 1 ms for every few partitions.
const SURVEY_INTERVAL_MS: u64 = 1_000;
const PARTITIONS_PER_MS: u64 = 10;

#[derive(Debug, Default)]
pub(super) struct Backlogs {
    /// Each has a weight, which grows with its size and age.
    largest_by_shard: BTreeMap<u16, (f64, Arc<PartitionBacklog>)>,
    next_survey_at: MonoTime,
}

impl SharedQueue {
    fn backlogs(&self) -> Option<&Mutex<Backlogs>> {
        self.cold.get()?.backlogs.get().map(Box::as_ref)
    }

    /// Whether there are reports, which shards must keep up to date.
    pub(crate) fn has_backlog_reports(&self) -> bool {
        self.backlogs().is_some()
    }

    pub(crate) fn report_backlog(&self, shard: u16, weight: f64, backlog: PartitionBacklog) {
        let mut backlogs = lock(self.cold().backlogs.get_or_init(Box::default));
        let known = backlogs.largest_by_shard.get(&shard);
        if known.is_none_or(|(other, it)| it.partition == backlog.partition || *other < weight) {
            backlogs.largest_by_shard.insert(shard, (weight, Arc::new(backlog)));
        }
    }

    /// The largest backlog that shards have reported.
    pub fn largest_backlog(&self) -> Option<Arc<PartitionBacklog>> {
        let backlogs = lock(self.backlogs()?);
        let largest = backlogs
            .largest_by_shard
            .values()
            .max_by(|(left, _), (right, _)| left.total_cmp(right));
        largest.map(|(_, it)| it).filter(|it| it.messages > 0).cloned()
    }

    /// Starts a survey unless there was one recently, and returns whether it did.
    #[must_use = "the shards that use the queue must be notified"]
    pub(crate) fn start_survey(&self, now: MonoTime) -> bool {
        let mut backlogs = lock(self.cold().backlogs.get_or_init(Box::default));
        if now < backlogs.next_survey_at {
            return false;
        }
        backlogs.next_survey_at =
            now.after_ms(SURVEY_INTERVAL_MS + self.partitions() / PARTITIONS_PER_MS);
        self.request_reload();
        true
    }
}
