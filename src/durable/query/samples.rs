//! The latest figures of the *large* queues, which have too many partitions to examine during a
//! request, by themselves or together with the others that it lists; see `queen.sampled_queues`.
//!
//! A query that meets such a queue asks for its sample here. `stats::large` then samples the queue
//! repeatedly, until no query has asked for [`DEMAND_TIMEOUT`]. A listing can have many queues that are
//! not large by themselves, so those are sampled again only after another query.

use std::collections::HashMap;
use std::sync::{Arc, Condvar, Mutex, PoisonError};
use std::time::{Duration, Instant};

use super::totals::{GroupTotals, QueueTotals};
use queen_metrics::lock;
use queen_types::TenantId;

const DEMAND_TIMEOUT: Duration = Duration::from_secs(600);
/// Clients wait for the first sample of a queue until this long after it was first requested.
const FIRST_SAMPLE_WAIT: Duration = Duration::from_secs(2);

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct LargeQueue {
    pub(crate) tenant: TenantId,
    pub(crate) id: i64,
    pub(crate) name: Arc<str>,
}

/// The result of one pass over the partitions of a queue.
#[derive(Clone, Debug)]
pub(crate) struct QueueSample {
    pub(crate) started: Instant,
    /// If false, the figures cover only some of the partitions.
    pub(crate) is_complete: bool,
    pub(crate) totals: QueueTotals,
    /// By name.
    pub(crate) groups: HashMap<String, GroupTotals>,
    /// The ids of the partitions with the most pending messages.
    pub(crate) longest: Vec<i64>,
    /// The ids of the partitions with the oldest pending messages.
    pub(crate) oldest: Vec<i64>,
}

impl QueueSample {
    pub(crate) fn new() -> QueueSample {
        QueueSample {
            started: Instant::now(),
            is_complete: false,
            totals: QueueTotals::default(),
            groups: HashMap::new(),
            longest: Vec::new(),
            oldest: Vec::new(),
        }
    }

    /// Whether only listings use it, because `queen.sampled_queues` has the queue examined by itself.
    pub(crate) fn is_only_for_listings(&self) -> bool {
        self.is_complete && self.totals.partitions * (2 + self.groups.len() as i64) <= 100_000
    }
}

#[derive(Debug)]
struct Entry {
    sample: Arc<QueueSample>,
    first_requested: Instant,
    last_requested: Instant,
    /// When the next pass starts. `None` while one is running.
    due: Option<Instant>,
}

/// Shared by the query workers and the samplers of one broker.
#[derive(Debug, Default)]
pub struct QueueSamples {
    entries: Mutex<HashMap<LargeQueue, Entry>>,
    changed: Condvar,
}

impl QueueSamples {
    /// Returns the latest complete sample, or else the part of the first that has been taken.
    pub(super) fn request(&self, queue: &LargeQueue, may_wait: bool) -> Arc<QueueSample> {
        let mut entries = lock(&self.entries);
        loop {
            let now = Instant::now();
            let entry = entries.entry(queue.clone()).or_insert_with(|| {
                self.changed.notify_all();
                let sample = Arc::new(QueueSample::new());
                Entry { sample, first_requested: now, last_requested: now, due: Some(now) }
            });
            entry.last_requested = now;
            let wait = (entry.first_requested + FIRST_SAMPLE_WAIT).saturating_duration_since(now);
            if entry.sample.is_complete || !may_wait || wait.is_zero() {
                return Arc::clone(&entry.sample);
            }
            entries =
                self.changed.wait_timeout(entries, wait).unwrap_or_else(PoisonError::into_inner).0;
        }
    }

    /// Starts the next pass over the tenant's queues without a pause.
    pub(super) fn refresh(&self, tenant: TenantId) {
        for (_, entry) in lock(&self.entries).iter_mut().filter(|(key, _)| key.tenant == tenant) {
            entry.due = entry.due.map(|_| Instant::now());
        }
        self.changed.notify_all();
    }

    /// Returns the queues whose pass is due. Each must be passed to [`Self::finish`]. If there are
    /// none, waits up to `timeout` for a change.
    pub(crate) fn take_due(&self, timeout: Duration) -> Vec<LargeQueue> {
        let mut entries = lock(&self.entries);
        entries.retain(|_, entry| {
            entry.due.is_none() || entry.last_requested.elapsed() < DEMAND_TIMEOUT
        });
        let now = Instant::now();
        let due = Vec::from_iter(entries.iter_mut().filter_map(|(queue, entry)| {
            let is_wanted =
                entry.last_requested > entry.sample.started || !entry.sample.is_only_for_listings();
            entry.due.take_if(|due| *due <= now && is_wanted).map(|_| queue.clone())
        }));
        if due.is_empty() {
            drop(self.changed.wait_timeout(entries, timeout));
        }
        due
    }

    /// Stores `sample`, unless it would replace a complete one with a partial one.
    pub(crate) fn publish(&self, queue: &LargeQueue, sample: &QueueSample) {
        if let Some(entry) = lock(&self.entries).get_mut(queue)
            && (sample.is_complete || !entry.sample.is_complete)
        {
            entry.sample = Arc::new(sample.clone());
            self.changed.notify_all();
        }
    }

    /// Ends a pass. The next one starts after `pause`; without one, the queue is forgotten.
    pub(crate) fn finish(&self, queue: &LargeQueue, pause: Option<Duration>) {
        let mut entries = lock(&self.entries);
        match (entries.get_mut(queue), pause) {
            (Some(entry), Some(pause)) => entry.due = Some(Instant::now() + pause),
            _ => drop(entries.remove(queue)),
        }
    }

    pub(crate) fn is_empty(&self) -> bool {
        lock(&self.entries).is_empty()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_partial_sample_is_shown_only_before_the_first_complete_one() {
        let samples = QueueSamples::default();
        let queue = LargeQueue { tenant: TenantId::DEFAULT, id: 1, name: "q".into() };
        assert!(!samples.request(&queue, false).is_complete);
        assert_eq!(samples.take_due(Duration::ZERO).len(), 1);
        assert_eq!(samples.take_due(Duration::ZERO), []);
        for (stored, is_complete, shown) in [(1, false, 1), (2, true, 2), (3, false, 2)] {
            let totals = QueueTotals { stored, ..QueueTotals::default() };
            samples.publish(&queue, &QueueSample { totals, is_complete, ..QueueSample::new() });
            assert_eq!(samples.request(&queue, false).totals.stored, shown);
        }
        samples.finish(&queue, Some(DEMAND_TIMEOUT));
        assert_eq!(samples.take_due(Duration::ZERO), []);
        samples.refresh(queue.tenant);
        assert_eq!(samples.take_due(Duration::ZERO), [queue]);
    }

    #[test]
    fn only_a_large_queue_is_sampled_again_without_a_request() {
        for (partitions, passes) in [(16_384, [0, 1]), (60_000, [1, 0])] {
            let samples = QueueSamples::default();
            let queue = LargeQueue { tenant: TenantId::DEFAULT, id: 1, name: "q".into() };
            samples.request(&queue, false);
            samples.take_due(Duration::ZERO);
            let totals = QueueTotals { partitions, ..QueueTotals::default() };
            samples
                .publish(&queue, &QueueSample { totals, is_complete: true, ..QueueSample::new() });
            samples.finish(&queue, Some(Duration::ZERO));
            let unrequested = samples.take_due(Duration::from_millis(1)).len();
            samples.request(&queue, false);
            assert_eq!([unrequested, samples.take_due(Duration::ZERO).len()], passes);
        }
    }
}
