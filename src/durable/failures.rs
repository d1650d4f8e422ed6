//! The recent failures of a queue's consumers, for its operator. Only the leader's memory has them.
//!
//! Each group has a score, which failed messages raise and completed ones lower. A group starts
//! failing at a high score or, since it may have few messages, after a streak of failures. It stops
//! only at a score of zero, so that an occasional success does not change its state.

use hashbrown::HashMap;

/// A completed message offsets this many failed ones, so the score grows if over 80% fail.
const SUCCESS_WEIGHT: u64 = 4;
const FAILING_SCORE: u64 = 20;
/// Limits the recovery from a long outage to ten completed messages.
const SCORE_MAX: u64 = 10 * SUCCESS_WEIGHT;
const FAILING_STREAK: u64 = 5;
/// A streak is ignored for this long after a success, because the first retries of a single bad
/// message follow each other within seconds.
const RECENT_SUCCESS_US: i64 = 20_000_000;
/// A series ends after this long without a failure, which exceeds the default pauses between retries.
const SERIES_GAP_US: i64 = 300_000_000;
const ERROR_BYTES_MAX: usize = 256;

/// The messages that one request has completed or failed for one cursor.
#[derive(Debug, Default)]
pub(crate) struct Outcomes {
    pub(crate) completed: u64,
    pub(crate) failed: u64,
    /// Whether the messages had been delivered before. Their failure then adds nothing to the score.
    pub(crate) is_retry: bool,
    pub(crate) error: Option<Box<str>>,
}

#[derive(Clone, Debug)]
pub(crate) struct ConsumerError {
    pub(crate) message: Box<str>,
    pub(crate) time_us: i64,
}

/// The recent outcomes of a group. A failed batch counts once, since one message can cause it.
#[derive(Debug, Default)]
struct Series {
    score: u64,
    /// Failures since the last success, including those of retries.
    streak: u64,
    failed_us: i64,
    completed_us: Option<i64>,
    is_failing: bool,
}

impl Series {
    fn record(&mut self, outcomes: &Outcomes, now_us: i64) {
        if outcomes.completed > 0 {
            self.score = self.score.saturating_sub(outcomes.completed * SUCCESS_WEIGHT);
            self.streak = 0;
            self.completed_us = Some(now_us);
            self.is_failing &= self.score > 0;
        }
        if outcomes.failed > 0 {
            self.score = SCORE_MAX.min(self.score + u64::from(!outcomes.is_retry));
            self.streak += 1;
            self.failed_us = now_us;
            let only_fails = self.streak >= FAILING_STREAK && !self.has_recent_success(now_us);
            self.is_failing |= only_fails || self.score >= FAILING_SCORE;
        }
    }

    fn has_recent_success(&self, now_us: i64) -> bool {
        self.completed_us.is_some_and(|time_us| now_us - time_us < RECENT_SUCCESS_US)
    }
}

#[derive(Debug, Default)]
pub(crate) struct Failures {
    by_group: HashMap<i64, Series>,
    pub(crate) last_error: Option<ConsumerError>,
}

impl Failures {
    pub(crate) fn record(&mut self, group_id: i64, outcomes: Outcomes, now_us: i64) {
        self.by_group.entry(group_id).or_default().record(&outcomes, now_us);
        if let Some(error) = outcomes.error {
            let message = error[..error.floor_char_boundary(ERROR_BYTES_MAX)].into();
            self.last_error = Some(ConsumerError { message, time_us: now_us });
        }
    }

    pub(crate) fn remove_ended_series(&mut self, now_us: i64) {
        self.by_group.retain(|_, series| {
            now_us - series.failed_us < SERIES_GAP_US || series.has_recent_success(now_us)
        });
    }

    /// Whether a group has failures that its successes have not offset.
    pub(crate) fn is_recent(&self) -> bool {
        self.by_group.values().any(|series| series.score + series.streak > 0)
    }

    pub(crate) fn is_failing(&self, group_id: i64) -> bool {
        self.by_group.get(&group_id).is_some_and(|series| series.is_failing)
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
            failures.record(1, Outcomes { failed: 200, error, ..Outcomes::default() }, 0);
        }
        assert!(failures.is_failing(1));
    }

    fn completed(completed: u64) -> Outcomes {
        Outcomes { completed, ..Outcomes::default() }
    }

    fn failed(is_retry: bool) -> Outcomes {
        Outcomes { failed: 1, is_retry, ..Outcomes::default() }
    }

    #[test]
    fn retries_of_one_message_count_only_while_nothing_succeeds() {
        let mut failures = Failures::default();
        let start_us = 2 * SERIES_GAP_US;
        failures.record(1, completed(1), start_us);
        failures.remove_ended_series(start_us);
        for attempt in 0..100 {
            failures.record(1, failed(attempt > 0), start_us);
        }
        assert!(!failures.is_failing(1));
        let minute_us = |minute: i64| start_us + minute * 60_000_000;
        for minute in 1..10 {
            failures.record(1, failed(true), minute_us(minute));
            failures.remove_ended_series(minute_us(minute + 1));
            assert!(failures.is_failing(1));
        }
        failures.record(1, completed(1), minute_us(10));
        assert!(!failures.is_failing(1));
    }

    #[test]
    fn state_follows_the_share_of_failures_without_flapping() {
        for (successes, is_failing) in [(1, true), (9, false)] {
            let mut series = Series::default();
            for round in 0..100 {
                series.record(&completed(successes), 0);
                assert!(round < 5 || series.is_failing == is_failing);
                for _ in 0..9 {
                    series.record(&failed(false), 0);
                }
                assert!(round < 5 || series.is_failing == is_failing);
            }
            series.record(&completed(10), 0);
            assert!(!series.is_failing);
        }
    }

    #[test]
    fn series_ends_with_successes_of_its_group_or_a_long_pause() {
        let mut failures = Failures::default();
        fail(&mut failures);
        failures.record(2, completed(2), 0);
        failures.remove_ended_series(SERIES_GAP_US - 1);
        assert!(failures.is_failing(1) && !failures.is_failing(2));
        failures.remove_ended_series(SERIES_GAP_US);
        fail(&mut failures);
        failures.record(1, completed(2), 0);
        assert!(!failures.is_failing(1));
        assert_eq!(*failures.last_error.unwrap().message, "€".repeat(85));
    }
}
