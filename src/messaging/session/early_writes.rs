//! Decides after how many calls and replies of one message a shard writes their results.
//!
//! A few calls in flight tend to circulate as one batch, on which the client and the shard take turns.
//! Writing early splits that batch, so that both work at once. With many calls, both are busy anyway,
//! and the extra writes would cost 25%.

use queen_types::MonoTime;

const EARLY_STEP_CALLS: usize = 32;
const MANY_CALLS: usize = 128;
/// The calls of a busy shard also pass through their clients, so its count dips between batches.
const MANY_CALLS_MEMORY_MS: u64 = 100;

#[derive(Debug, Default)]
pub(crate) struct EarlyWrites {
    resume_at: MonoTime,
}

impl EarlyWrites {
    /// The calls and replies that may share a write, given the calls in progress on this shard.
    #[inline]
    pub(super) fn step_calls(&mut self, now: MonoTime, calls: usize) -> usize {
        if calls >= MANY_CALLS {
            self.resume_at = now.after_ms(MANY_CALLS_MEMORY_MS);
        }
        if now < self.resume_at { usize::MAX } else { EARLY_STEP_CALLS }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn early_writes_resume_only_after_a_quiet_period() {
        let (mut writes, start) = (EarlyWrites::default(), MonoTime::ZERO);
        assert_eq!(writes.step_calls(start, MANY_CALLS - 1), EARLY_STEP_CALLS);
        assert_eq!(writes.step_calls(start, MANY_CALLS), usize::MAX);
        assert_eq!(writes.step_calls(start.after_ms(MANY_CALLS_MEMORY_MS - 1), 0), usize::MAX);
        assert_eq!(writes.step_calls(start.after_ms(MANY_CALLS_MEMORY_MS), 0), EARLY_STEP_CALLS);
    }
}
