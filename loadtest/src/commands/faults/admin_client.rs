//! A background client that times configure and delete requests. Unlike push, pop and ack, these
//! need the database.

use std::io::ErrorKind;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use queen_loadtest::interrupt::Interrupt;
use queen_loadtest::{LoadError, control};

const REQUEST_INTERVAL: Duration = Duration::from_millis(150);

const QUEUES: [&str; 2] = ["faults-a", "faults-b"];

#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct AdminStats {
    pub(crate) succeeded: u64,
    /// Requests that returned 503 or timed out.
    pub(crate) rejected: u64,
    /// The highest latency, including failed requests.
    pub(crate) longest: Duration,
}

/// Alternates configure and delete until `stop` is set. At most one of the two queues is deleted at
/// a time, so there is always one to delete when a fault starts.
pub(crate) fn run_admin_client(
    address: SocketAddr,
    stop: &AtomicBool,
    interrupt: &Interrupt,
) -> Result<AdminStats, LoadError> {
    let mut stats = AdminStats::default();
    // Index of the queue to declare next.
    let mut missing = 0;
    while !stop.load(Ordering::Relaxed) {
        let options = format!(r#"{{"maxLength":{}}}"#, 1 + stats.succeeded);
        stats.time(|| control::configure(address, QUEUES[missing], &options))?;
        interrupt.wait_until(Instant::now() + REQUEST_INTERVAL)?;
        let present = 1 - missing;
        if stats.time(|| control::delete(address, QUEUES[present]))? {
            missing = present;
        }
        interrupt.wait_until(Instant::now() + REQUEST_INTERVAL)?;
    }
    Ok(stats)
}

impl AdminStats {
    /// Times a request and returns whether it succeeded.
    fn time(&mut self, request: impl Fn() -> Result<(), LoadError>) -> Result<bool, LoadError> {
        let started = Instant::now();
        let outcome = request();
        self.longest = self.longest.max(started.elapsed());
        match outcome {
            Ok(()) => {
                self.succeeded += 1;
                Ok(true)
            }
            Err(LoadError::Rejected(rejected)) if rejected.status == Some(503) => {
                self.rejected += 1;
                Ok(false)
            }
            // The read timed out; `longest` already includes the wait.
            Err(LoadError::Io(error))
                if matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::TimedOut) =>
            {
                self.rejected += 1;
                Ok(false)
            }
            Err(error) => Err(error),
        }
    }
}
