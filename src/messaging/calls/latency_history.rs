//! Keeps calls away from a worker that succeeds, but is much slower than the others.
//!
//! Such a worker ranks behind all others, so it gets calls only when they have no free slot, and an
//! occasional *trial* call. That costs no capacity.
//!
//! It is compared with the median worker, so one that answers at once cannot make the rest look slow.
//! Both its average and several recent calls must be slow: uneven handlers often cause one of the two.

/// The average is a moving one over about this many calls.
const CALLS: u32 = 8;

/// A slow call takes this many times as long as usual.
const SLOW_FACTOR: u32 = 3;

/// Allows for the jitter of the network and of the scheduler.
pub(super) const JITTER_US: u32 = 25_000;

/// The score from which a worker can be slow, and its maximum.
const SLOW_SCORE: u8 = 3;
const SCORE_MAX: u8 = 6;

/// The calls of a service before a slow worker's first trial. Each further point doubles them, so a
/// mistake is corrected soon, and a worker that stays slow gets few calls.
const TRIAL_INTERVAL_CALLS: u64 = 64;

/// The handler time beyond which a call is slow.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct SlowLimit {
    /// `None` before the first success.
    us: Option<u32>,
}

impl SlowLimit {
    /// Of two middle workers, the slower one counts.
    pub(super) fn new<'a>(workers: impl Iterator<Item = &'a LatencyHistory>) -> SlowLimit {
        let mut averages_us = Vec::from_iter(workers.filter_map(|worker| worker.average_us));
        averages_us.sort_unstable();
        let median_us = averages_us.get(averages_us.len() / 2);
        SlowLimit { us: median_us.map(|us| us.saturating_mul(SLOW_FACTOR).max(JITTER_US)) }
    }

    #[inline]
    pub(super) fn is_exceeded_by(self, handler_us: u32) -> bool {
        self.us.is_some_and(|us| handler_us > us)
    }
}

#[derive(Debug, Default)]
pub(super) struct LatencyHistory {
    average_us: Option<u32>,
    /// A slow call adds a point, and any other takes two away.
    score: u8,
}

impl LatencyHistory {
    #[inline]
    pub(super) fn on_success(&mut self, handler_us: u32, is_slow: bool) {
        let average_us = self.average_us.unwrap_or(handler_us);
        self.average_us = Some(average_us - average_us / CALLS + handler_us / CALLS);
        if is_slow {
            self.score = SCORE_MAX.min(self.score + 1);
        } else {
            self.on_fast_call();
        }
    }

    /// Counts a call that was not slow, without changing the average.
    #[inline]
    pub(super) fn on_fast_call(&mut self) {
        self.score = self.score.saturating_sub(2);
    }

    /// If the worker is slow, returns the calls that others get between two of its trials.
    pub(super) fn trial_interval_calls(&self, limit: SlowLimit) -> Option<u64> {
        let doublings = self.score.checked_sub(SLOW_SCORE)?;
        limit.is_exceeded_by(self.average_us?).then_some(TRIAL_INTERVAL_CALLS << doublings)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn steady(handler_us: u32) -> LatencyHistory {
        LatencyHistory { average_us: Some(handler_us), score: SCORE_MAX }
    }

    fn slow_ones(workers_us: &[u32]) -> usize {
        let workers = Vec::from_iter(workers_us.iter().copied().map(steady));
        let limit = SlowLimit::new(workers.iter());
        workers.iter().filter_map(|worker| worker.trial_interval_calls(limit)).count()
    }

    #[test]
    fn only_a_minority_can_be_slow() {
        assert_eq!(slow_ones(&[200_000, 200_000, 2_000_000]), 1);
        assert_eq!(slow_ones(&[1, 200_000, 200_000]), 0);
        assert_eq!(slow_ones(&[1, u32::MAX]), 0);
        assert_eq!(slow_ones(&[20, 20, 2_000]), 0, "this is within the jitter");
    }

    #[test]
    fn two_fast_trials_end_the_slowness() {
        let limit = SlowLimit::new([&steady(1_000)].into_iter());
        let mut worker = steady(u32::MAX);
        let intervals = [u32::MAX, 1_000, 1_000].map(|us| {
            worker.on_success(us, limit.is_exceeded_by(us));
            worker.trial_interval_calls(limit)
        });
        assert_eq!(intervals, [Some(512), Some(128), None]);
    }
}
