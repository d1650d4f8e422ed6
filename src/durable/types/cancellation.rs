//! Tells a worker that the client of its request has left.

use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use queen_types::limits::HALF_CLOSE_GRACE_MS;

const HALF_CLOSE_GRACE: Duration = Duration::from_millis(HALF_CLOSE_GRACE_MS);

/// Shared by the shard core of a request's connection and its workers.
#[derive(Debug, Default)]
pub struct Cancellation {
    is_disconnected: AtomicBool,
    half_closed_at: OnceLock<Instant>,
}

impl Cancellation {
    pub fn on_disconnect(&self) {
        self.is_disconnected.store(true, Ordering::Relaxed);
    }

    pub fn on_half_close(&self) {
        self.half_closed_at.get_or_init(Instant::now);
    }

    /// Whether a long poll may go on waiting for data.
    pub(crate) fn may_wait(&self) -> bool {
        self.half_closed_at.get().is_none() && !self.is_cancelled()
    }

    pub(crate) fn is_cancelled(&self) -> bool {
        self.is_disconnected.load(Ordering::Relaxed)
            || self.half_closed_at.get().is_some_and(|at| at.elapsed() >= HALF_CLOSE_GRACE)
    }
}
