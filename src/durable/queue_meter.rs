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

/// A reader locks one stripe at a time, so that it delays the engine only briefly.
const STRIPES: usize = 32;
/// Beyond this, the least recently used queue of the stripe is evicted.
const STRIPE_QUEUES_MAX: usize = 4_096;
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

/// The counts of the recently used queues. Times are engine times.
#[derive(Debug, Default)]
pub(crate) struct QueueMeter {
    stripes: [Mutex<LinkedHashMap<QueueName, Counts>>; STRIPES],
    hasher: DefaultHashBuilder,
}

impl QueueMeter {
    pub(crate) fn record(&self, events: QueueEvents, now_us: i64) {
        let Some(queue_id) = events.queue_id else {
            return;
        };
        let mut stripe = lock(self.stripe(&events.queue));
        // This also moves an existing entry to the back.
        let counts = stripe.entry(events.queue).or_insert_with(Counts::default);
        if counts.queue_id != queue_id {
            *counts = Counts { queue_id, ..Counts::default() };
        }
        counts.used_us = now_us;
        counts.traffic += events.traffic;
        for event in events.consumers {
            counts.apply(event, now_us);
        }
        if stripe.len() > STRIPE_QUEUES_MAX {
            stripe.pop_front();
        }
    }

    fn stripe(&self, queue: &QueueName) -> &Mutex<LinkedHashMap<QueueName, Counts>> {
        &self.stripes[self.hasher.hash_one(queue) as usize % STRIPES]
    }

    pub(crate) fn is_failing(&self, queue: &QueueName, group_id: i64) -> bool {
        lock(self.stripe(queue))
            .get(queue)
            .is_some_and(|counts| counts.failures.is_failing(group_id))
    }

    pub(crate) fn last_error(&self, queue: &QueueName, queue_id: i64) -> Option<ConsumerError> {
        let stripe = lock(self.stripe(queue));
        stripe.get(queue).filter(|counts| counts.queue_id == queue_id)?.failures.last_error.clone()
    }

    /// Calls `visit` for each queue, without holding a lock.
    pub(crate) fn visit(&self, now_us: i64, mut visit: impl FnMut(QueueReading)) {
        let mut readings = Vec::new();
        for stripe in &self.stripes {
            lock(stripe).retain(|queue, counts| {
                counts.remove_stale_consumers(now_us);
                counts.failures.remove_ended_series(now_us);
                readings.push(QueueReading {
                    queue: queue.clone(),
                    traffic: counts.traffic,
                    leases: counts.leases.len(),
                    polling_groups: counts.polled_us.len(),
                    labels: counts.labels.clone(),
                });
                now_us - counts.used_us < UNUSED_US || !counts.leases.is_empty()
            });
            readings.drain(..).for_each(&mut visit);
        }
    }
}
