//! Polling with a deadline. All sleeps in the integration tests go through this module.

#![expect(clippy::disallowed_methods, reason = "tests wait through this module")]

use std::thread;
use std::time::{Duration, Instant};

const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Polls until `condition` is true; panics after 30 s.
#[track_caller]
pub fn eventually(description: &str, condition: impl FnMut() -> bool) {
    eventually_within(Duration::from_secs(30), description, condition);
}

#[track_caller]
pub fn eventually_within(
    timeout: Duration,
    description: &str,
    mut condition: impl FnMut() -> bool,
) {
    let deadline = Instant::now() + timeout;
    while !condition() {
        assert!(
            Instant::now() < deadline,
            "timed out after {timeout:?} waiting until {description}"
        );
        thread::sleep(POLL_INTERVAL);
    }
}

/// Only for tests of time-dependent behaviour. Prefer [`eventually`].
pub fn sleep(duration: Duration) {
    thread::sleep(duration);
}

/// Sleeps for one poll interval, for loops that manage their own deadline.
pub fn step() {
    thread::sleep(POLL_INTERVAL);
}
