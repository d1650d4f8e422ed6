//! Keeps calls away from a worker that fails them.
//!
//! A worker that fails at once is always the least busy, so it would get most calls. Two rules
//! prevent that:
//!
//! - Its recent failures rank as running calls (Beyer et al., "Site Reliability Engineering",
//!   chapter 20). This only changes the order of the workers, so it costs no capacity.
//! - If it fails far more often than the best worker, calls wait for the others instead. It gets one
//!   *trial* call after each pause, until one succeeds. Bad input and the outage of a dependency
//!   affect all workers alike, so they pause none.
//!
//! An application error is usually a correct answer. But a worker with a wrong model or path rejects
//! every call, so a series of them counts as failures too.

use std::sync::Arc;

use queen_types::MonoTime;

/// The [`FailureRate`] is a moving average over about this many calls.
const CALLS: u32 = 8;

/// The weight of the latest call in a [`FailureRate`].
const ONE_CALL: u32 = 32;

/// The excess over the best worker from which a worker is paused: two thirds of all calls.
const OUTLIER_EXCESS: u32 = CALLS * ONE_CALL * 2 / 3;

/// The application errors in a row that still count as replies.
const TOLERATED_REJECTIONS: u8 = 3;

/// How long a failure affects the rank, and the longest pause.
pub(super) const PENALTY_MS: u64 = 10_000;

/// The longest pause while the other workers leave calls waiting for long.
const SHORT_PAUSE_MS: u64 = 1_000;

/// A pause is this many times as long as the worker has been an outlier. A series of failures that is
/// due to chance thus costs little, however short the handlers are.
pub(super) const PAUSE_FACTOR: u64 = 4;

/// From 0 to `CALLS * ONE_CALL`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct FailureRate(u32);

impl FailureRate {
    const MAX: FailureRate = FailureRate(CALLS * ONE_CALL);

    fn raise(&mut self) {
        self.0 = self.0 - self.0 / CALLS + ONE_CALL;
    }

    fn lower(&mut self) {
        self.0 -= self.0.div_ceil(CALLS);
    }
}

/// The state of all workers, with which each one is compared.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Comparison {
    best: FailureRate,
    best_rejection_rate: FailureRate,
    has_long_wait: bool,
}

impl Comparison {
    /// `long_wait_since` is the arrival of a call that has waited for long. A worker that has been
    /// occupied since then is no alternative, and may not have met the bad input yet.
    pub(super) fn new<'a>(
        workers: impl Iterator<Item = &'a ErrorHistory> + Clone,
        long_wait_since: Option<MonoTime>,
    ) -> Comparison {
        let active = workers.filter(|it| long_wait_since.is_none_or(|at| at <= it.last_reply_at));
        Comparison {
            best: active.clone().map(|it| it.rate).min().unwrap_or(FailureRate::MAX),
            best_rejection_rate: active
                .map(|it| it.rejection_rate)
                .min()
                .unwrap_or(FailureRate::MAX),
            has_long_wait: long_wait_since.is_some(),
        }
    }
}

#[derive(Debug, Default)]
pub(super) struct ErrorHistory {
    pub(super) rate: FailureRate,
    pub(super) last_reply_at: MonoTime,
    last_failure_at: MonoTime,
    /// The last end user whose call has failed or was slow, and when.
    failed_user: Option<(Arc<str>, MonoTime)>,
    /// Set if the last call has failed. It is the first failure as an outlier, or else the latest.
    failing_since: Option<MonoTime>,
    /// The application errors since the last success.
    rejections: u8,
    /// Unlike `rate`, this includes every application error.
    rejection_rate: FailureRate,
    /// Counts as running calls in the worker's rank.
    pub(super) penalty: u32,
    /// 0 during a pause, and 1 for a trial.
    pub(super) slots_max: Option<u32>,
}

impl ErrorHistory {
    /// A new worker is taken to be as good as the best, so that it makes no other an outlier.
    pub(super) fn new(all: Comparison) -> ErrorHistory {
        ErrorHistory {
            rate: all.best,
            rejection_rate: all.best_rejection_rate,
            ..ErrorHistory::default()
        }
    }

    #[inline]
    pub(super) fn on_success(&mut self) {
        self.rejections = 0;
        self.rejection_rate.lower();
    }

    pub(super) fn on_rejection(&mut self) {
        self.rejections = self.rejections.saturating_add(1);
        self.rejection_rate.raise();
    }

    /// Whether its application errors count as failures.
    pub(super) fn rejects_everything(&self) -> bool {
        self.rejections > TOLERATED_REJECTIONS
    }

    /// Counts a success, or an application error that is no failure.
    #[inline]
    pub(super) fn on_reply(&mut self, now: MonoTime) {
        self.last_reply_at = now;
        if self.rate.0 > 0 {
            self.rate.lower();
            self.penalty = self.penalty.min(self.failures());
            self.failing_since = None;
            self.slots_max = None;
        }
    }

    /// Records whose call has failed or was slow, and returns whether that counts. An end user can
    /// cause both, so it counts only if the same has happened to another since the last reply.
    pub(super) fn record_caller(&mut self, now: MonoTime, end_user: Option<&Arc<str>>) -> bool {
        let Some(user) = end_user else {
            return true;
        };
        let previous = self.failed_user.replace((Arc::clone(user), now));
        previous.is_some_and(|(other, at)| other != *user && self.last_reply_at <= at)
    }

    /// Must be followed by [`Self::review`].
    pub(super) fn on_failure(&mut self, now: MonoTime) {
        self.rate.raise();
        self.last_failure_at = now;
        self.failing_since.get_or_insert(now);
    }

    /// The rate to compare with. If all workers reject often, a series of rejections is due to chance.
    fn baseline(&self, all: Comparison) -> FailureRate {
        if self.rejects_everything() { all.best.max(all.best_rejection_rate) } else { all.best }
    }

    /// Whether some worker rarely fails as this one does. Otherwise a series is likely due to chance.
    pub(super) fn has_healthy_peer(&self, all: Comparison) -> bool {
        self.baseline(all).0 < ONE_CALL
    }

    fn failures(&self) -> u32 {
        (self.rate.0 + ONE_CALL / 2) / ONE_CALL
    }

    /// Whether the worker's last call has failed, and it gets fewer calls than others.
    pub(super) fn is_avoided(&self, all: Comparison) -> bool {
        let is_worse = self.penalty > 0 && self.rate.0 >= self.baseline(all).0 + ONE_CALL;
        self.slots_max.is_some() || (is_worse && self.failing_since.is_some())
    }

    /// Updates the penalty and the slots. Returns when time alone will next change them.
    pub(super) fn review(&mut self, now: MonoTime, all: Comparison, is_busy: bool) -> MonoTime {
        let after_failure = |ms| self.last_failure_at.after_ms(ms);
        let penalty_end = after_failure(PENALTY_MS);
        self.penalty = if now < penalty_end { self.failures() } else { 0 };
        self.slots_max = None;
        if self.rate.0 <= self.baseline(all).0 + OUTLIER_EXCESS {
            // An outage of all workers does not prolong the pauses of those that recover last.
            self.failing_since = self.failing_since.and(Some(self.last_failure_at));
        } else if let Some(since) = self.failing_since {
            let pause_ms =
                PAUSE_FACTOR * (self.last_failure_at.since(since).as_millis() as u64 + 1);
            let pause_end = after_failure(pause_ms).min(if all.has_long_wait {
                after_failure(SHORT_PAUSE_MS)
            } else {
                penalty_end
            });
            if now < pause_end {
                self.slots_max = Some(0);
                return pause_end;
            }
            // The end of a long trial, such as a stream, is not awaited.
            self.slots_max = (!is_busy || now < after_failure(2 * PENALTY_MS)).then_some(1);
        }
        if self.penalty > 0 { penalty_end } else { MonoTime::NEVER }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(ms: u64) -> MonoTime {
        MonoTime::ZERO.after_ms(ms)
    }

    /// Fails a call each second, up to 20 s.
    fn broken() -> ErrorHistory {
        let mut history = ErrorHistory::default();
        (1..=20).for_each(|s| history.on_failure(at(s * 1_000)));
        history
    }

    #[test]
    fn one_failure_only_lowers_the_rank_for_a_while() {
        let mut history = ErrorHistory::default();
        history.on_failure(at(0));
        assert_eq!(history.review(at(0), Comparison::default(), false), at(PENALTY_MS));
        assert_eq!((history.penalty, history.slots_max), (1, None));
        assert_eq!(history.review(at(PENALTY_MS), Comparison::default(), false), MonoTime::NEVER);
        assert_eq!(history.penalty, 0);
    }

    #[test]
    fn penalty_of_one_failure_lasts_for_a_few_replies() {
        let mut history = ErrorHistory::default();
        history.on_failure(at(0));
        history.review(at(0), Comparison::default(), false);
        let penalties = [(); 6].map(|()| {
            history.on_reply(at(1));
            history.penalty
        });
        assert_eq!(penalties, [1, 1, 1, 1, 0, 0]);
    }

    #[test]
    fn worker_is_avoided_if_it_has_failed_clearly_more_than_the_best() {
        let failed = |count| {
            let mut history = ErrorHistory::default();
            (0..count).for_each(|_| history.on_failure(at(0)));
            history
        };
        let all = Comparison::new([&failed(1)].into_iter(), None);
        let are_avoided = [1, 3].map(failed).map(|mut history| {
            history.review(at(0), all, false);
            history.is_avoided(all)
        });
        assert_eq!(are_avoided, [false, true]);
    }

    #[test]
    fn outlier_is_paused_and_then_tried_until_a_call_succeeds() {
        let (mut history, all) = (broken(), Comparison::default());
        let mut slots_at = |ms, all, is_busy| {
            history.review(at(ms), all, is_busy);
            history.slots_max
        };
        assert_eq!(slots_at(29_999, all, false), Some(0));
        assert_eq!(slots_at(21_000, Comparison { has_long_wait: true, ..all }, false), Some(1));
        assert_eq!(slots_at(30_000, all, true), Some(1));
        assert_eq!(slots_at(40_000, all, true), None);
        assert_eq!(slots_at(40_000, all, false), Some(1));
        history.on_reply(at(40_000));
        assert!(!history.is_avoided(all));
    }

    #[test]
    fn worker_is_not_avoided_if_the_others_fail_too_or_are_occupied() {
        let mut history = broken();
        let failing = Comparison::new([&broken()].into_iter(), None);
        let occupied = Comparison::new([&ErrorHistory::default()].into_iter(), Some(at(19_000)));
        for all in [failing, occupied] {
            history.review(at(20_000), all, false);
            assert!(!history.is_avoided(all));
        }
    }
}
