//! Async sleeps of any length.

use std::time::Duration;

use queen_types::MonoTime;

use super::{clock, driver};

/// Longer sleeps are split, because the timer wheel has a limited range and a deadline may be
/// `NEVER`.
const SLEEP_MAX: Duration = Duration::from_secs(24 * 60 * 60);

/// Waits for `duration`, rounded up to a millisecond.
pub async fn sleep(duration: Duration) {
    let end = clock::now().as_us().saturating_add(micros(duration));
    sleep_until(MonoTime::from_us(end)).await;
}

/// Waits until `deadline`, returning immediately if it has passed.
pub async fn sleep_until(deadline: MonoTime) {
    loop {
        let remaining = deadline.since(clock::now());
        if remaining.is_zero() {
            return;
        }
        driver::sleep(remaining.min(SLEEP_MAX)).await;
    }
}

fn micros(duration: Duration) -> u64 {
    u64::try_from(duration.as_micros()).unwrap_or(u64::MAX)
}
