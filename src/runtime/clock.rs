//! The process-wide monotonic clock.

use queen_types::MonoTime;

/// Returns the monotonic time, measured from [`MonoTime::origin`].
pub fn now() -> MonoTime {
    let start = MonoTime::origin();
    MonoTime::from_us(u64::try_from(start.elapsed().as_micros()).unwrap_or(u64::MAX))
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
