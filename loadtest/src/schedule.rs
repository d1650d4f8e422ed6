//! Decides when each operation starts.
//!
//! In an open loop, operation n is due at n / rate regardless of the server's progress, so a stall
//! counts against every operation it delays (no coordinated omission). In a closed loop, the next
//! operation is always due immediately.

use std::time::Duration;

use crate::LoadError;

/// The length of a run, excluding warm-up.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum RunLength {
    Time(Duration),
    Operations(u64),
}

/// All times are in nanoseconds since the start of the run.
#[derive(Clone, Debug)]
pub struct Schedule {
    rate_per_s: f64,
    warmup_ns: u64,
    end_ns: u64,
    measured_max: u64,
    started: u64,
    measured: u64,
}

/// An operation that is ready to start.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Due {
    /// The scheduled start, from which latency is measured.
    pub at_ns: u64,
    /// False during warm-up.
    pub measured: bool,
}

impl Schedule {
    /// A `rate_per_s` of 0 selects a closed loop.
    pub fn new(rate_per_s: f64, warmup: Duration, run_length: RunLength) -> Schedule {
        assert!(
            rate_per_s.is_finite() && rate_per_s >= 0.0,
            "rate must be finite and non-negative"
        );
        let warmup_ns = nanoseconds(warmup);
        let (end_ns, measured_max) = match run_length {
            RunLength::Time(duration) => (warmup_ns + nanoseconds(duration), u64::MAX),
            RunLength::Operations(operations) => (u64::MAX, operations),
        };
        Schedule { rate_per_s, warmup_ns, end_ns, measured_max, started: 0, measured: 0 }
    }

    pub fn warmup_ns(&self) -> u64 {
        self.warmup_ns
    }

    /// Returns the end of the schedule, or `None` if it depends on the server's speed.
    pub fn end_ns(&self) -> Option<u64> {
        if self.end_ns < u64::MAX {
            return Some(self.end_ns);
        }
        let span_ns = self.measured_max as f64 * 1e9 / self.rate_per_s;
        (self.rate_per_s > 0.0).then(|| self.warmup_ns.saturating_add(span_ns as u64))
    }

    pub fn is_open_loop(&self) -> bool {
        self.rate_per_s > 0.0
    }

    /// Returns when the next operation is due, or `None` if all have started.
    pub fn next_ns(&self, now_ns: u64) -> Option<u64> {
        let at_ns = if self.rate_per_s > 0.0 {
            (self.started as f64 * 1e9 / self.rate_per_s) as u64
        } else {
            now_ns
        };
        // A stall can span a whole short run, which would leave nothing to report.
        let has_time = at_ns < self.end_ns || (self.measured == 0 && !self.is_open_loop());
        (has_time && self.measured < self.measured_max).then_some(at_ns)
    }

    /// Advances the schedule if an operation is due.
    pub fn take(&mut self, now_ns: u64) -> Option<Due> {
        let at_ns = self.next_ns(now_ns).filter(|&at_ns| at_ns <= now_ns)?;
        let measured = at_ns >= self.warmup_ns;
        self.started += 1;
        self.measured += u64::from(measured);
        Some(Due { at_ns, measured })
    }
}

pub fn nanoseconds(duration: Duration) -> u64 {
    u64::try_from(duration.as_nanos()).expect("duration fits in u64 nanoseconds")
}

/// Converts a command-line value, rejecting negative and non-finite numbers.
pub fn seconds(value: f64) -> Result<Duration, LoadError> {
    Duration::try_from_secs_f64(value)
        .map_err(|error| LoadError::other(format!("{value} s: {error}")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn open_loop_catches_up_after_stall() {
        let run_length = RunLength::Time(Duration::from_millis(10));
        let mut schedule = Schedule::new(1_000.0, Duration::from_millis(5), run_length);
        assert_eq!(schedule.take(0), Some(Due { at_ns: 0, measured: false }));
        assert_eq!(schedule.take(999_999), None);
        let late: Vec<Due> = std::iter::from_fn(|| schedule.take(1_000_000_000)).collect();
        let at_ms: Vec<u64> = late.iter().map(|due| due.at_ns / 1_000_000).collect();
        assert_eq!(at_ms, (1..15).collect::<Vec<u64>>());
        assert_eq!(late.iter().filter(|due| due.measured).count(), 10);
        assert_eq!(schedule.next_ns(2_000_000_000), None);
    }

    #[test]
    fn stalled_closed_loop_measures_one_operation() {
        let period = Duration::from_nanos(10);
        let mut schedule = Schedule::new(0.0, period, RunLength::Time(period));
        let measured = [0, 50, 51].map(|now_ns| schedule.take(now_ns).map(|due| due.measured));
        assert_eq!(measured, [Some(false), Some(true), None]);
    }

    #[test]
    fn closed_loop_stops_at_operation_count() {
        let mut schedule = Schedule::new(0.0, Duration::from_nanos(10), RunLength::Operations(2));
        assert_eq!(schedule.take(9), Some(Due { at_ns: 9, measured: false }));
        assert_eq!(schedule.take(10), Some(Due { at_ns: 10, measured: true }));
        assert_eq!(schedule.take(11), Some(Due { at_ns: 11, measured: true }));
        assert_eq!(schedule.take(12), None);
    }
}
