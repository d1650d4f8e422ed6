//! Polling with a deadline, for conditions that cannot be awaited, such as the exit of a non-child
//! process.

use std::thread;
use std::time::{Duration, Instant};

pub(super) const POLL_INTERVAL_MS: u64 = 20;

#[derive(Clone, Copy, Debug)]
pub(super) struct Deadline {
    at: Instant,
}

impl Deadline {
    pub(super) fn after(limit: Duration) -> Deadline {
        Deadline {
            at: Instant::now() + limit,
        }
    }

    pub(super) fn has_passed(self) -> bool {
        Instant::now() >= self.at
    }
}

pub(super) fn sleep_poll_interval() {
    thread::sleep(Duration::from_millis(POLL_INTERVAL_MS));
}

/// Polls `condition` at least once. Returns `false` if the deadline passes before it is met.
pub(super) fn wait_until(deadline: Deadline, mut condition: impl FnMut() -> bool) -> bool {
    loop {
        if condition() {
            return true;
        }
        if deadline.has_passed() {
            return false;
        }
        sleep_poll_interval();
    }
}
