//! A lock-free token bucket for the rate limits of tenants and end users.

use std::sync::atomic::{AtomicU64, Ordering};

use super::MonoTime;

/// The longest time for which [`Bucket::overdraw`] leaves a bucket empty.
const DEBT_US_MAX: u64 = 60_000_000;

/// Rate and burst of a token bucket, in messages.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RateLimit {
    /// Messages per second, at least 1.
    pub per_second: u64,
    /// Bucket capacity, at least 1.
    pub burst: u64,
}

impl RateLimit {
    /// The limit for end users that share a bucket with trusted programs. It reserves for those a
    /// quarter of the burst or one second of the rate, whichever is less, because users get nothing
    /// until the reserve has refilled. A burst of one message has no reserve.
    pub fn for_end_users(self) -> RateLimit {
        let reserve = self.burst.div_ceil(4).min(self.per_second);
        RateLimit { burst: (self.burst - reserve).max(1), ..self }
    }

    fn burst_us(self) -> u64 {
        self.burst * 1_000_000 / self.per_second
    }
}

/// A token bucket stored as the time at which it will be full (generic cell rate algorithm).
#[derive(Debug, Default)]
pub struct Bucket {
    full_at_us: AtomicU64,
}

impl Bucket {
    /// Refills the bucket. Needed when the limit changes, because the stored time depends on the
    /// rate.
    pub fn fill(&self) {
        self.full_at_us.store(0, Ordering::Relaxed);
    }

    pub fn is_full(&self, now: MonoTime) -> bool {
        self.full_at_us.load(Ordering::Relaxed) <= now.as_us()
    }

    /// Takes tokens that have already been used, even if that leaves a debt.
    pub fn overdraw(&self, limit: RateLimit, messages: u64, now: MonoTime) {
        let cost_us = messages * 1_000_000 / limit.per_second;
        let latest_us = now.as_us() + limit.burst_us() + DEBT_US_MAX;
        let charged = |at_us: u64| Some(latest_us.min(at_us.max(now.as_us()) + cost_us));
        _ = self.full_at_us.try_update(Ordering::Relaxed, Ordering::Relaxed, charged);
    }

    pub fn has_debt(&self, limit: RateLimit, now: MonoTime) -> bool {
        self.full_at_us.load(Ordering::Relaxed) > now.as_us() + limit.burst_us()
    }

    /// Takes `messages` tokens, capped at the burst size. On failure, returns the seconds to wait.
    pub fn charge(&self, limit: RateLimit, messages: u64, now: MonoTime) -> Result<(), u64> {
        let refill_us = |tokens: u64| tokens.saturating_mul(1_000_000).div_ceil(limit.per_second);
        let cost_us = refill_us(messages.min(limit.burst));
        let burst_us = refill_us(limit.burst);
        let charged = |full_at_us: u64| {
            let next = full_at_us.max(now.as_us()).saturating_add(cost_us);
            (next - now.as_us() <= burst_us).then_some(next)
        };
        match self.full_at_us.try_update(Ordering::Relaxed, Ordering::Relaxed, charged) {
            Ok(_) => Ok(()),
            Err(full_at_us) => {
                let deficit_us = full_at_us.saturating_add(cost_us) - now.as_us() - burst_us;
                Err(deficit_us.div_ceil(1_000_000).max(1))
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn burst_then_rate() {
        let limit = RateLimit { per_second: 10, burst: 20 };
        let bucket = Bucket::default();
        let start = MonoTime::from_us(5_000_000);
        assert_eq!(bucket.charge(limit, 20, start), Ok(()));
        assert_eq!(bucket.charge(limit, 1, start), Err(1));
        assert_eq!(bucket.charge(limit, 15, start), Err(2));
        assert_eq!(bucket.charge(limit, 1, start.after_ms(100)), Ok(()));
        assert_eq!(bucket.charge(limit, 1, start.after_ms(100)), Err(1));
    }

    #[test]
    fn end_users_leave_a_quarter_of_the_burst() {
        for (burst, expected) in [(1, [1, 0]), (2, [1, 1]), (10, [7, 3]), (100, [75, 25])] {
            let limit = RateLimit { per_second: burst, burst };
            let bucket = Bucket::default();
            let drain = |limit| {
                (0..).take_while(|_| bucket.charge(limit, 1, MonoTime::ZERO).is_ok()).count()
            };
            assert_eq!([limit.for_end_users(), limit].map(drain), expected);
        }
    }

    #[test]
    fn large_push_delays_end_users_by_about_a_second() {
        let limit = RateLimit { per_second: 100, burst: 10_000 };
        let bucket = Bucket::default();
        assert_eq!(bucket.charge(limit, 10_000, MonoTime::ZERO), Ok(()));
        let later = MonoTime::ZERO.after_ms(1_010);
        assert_eq!(bucket.charge(limit.for_end_users(), 1, later), Ok(()));
        assert_eq!(bucket.charge(limit.for_end_users(), 1, later), Err(1));
        assert_eq!(bucket.charge(limit, 100, later), Ok(()));
    }

    #[test]
    fn oversized_batch_costs_one_burst() {
        let limit = RateLimit { per_second: 10, burst: 20 };
        let bucket = Bucket::default();
        assert_eq!(bucket.charge(limit, 1_000, MonoTime::ZERO), Ok(()));
        assert_eq!(bucket.charge(limit, 1_000, MonoTime::ZERO), Err(2));
    }
}
