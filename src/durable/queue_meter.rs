//! Counts the traffic and the live consumers of each durable queue, in memory.
//!
//! The planner collects one [`QueueEvents`] per queue and batch, and the leader adds them to the
//! [`QueueMeter`] once the batch has committed.

use std::hash::BuildHasher;
use std::sync::{Arc, Mutex};

use hashbrown::{DefaultHashBuilder, HashMap};
use hashlink::LinkedHashMap;
use uuid::Uuid;

use crate::failures::{ConsumerError, Failures, Outcomes};
use crate::types::QueueName;
use queen_metrics::{QueueTraffic, lock};
use queen_types::limits::MONITORED_QUEUES_MAX;

/// A reader locks one stripe at a time, so that it delays the engine only briefly.
const STRIPES: usize = 32;
/// An eviction passes over this many queues with recent failures, which only the meter records.
const SPARED_QUEUES_MAX: usize = 8;
/// Maximum number of leases to track per queue.
const LEASES_MAX: usize = 4_096;
/// A queue without events for this long is forgotten, unless it has a live lease.
const UNUSED_US: i64 = 3_600_000_000;
/// A group counts as a consumer for this long after a pop.
const RECENT_POP_US: i64 = 5_000_000;

/// The namespace and task by which a pop selected queues.
pub(crate) type Labels = (Arc<str>, Arc<str>);

#[derive(Debug)]
pub(crate) enum ConsumerEvent {
    /// A pop examined the queue, whether or not it found messages.
    Polled {
        group_id: i64,
    },
    Discovered(Labels),
    /// One cursor came under a lease.
    Leased {
        lease_id: Uuid,
        until_us: i64,
    },
    /// One cursor left a lease.
    Released {
        lease_id: Uuid,
    },
    Finished {
        group_id: i64,
        outcomes: Outcomes,
    },
}

/// The events of one queue in one batch.
#[derive(Debug)]
pub(crate) struct QueueEvents {
    pub(crate) queue: QueueName,
    /// `None` if the queue does not exist.
    pub(crate) queue_id: Option<i64>,
    pub(crate) traffic: QueueTraffic,
    pub(crate) consumers: Vec<ConsumerEvent>,
}

impl QueueEvents {
    pub(crate) fn add_outcomes(&mut self, group_id: i64, outcomes: Outcomes) {
        self.consumers.push(ConsumerEvent::Finished { group_id, outcomes });
    }
}

#[derive(Debug, Default)]
struct Lease {
    cursors: u32,
    until_us: i64,
}

#[derive(Debug, Default)]
struct Counts {
    queue_id: i64,
    used_us: i64,
    traffic: QueueTraffic,
    leases: HashMap<Uuid, Lease>,
    /// The time of the last pop, by group id.
    polled_us: HashMap<i64, i64>,
    labels: Vec<Labels>,
    failures: Failures,
}

impl Counts {
    fn apply(&mut self, event: ConsumerEvent, now_us: i64) {
        match event {
            ConsumerEvent::Polled { group_id } => {
                self.polled_us.insert(group_id, now_us);
            }
            ConsumerEvent::Discovered(labels) if !self.labels.contains(&labels) => {
                // Only three combinations match a queue, unless its own labels have changed.
                self.labels.truncate(2);
                self.labels.insert(0, labels);
            }
            ConsumerEvent::Leased { lease_id, until_us } if self.leases.len() < LEASES_MAX => {
                let lease = self.leases.entry(lease_id).or_default();
                lease.cursors += 1;
                lease.until_us = lease.until_us.max(until_us);
            }
            ConsumerEvent::Released { lease_id } => match self.leases.get_mut(&lease_id) {
                Some(lease) if lease.cursors > 1 => lease.cursors -= 1,
                _ => {
                    self.leases.remove(&lease_id);
                }
            },
            ConsumerEvent::Finished { group_id, outcomes } => {
                self.traffic.completed += outcomes.completed;
                self.traffic.failed += outcomes.failed;
                self.failures.record(group_id, outcomes, now_us);
            }
            ConsumerEvent::Discovered(_) | ConsumerEvent::Leased { .. } => {}
        }
    }

    fn remove_stale_consumers(&mut self, now_us: i64) {
        self.leases.retain(|_, lease| lease.until_us > now_us);
        self.polled_us.retain(|_, polled_us| now_us - *polled_us < RECENT_POP_US);
        if now_us - self.used_us >= RECENT_POP_US {
            self.leases.shrink_to_fit();
            self.polled_us.shrink_to_fit();
        }
    }
}

/// One queue's counts at the time of a visit.
#[derive(Debug)]
pub(crate) struct QueueReading {
    pub(crate) queue: QueueName,
    /// `consumers` is not set.
    pub(crate) traffic: QueueTraffic,
    pub(crate) leases: usize,
    /// The number of groups that have popped recently.
    pub(crate) polling_groups: usize,
    /// Labels by which pops have selected the queue.
    pub(crate) labels: Vec<Labels>,
}

#[derive(Debug, Default)]
struct Stripe {
    /// Least recently used first.
    queues: LinkedHashMap<QueueName, Counts>,
    /// The traffic of the counts that have been discarded.
    discarded: QueueTraffic,
}

impl Stripe {
    fn evict(&mut self) {
        let oldest = self.queues.iter().take(SPARED_QUEUES_MAX + 1);
        let spared = oldest.take_while(|(_, counts)| counts.failures.is_recent()).count();
        if spared <= SPARED_QUEUES_MAX {
            for _ in 0..spared {
                let oldest = self.queues.pop_front();
                self.queues.extend(oldest);
            }
        }
        if let Some((_, counts)) = self.queues.pop_front() {
            self.discarded += counts.traffic;
        }
    }

    /// Appends the reading of each queue, and forgets the unused ones.
    fn read(&mut self, now_us: i64, readings: &mut Vec<QueueReading>) {
        self.queues.retain(|queue, counts| {
            counts.remove_stale_consumers(now_us);
            counts.failures.remove_ended_series(now_us);
            readings.push(QueueReading {
                queue: queue.clone(),
                traffic: counts.traffic,
                leases: counts.leases.len(),
                polling_groups: counts.polled_us.len(),
                labels: counts.labels.clone(),
            });
            let is_used = now_us - counts.used_us < UNUSED_US || !counts.leases.is_empty();
            if !is_used {
                self.discarded += counts.traffic;
            }
            is_used
        });
    }
}

/// The counts of the recently used queues. Times are engine times.
#[derive(Debug)]
pub(crate) struct QueueMeter {
    stripes: [Mutex<Stripe>; STRIPES],
    stripe_queues_max: usize,
    hasher: DefaultHashBuilder,
}

impl Default for QueueMeter {
    fn default() -> QueueMeter {
        QueueMeter::new(MONITORED_QUEUES_MAX)
    }
}

impl QueueMeter {
    pub(crate) fn new(queues_max: usize) -> QueueMeter {
        QueueMeter {
            stripes: Default::default(),
            stripe_queues_max: queues_max / STRIPES,
            hasher: DefaultHashBuilder::default(),
        }
    }

    pub(crate) fn record(&self, events: QueueEvents, now_us: i64) {
        let Some(queue_id) = events.queue_id else {
            return;
        };
        let stripe = &mut *lock(self.stripe(&events.queue));
        // This also moves an existing entry to the back.
        let counts = stripe.queues.entry(events.queue).or_insert_with(Counts::default);
        if counts.queue_id != queue_id {
            stripe.discarded += counts.traffic;
            *counts = Counts { queue_id, ..Counts::default() };
        }
        counts.used_us = now_us;
        counts.traffic += events.traffic;
        for event in events.consumers {
            counts.apply(event, now_us);
        }
        if stripe.queues.len() > self.stripe_queues_max {
            stripe.evict();
        }
    }

    fn stripe(&self, queue: &QueueName) -> &Mutex<Stripe> {
        &self.stripes[self.hasher.hash_one(queue) as usize % STRIPES]
    }

    /// `None` unless the queue has been used recently.
    pub(crate) fn traffic(&self, queue: &QueueName) -> Option<QueueTraffic> {
        lock(self.stripe(queue)).queues.get(queue).map(|counts| counts.traffic)
    }

    /// The traffic of all queues, including those that have been evicted.
    pub(crate) fn total(&self) -> QueueTraffic {
        let mut total = QueueTraffic::default();
        for stripe in &self.stripes {
            let stripe = lock(stripe);
            total += stripe.discarded;
            stripe.queues.values().for_each(|counts| total += counts.traffic);
        }
        total
    }

    pub(crate) fn is_failing(&self, queue: &QueueName, group_id: i64) -> bool {
        lock(self.stripe(queue))
            .queues
            .get(queue)
            .is_some_and(|counts| counts.failures.is_failing(group_id))
    }

    pub(crate) fn last_error(&self, queue: &QueueName, queue_id: i64) -> Option<ConsumerError> {
        let stripe = lock(self.stripe(queue));
        let counts = stripe.queues.get(queue).filter(|counts| counts.queue_id == queue_id)?;
        counts.failures.last_error.clone()
    }

    /// Calls `visit` for each queue, without holding a lock.
    pub(crate) fn visit(&self, now_us: i64, mut visit: impl FnMut(QueueReading)) {
        let mut readings = Vec::new();
        for stripe in &self.stripes {
            lock(stripe).read(now_us, &mut readings);
            readings.drain(..).for_each(&mut visit);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use queen_types::TenantId;

    fn events(queue_id: i64) -> QueueEvents {
        QueueEvents {
            queue: QueueName { tenant: TenantId::DEFAULT, name: queue_id.to_string().into() },
            queue_id: Some(queue_id),
            traffic: QueueTraffic { pushed: 1, ..QueueTraffic::default() },
            consumers: Vec::new(),
        }
    }

    #[test]
    fn eviction_keeps_the_total_and_a_failing_queue() {
        let meter = QueueMeter::new(4 * STRIPES);
        for _ in 0..5 {
            let mut failing = events(1);
            failing.add_outcomes(7, Outcomes { failed: 1, ..Outcomes::default() });
            meter.record(failing, 0);
        }
        (2..2_000).for_each(|queue_id| meter.record(events(queue_id), 0));
        let mut queues = 0;
        meter.visit(0, |_| queues += 1);
        assert!(queues <= 4 * STRIPES && meter.is_failing(&events(1).queue, 7));
        meter.visit(UNUSED_US, |_| {});
        assert_eq!(meter.traffic(&events(1).queue), None);
        assert_eq!((meter.total().pushed, meter.total().failed), (2_003, 5));
    }
}
