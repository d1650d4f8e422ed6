//! A resettable, cancellable client-side timeout for database calls.

use std::cell::Cell;
use std::pin::pin;
use std::time::Duration;

use tokio::time::{Instant, timeout};

/// Interval between calls of the `keep_waiting` callback.
const CANCEL_POLL_MS: u64 = 50;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WaitError {
    TimedOut,
    /// `keep_waiting` returned `false`.
    Cancelled,
}

/// Limits the duration of an operation or, with [`Timeout::reset`], the time without progress.
pub struct Timeout {
    limit: Duration,
    started: Cell<Instant>,
    /// Whether a session restarts the countdown when its connection sends or receives data.
    pub(crate) resets_on_activity: bool,
}

impl Timeout {
    /// Starts counting immediately.
    pub fn new(limit: Duration) -> Timeout {
        Timeout { limit, started: Cell::new(Instant::now()), resets_on_activity: false }
    }

    /// Limits the time without network activity in [`Session::run`](crate::Session::run), so that a
    /// transfer of any size can complete on a slow link.
    pub fn of_inactivity(limit: Duration) -> Timeout {
        Timeout { resets_on_activity: true, ..Timeout::new(limit) }
    }

    pub fn from_ms(limit_ms: u64) -> Timeout {
        Timeout::new(Duration::from_millis(limit_ms))
    }

    /// Restarts the countdown.
    pub fn reset(&self) {
        self.started.set(Instant::now());
    }

    pub fn limit(&self) -> Duration {
        self.limit
    }

    /// Runs `work` until it completes, the timeout expires or `keep_waiting` returns `false`.
    pub async fn run<T>(
        &self,
        work: impl Future<Output = T>,
        keep_waiting: &mut dyn FnMut() -> bool,
    ) -> Result<T, WaitError> {
        let mut work = pin!(work);
        loop {
            let deadline = self.started.get() + self.limit;
            let remaining = deadline.saturating_duration_since(Instant::now());
            let interval = remaining.min(Duration::from_millis(CANCEL_POLL_MS));
            if let Ok(output) = timeout(interval, work.as_mut()).await {
                return Ok(output);
            }
            if !keep_waiting() {
                return Err(WaitError::Cancelled);
            }
            if Instant::now() >= self.started.get() + self.limit {
                return Err(WaitError::TimedOut);
            }
        }
    }
}
