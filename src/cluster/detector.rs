//! Failure detection from heartbeat counters.
//!
//! Every broker increments a counter in the database with each heartbeat. A broker has failed if
//! this broker has seen its counter unchanged for a full timeout. Only the local monotonic clock is
//! used, so steps of the database clock have no effect. If this broker's own heartbeats are
//! interrupted, the observation restarts, because the other brokers may have been interrupted too.
//! They get additional time to reconnect, until their counters advance again.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use super::timing::{FAILURE_TIMEOUT, OBSERVATION_GAP_MAX};

#[derive(Default)]
pub(super) struct FailureDetector {
    /// When each pair of incarnation (the id of one run of a broker) and counter value was first
    /// seen.
    first_seen: HashMap<(String, i64), Instant>,
    observed_at: Option<Instant>,
    /// The first observation after the latest interruption.
    resumed_at: Option<Instant>,
}

impl FailureDetector {
    /// Records the heartbeat counter of every incarnation and returns those that have failed.
    pub(super) fn observe(
        &mut self,
        counters: &[(String, i64)],
        reconnect_cycle: Duration,
        now: Instant,
    ) -> Vec<String> {
        let previous = self.observed_at.replace(now);
        if previous.is_some_and(|previous| now - previous > OBSERVATION_GAP_MAX) {
            self.reset();
        }
        let resumed_at = *self.resumed_at.get_or_insert(now);
        let timeout = |since| {
            if since == resumed_at { FAILURE_TIMEOUT + reconnect_cycle } else { FAILURE_TIMEOUT }
        };
        self.first_seen = counters
            .iter()
            .map(|counter| (counter.clone(), *self.first_seen.get(counter).unwrap_or(&now)))
            .collect();
        self.first_seen
            .iter()
            .filter(|&(_, &since)| now - since >= timeout(since))
            .map(|((incarnation, _), _)| incarnation.clone())
            .collect()
    }

    pub(super) fn reset(&mut self) {
        self.first_seen.clear();
        self.resumed_at = None;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const RECONNECT_CYCLE: Duration = Duration::from_secs(8);

    /// Observes a live broker and one that freezes at `frozen_at`, at the given seconds. Returns
    /// when the latter fails.
    fn detection_time(frozen_at: u64, mut seconds: impl Iterator<Item = u64>) -> Option<u64> {
        let mut detector = FailureDetector::default();
        let start = Instant::now();
        seconds.find(|&second| {
            let counters = [("live", second), ("frozen", second.min(frozen_at))]
                .map(|(name, counter)| (name.into(), counter as i64));
            let now = start + Duration::from_secs(second);
            detector.observe(&counters, RECONNECT_CYCLE, now) == ["frozen"]
        })
    }

    #[test]
    fn unchanged_counter_fails_after_the_timeout() {
        assert_eq!(detection_time(1, 0..20), Some(6));
    }

    #[test]
    fn pause_restarts_the_timeout_and_allows_for_a_reconnect() {
        assert_eq!(detection_time(1, (0..4).chain(60..80)), Some(73));
        assert_eq!(detection_time(61, (0..4).chain(60..80)), Some(66));
    }
}
