//! Turns termination signals into a flag, so that an interrupted benchmark can stop its servers.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use signal_hook::consts::{SIGHUP, SIGINT, SIGTERM};

use crate::LoadError;

const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Set when a termination signal arrives. Clones share the flag; the default value is never set.
#[derive(Clone, Debug, Default)]
pub struct Interrupt(Arc<AtomicBool>);

impl Interrupt {
    /// Installs handlers for SIGHUP, SIGINT and SIGTERM.
    pub fn install() -> io::Result<Interrupt> {
        let interrupt = Interrupt::default();
        for signal in [SIGHUP, SIGINT, SIGTERM] {
            signal_hook::flag::register(signal, Arc::clone(&interrupt.0))?;
        }
        Ok(interrupt)
    }

    /// Returns [`LoadError::Interrupted`] if a signal has arrived.
    pub fn check(&self) -> Result<(), LoadError> {
        if self.0.load(Ordering::Relaxed) {
            return Err(LoadError::Interrupted);
        }
        Ok(())
    }

    /// Sleeps until `deadline`, or returns [`LoadError::Interrupted`] early.
    pub fn wait_until(&self, deadline: Instant) -> Result<(), LoadError> {
        loop {
            self.check()?;
            let remaining = deadline.saturating_duration_since(Instant::now());
            if remaining.is_zero() {
                return Ok(());
            }
            thread::sleep(remaining.min(POLL_INTERVAL));
        }
    }
}
