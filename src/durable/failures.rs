//! The recent failures of a queue's consumers, for its operator. Only the leader's memory has them.

use hashbrown::HashMap;
use schemars::JsonSchema;
use serde::Serialize;

use queen_api::timestamp::Timestamp;

/// A group is failing after this many failures in a row. One message cannot cause that many with
/// the default retry limit.
const FAILURES_MIN: u64 = 5;
/// A series ends after this long without a failure, which exceeds the default pauses between retries.
const SERIES_GAP_US: i64 = 300_000_000;
const ERROR_BYTES_MAX: usize = 256;

/// The messages that one request has completed or failed for one cursor.
#[derive(Debug, Default)]
pub(crate) struct Outcomes {
    pub(crate) completed: u64,
    pub(crate) failed: u64,
    pub(crate) error: Option<Box<str>>,
}

#[derive(Clone, Debug, Serialize, JsonSchema)]
pub(crate) struct ConsumerError {
    /// The first 256 bytes.
    message: Box<str>,
    timestamp: Timestamp,
}

/// The failures of a group since it last completed a message. A failed batch counts once.
#[derive(Debug, Default)]
struct Series {
    failures: u64,
    last_us: i64,
}

#[derive(Debug, Default)]
pub(crate) struct Failures {
    by_group: HashMap<i64, Series>,
    pub(crate) last_error: Option<ConsumerError>,
}

impl Failures {
    pub(crate) fn record(&mut self, group_id: i64, outcomes: Outcomes, now_us: i64) {
        if outcomes.completed > 0 {
            self.by_group.remove(&group_id);
        } else if outcomes.failed > 0 {
            let series = self.by_group.entry(group_id).or_default();
            *series = Series { failures: series.failures + 1, last_us: now_us };
        }
        if let Some(error) = outcomes.error {
            let message = error[..error.floor_char_boundary(ERROR_BYTES_MAX)].into();
            self.last_error = Some(ConsumerError { message, timestamp: Timestamp(now_us) });
        }
    }

    pub(crate) fn remove_ended_series(&mut self, now_us: i64) {
        self.by_group.retain(|_, series| now_us - series.last_us < SERIES_GAP_US);
    }

    pub(crate) fn is_failing(&self, group_id: i64) -> bool {
        self.by_group.get(&group_id).is_some_and(|series| series.failures >= FAILURES_MIN)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Fails five batches of group 1, and asserts that only the last makes it failing.
    fn fail(failures: &mut Failures) {
        for _ in 0..5 {
            assert!(!failures.is_failing(1));
            let error = Some("€".repeat(100).into());
            failures.record(1, Outcomes { completed: 0, failed: 200, error }, 0);
        }
        assert!(failures.is_failing(1));
    }

    #[test]
    fn series_ends_with_a_success_of_its_group_or_a_long_pause() {
        let mut failures = Failures::default();
        let success = || Outcomes { completed: 1, ..Outcomes::default() };
        fail(&mut failures);
        failures.record(2, success(), 0);
        failures.remove_ended_series(SERIES_GAP_US - 1);
        assert!(failures.is_failing(1) && !failures.is_failing(2));
        failures.remove_ended_series(SERIES_GAP_US);
        fail(&mut failures);
        failures.record(1, success(), 0);
        assert!(!failures.is_failing(1));
        assert_eq!(*failures.last_error.unwrap().message, "€".repeat(85));
    }
}
