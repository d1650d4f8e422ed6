//! The process-wide monotonic clock.

use std::sync::LazyLock;

use rustix::time::{ClockId, clock_gettime};

use queen_types::MonoTime;

/// Never later than [`MonoTime::origin`], so a timer for a deadline cannot end before [`now`] has
/// reached it.
static ORIGIN_NS: LazyLock<u64> = LazyLock::new(|| {
    let origin = MonoTime::origin();
    clock_ns().saturating_sub(origin.elapsed().as_nanos() as u64)
});

/// Reads the clock of `Instant`, without the arithmetic that costs four times as much.
#[inline]
fn clock_ns() -> u64 {
    let time = clock_gettime(ClockId::Monotonic);
    time.tv_sec as u64 * 1_000_000_000 + time.tv_nsec as u64
}

/// Returns the monotonic time, measured from [`MonoTime::origin`].
pub fn now() -> MonoTime {
    let origin_ns = *ORIGIN_NS;
    MonoTime::from_us((clock_ns() - origin_ns) / 1_000)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn never_runs_backwards() {
        let first = now();
        assert!(now() >= first);
    }
}
