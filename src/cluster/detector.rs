//! Failure detection from heartbeat counters.
//!
//! A member has failed if this broker has watched its counter stand still for a full timeout. Only
//! the local monotonic clock is used, so steps of the database clock have no effect. An
//! interruption restarts the observation, because the others may have been interrupted too.

use std::collections::HashMap;
use std::time::{Duration, Instant};

pub(super) const FAILURE_TIMEOUT: Duration = Duration::from_secs(5);

/// A longer gap between observations means that this process or the database was paused.
const OBSERVATION_GAP_MAX: Duration = Duration::from_secs(2);

#[derive(Default)]
pub(super) struct FailureDetector {
    /// When each pair of incarnation and counter value was first seen.
    first_seen: HashMap<(String, i64), Instant>,
    observed_at: Option<Instant>,
}

impl FailureDetector {
    /// Records the heartbeat counter of every incarnation and returns those that have failed.
    pub(super) fn observe(&mut self, counters: &[(String, i64)], now: Instant) -> Vec<String> {
        let previous = self.observed_at.replace(now);
        if previous.is_some_and(|previous| now - previous > OBSERVATION_GAP_MAX) {
            self.reset();
        }
        self.first_seen = counters
            .iter()
            .map(|counter| {
                (
                    counter.clone(),
                    *self.first_seen.get(counter).unwrap_or(&now),
                )
            })
            .collect();
        self.first_seen
            .iter()
            .filter(|&(_, &since)| now - since >= FAILURE_TIMEOUT)
            .map(|((incarnation, _), _)| incarnation.clone())
            .collect()
    }

    pub(super) fn reset(&mut self) {
        self.first_seen.clear();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Observes a live and a frozen member at the given seconds. Returns when the latter fails.
    fn detection_time(mut seconds: impl Iterator<Item = u64>) -> Option<u64> {
        let (mut detector, start) = (FailureDetector::default(), Instant::now());
        seconds.find(|&second| {
            let counters = [("live".into(), second as i64), ("frozen".into(), 0)];
            detector.observe(&counters, start + Duration::from_secs(second)) == ["frozen"]
        })
    }

    #[test]
    fn unchanged_counter_fails_after_the_timeout() {
        assert_eq!(detection_time(0..20), Some(5));
    }

    #[test]
    fn pause_restarts_the_timeout() {
        assert_eq!(detection_time((0..4).chain(60..80)), Some(65));
    }
}
