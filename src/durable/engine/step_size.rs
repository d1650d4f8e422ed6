//! Sizes the steps of a spool replay by the measured throughput. Does no I/O and does not read the
//! clock.
//!
//! Other requests wait while the leader commits a step, so a step should be short on any link.

use std::time::Duration;

const TARGET_DURATION: Duration = Duration::from_millis(500);
const BYTES_MIN: usize = 128 << 10;
const BYTES_MAX: usize = 8 << 20;
/// Limits the growth per step, because a small step can be fast on a link that throttles only
/// sustained traffic.
const GROWTH_MAX: usize = 4;

/// The number of bytes after which a step takes no further entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct StepSize(pub(super) usize);

impl StepSize {
    /// The size while the throughput is unknown: for a new replay, and after a failure.
    pub(super) const INITIAL: StepSize = StepSize(BYTES_MIN);

    /// The size that follows a step which stored `bytes` in `elapsed`.
    pub(super) fn after(bytes: usize, elapsed: Duration) -> StepSize {
        let speedup = TARGET_DURATION.div_duration_f64(elapsed).min(GROWTH_MAX as f64);
        StepSize(((bytes as f64 * speedup) as usize).clamp(BYTES_MIN, BYTES_MAX))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The sizes in KiB of the five steps after `size`, on a link of `kib_per_s`.
    fn sizes_kib(mut size: StepSize, kib_per_s: f64) -> [usize; 5] {
        [(); 5].map(|()| {
            let elapsed = Duration::from_secs_f64(size.0 as f64 / 1024.0 / kib_per_s);
            size = StepSize::after(size.0, elapsed);
            size.0 >> 10
        })
    }

    #[test]
    fn steps_follow_the_throughput() {
        assert_eq!(sizes_kib(StepSize::INITIAL, 1e6), [512, 2_048, 8_192, 8_192, 8_192]);
        assert_eq!(sizes_kib(StepSize::INITIAL, 2_048.0), [512, 1_024, 1_024, 1_024, 1_024]);
        assert_eq!(sizes_kib(StepSize(BYTES_MAX), 2_048.0), [1_024; 5]);
        assert_eq!(sizes_kib(StepSize(BYTES_MAX), 16.0), [128; 5]);
    }
}
