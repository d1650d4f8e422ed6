//! Throttles the *expiry scan*, the background job that expires messages past their TTL, so that it
//! takes a limited share of the engine's time while clients are active.

use std::ops::Range;

/// The expiry scan pauses for this many times as long as expiry prolonged a batch.
const PAUSE_FACTOR: i64 = 4;
/// Keeps a stalled commit from stopping the expiry scan for long.
const PAUSE_MAX_US: i64 = 1_000_000;
/// A pause ends early once no client has been served for this long.
const IDLE_US: i64 = 5_000;

#[derive(Debug, Default)]
pub(super) struct ExpiryPacer {
    paused_until_us: i64,
    /// When the engine counts as idle, unless it serves another client first.
    idle_at_us: i64,
    /// Duration of the last batch that served clients and expired nothing.
    client_batch_us: i64,
}

impl ExpiryPacer {
    /// The expiry scan must not run before this time.
    pub(super) fn resume_us(&self) -> i64 {
        self.paused_until_us.min(self.idle_at_us)
    }

    /// Records a batch, from the start of its planning to the end of its commit.
    pub(super) fn record(&mut self, time_us: Range<i64>, has_clients: bool, has_expiry: bool) {
        let duration_us = time_us.end - time_us.start;
        // Pops expire messages during a pause too, and must not prolong it forever.
        if has_expiry && time_us.start >= self.resume_us() {
            let pause_us = PAUSE_FACTOR * (duration_us - self.client_batch_us);
            self.paused_until_us = time_us.end + pause_us.min(PAUSE_MAX_US);
        } else if has_clients && !has_expiry {
            self.client_batch_us = duration_us;
        }
        if has_clients {
            self.idle_at_us = time_us.end + IDLE_US;
        }
    }
}
