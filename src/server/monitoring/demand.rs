//! Records who needs the sampled values, so that the samplers do little while nobody does.

use std::cmp::Reverse;
use std::collections::VecDeque;
use std::sync::{Condvar, Mutex};
use std::time::{Duration, Instant};

use queen_metrics::lock;
use queen_types::{QueueClass, TenantId};

/// How long a scrape counts as demand. Longer than any usual scrape interval.
const SCRAPE_TIMEOUT: Duration = Duration::from_secs(600);
/// How long an activity request counts as demand.
const VIEW_TIMEOUT: Duration = Duration::from_secs(60);
const OPENED_QUEUES_MAX: usize = 64;

pub(super) type QueueId = (TenantId, QueueClass, String);

#[derive(Debug, Default)]
pub(super) struct Demand {
    scraped_at: Mutex<Option<Instant>>,
    viewed_at: Mutex<Option<Instant>>,
    /// The latest queues whose history was requested, oldest first.
    opened: Mutex<VecDeque<QueueId>>,
    pub(super) storage_wakeup: Wakeup,
    pub(super) activity_wakeup: Wakeup,
}

fn is_within(time: Option<Instant>, timeout: Duration) -> bool {
    time.is_some_and(|time| time.elapsed() < timeout)
}

impl Demand {
    pub(super) fn record_scrape(&self) {
        self.record(&self.scraped_at, SCRAPE_TIMEOUT);
    }

    pub(super) fn record_view(&self) {
        self.record(&self.viewed_at, VIEW_TIMEOUT);
    }

    /// Only the first request wakes the samplers, so clients cannot make them run more often.
    fn record(&self, time: &Mutex<Option<Instant>>, timeout: Duration) {
        let previous = lock(time).replace(Instant::now());
        if !is_within(previous, timeout) {
            self.storage_wakeup.wake();
            self.activity_wakeup.wake();
        }
    }

    /// At the limit, forgets the oldest queue of the tenant that has the most.
    pub(super) fn record_opened(&self, queue: QueueId) {
        let mut opened = lock(&self.opened);
        opened.retain(|other| *other != queue);
        opened.push_back(queue);
        if opened.len() > OPENED_QUEUES_MAX {
            let count = |tenant| opened.iter().filter(|other| other.0 == tenant).count();
            let oldest = (0..opened.len()).min_by_key(|&index| Reverse(count(opened[index].0)));
            opened.remove(oldest.expect("the list is not empty"));
        }
    }

    pub(super) fn opened(&self) -> Vec<QueueId> {
        lock(&self.opened).iter().cloned().collect()
    }

    /// A pass is followed by a pause this many times as long, which bounds the load at any scale.
    pub(super) fn pause_factor(&self) -> u32 {
        if self.is_viewed() {
            5
        } else if self.is_scraped_or_viewed() {
            20
        } else {
            200
        }
    }

    pub(super) fn is_viewed(&self) -> bool {
        is_within(*lock(&self.viewed_at), VIEW_TIMEOUT)
    }

    pub(super) fn is_scraped_or_viewed(&self) -> bool {
        self.is_viewed() || is_within(*lock(&self.scraped_at), SCRAPE_TIMEOUT)
    }
}

/// Ends the current or the next pause of one thread.
#[derive(Debug, Default)]
pub(super) struct Wakeup {
    is_set: Mutex<bool>,
    changed: Condvar,
}

impl Wakeup {
    pub(super) fn wake(&self) {
        *lock(&self.is_set) = true;
        self.changed.notify_one();
    }

    pub(super) fn wait(&self, timeout: Duration) {
        let result = self.changed.wait_timeout_while(lock(&self.is_set), timeout, |set| !*set);
        if let Ok((mut is_set, _)) = result {
            *is_set = false;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tenant_cannot_displace_the_opened_queue_of_another() {
        let id = |tenant, number: usize| {
            (TenantId::from_u128(tenant), QueueClass::Durable, number.to_string())
        };
        let demand = Demand::default();
        demand.record_opened(id(1, 0));
        for number in 0..OPENED_QUEUES_MAX {
            demand.record_opened(id(2, number));
        }
        let opened = demand.opened();
        assert_eq!(opened.len(), OPENED_QUEUES_MAX);
        assert_eq!(opened[..2], [id(1, 0), id(2, 1)]);
    }
}
