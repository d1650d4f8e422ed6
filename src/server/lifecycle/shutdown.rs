//! Signal handling for graceful shutdown. The main thread waits for SIGTERM or SIGINT, then drains
//! requests under a [`DrainGuard`], which forces an exit on timeout or on a further SIGINT.

use std::io;
use std::sync::Arc;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread;
use std::time::Duration;

use signal_hook::consts::{SIGINT, SIGTERM};
use signal_hook::iterator;

use super::fatal::Fatal;
use queen_types::ShutdownToken;

/// Receives SIGTERM and SIGINT.
#[derive(Debug)]
pub(crate) struct StopSignals {
    signals: iterator::Signals,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum StopSignal {
    Terminate,
    Interrupt,
}

impl StopSignals {
    /// Installs the handlers. Call this before listening, so that no signal can bypass the drain.
    pub(crate) fn register() -> io::Result<StopSignals> {
        Ok(StopSignals { signals: iterator::Signals::new([SIGTERM, SIGINT])? })
    }

    /// Consumes a pending signal without blocking, and returns whether there was one.
    pub(crate) fn take_pending(&mut self) -> bool {
        self.signals.pending().next().is_some()
    }

    /// Blocks until a signal arrives. Returns `None` if a [handle](Self::handle) is closed.
    pub(crate) fn wait(&mut self) -> Option<StopSignal> {
        let signal = self.signals.forever().next()?;
        Some(if signal == SIGINT { StopSignal::Interrupt } else { StopSignal::Terminate })
    }

    pub(crate) fn handle(&self) -> iterator::Handle {
        self.signals.handle()
    }
}

/// A shutdown watchdog, disarmed when dropped.
#[derive(Debug)]
pub(crate) struct DrainGuard {
    /// Dropping the sender stops the watchdog thread.
    _done: mpsc::Sender<()>,
    handle: iterator::Handle,
}

impl DrainGuard {
    /// Arms the watchdog: the process exits `limit` after `shutdown` is cancelled, plus its
    /// extensions, or on the next SIGINT. SIGTERM is ignored, because a supervisor and a launcher
    /// may each send one.
    pub(crate) fn start(
        mut signals: StopSignals,
        shutdown: Arc<ShutdownToken>,
        limit: Duration,
    ) -> io::Result<DrainGuard> {
        let (done, finished) = mpsc::channel::<()>();
        let handle = signals.handle();
        thread::Builder::new().name("drain-watchdog".into()).spawn(move || {
            while finished.recv_timeout(shutdown.remaining(limit)) == Err(RecvTimeoutError::Timeout)
            {
                if shutdown.remaining(limit).is_zero() {
                    Fatal::DrainTimeout { limit_ms: shutdown.elapsed().as_millis() as u64 }.exit();
                }
            }
        })?;
        thread::Builder::new().name("second-signal".into()).spawn(move || {
            // The iterator ends when the guard closes the handle.
            if signals.signals.forever().any(|signal| signal == SIGINT) {
                Fatal::SecondSignal.exit();
            }
        })?;
        Ok(DrainGuard { _done: done, handle })
    }
}

impl Drop for DrainGuard {
    fn drop(&mut self) {
        self.handle.close();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    // A single test, because signals are process-wide and parallel tests would interfere.
    #[test]
    fn receives_signals_until_closed() {
        let mut signals = StopSignals::register().unwrap();
        signal_hook::low_level::raise(SIGINT).unwrap();
        assert_eq!(signals.wait(), Some(StopSignal::Interrupt));
        signal_hook::low_level::raise(SIGTERM).unwrap();
        assert_eq!(signals.wait(), Some(StopSignal::Terminate));
        assert!(!signals.take_pending());
        let handle = signals.handle();
        let waiter = thread::spawn(move || signals.wait());
        handle.close();
        assert_eq!(waiter.join().unwrap(), None);
    }
}
