//! Polling with a deadline, for conditions that cannot be awaited, such as the exit of a non-child
//! process.

use std::thread;
use std::time::{Duration, Instant};

pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(20);

pub(super) fn sleep_poll_interval() {
    #[expect(clippy::disallowed_methods, reason = "polls a process that is not our child")]
    thread::sleep(POLL_INTERVAL);
}

/// Polls `condition` at least once. Returns `false` if the deadline passes before it is met.
pub(super) fn wait_until(deadline: Instant, mut condition: impl FnMut() -> bool) -> bool {
    loop {
        if condition() {
            return true;
        }
        if Instant::now() >= deadline {
            return false;
        }
        sleep_poll_interval();
    }
}
