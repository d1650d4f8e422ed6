//! Lets other threads see that a background thread has stopped running.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use super::MonoTime;

/// The time at which a thread last passed through its loop, or polled an operation that it waits for.
#[derive(Debug, Default)]
pub struct Pulse {
    /// 0 until the thread has started.
    recorded_us: AtomicU64,
}

fn now_us() -> u64 {
    MonoTime::origin().elapsed().as_micros() as u64
}

impl Pulse {
    pub fn record(&self) {
        self.recorded_us.store(now_us().max(1), Ordering::Relaxed);
    }

    /// The time since the last record, or zero if there has been none.
    pub fn silence(&self) -> Duration {
        match self.recorded_us.load(Ordering::Relaxed) {
            0 => Duration::ZERO,
            recorded_us => Duration::from_micros(now_us().saturating_sub(recorded_us)),
        }
    }
}
