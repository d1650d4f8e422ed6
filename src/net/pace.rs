//! The minimum transfer rate, which limits how long a client can occupy a buffer.

use queen_types::MonoTime;

/// The deadline of a transfer. Each byte postpones it by `1 / bytes_per_s` seconds, but never
/// beyond one grace period from now, so a fast start does not allow a longer stall later.
#[derive(Clone, Copy, Debug)]
pub(super) struct Pace {
    pub(super) deadline: MonoTime,
    grace_ms: u64,
    bytes_per_s: u64,
}

impl Pace {
    pub(super) fn start(now: MonoTime, grace_ms: u64, bytes_per_s: u64) -> Pace {
        Pace { deadline: now.after_ms(grace_ms), grace_ms, bytes_per_s }
    }

    pub(super) fn record(&mut self, now: MonoTime, bytes: usize) {
        let earned_us = bytes as u64 * 1_000_000 / self.bytes_per_s;
        self.deadline =
            MonoTime::from_us(self.deadline.as_us() + earned_us).min(now.after_ms(self.grace_ms));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_slow_transfers_expire() {
        for (bytes_per_s, expiry_s) in [(0, Some(10)), (500, Some(19)), (1_000, None)] {
            let mut pace = Pace::start(MonoTime::ZERO, 10_000, 1_000);
            pace.record(MonoTime::ZERO, 1 << 30);
            let expired = (1..100).find(|second| {
                let now = MonoTime::ZERO.after_ms(second * 1_000);
                let has_expired = pace.deadline <= now;
                pace.record(now, bytes_per_s);
                has_expired
            });
            assert_eq!(expired, expiry_s);
        }
    }
}
