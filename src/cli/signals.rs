//! Lets a command clean up after Ctrl-C.

use std::os::fd::AsFd;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};
use std::{fs, io, thread};

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::io::Errno;
use signal_hook::consts::{SIGHUP, SIGINT, SIGTERM};
use signal_hook::iterator;
use signal_hook::low_level::emulate_default_handler;

use super::CliResult;

/// Time to clean up on a broker, which may not respond.
const CLEANUP_TIMEOUT: Duration = Duration::from_secs(10);
const POLL_INTERVAL_MS: u8 = 100;

/// Records a termination signal, which ends the process only after a timeout or a further Ctrl-C.
pub(super) struct Signals {
    /// The number of the signal, or 0.
    caught: Arc<AtomicUsize>,
}

impl Signals {
    pub(super) fn catch() -> io::Result<Signals> {
        Signals::catch_with_timeout(CLEANUP_TIMEOUT)
    }

    /// Installs handlers for SIGINT, SIGTERM and SIGHUP. Signals that are ignored, as under
    /// `nohup`, stay ignored.
    pub(super) fn catch_with_timeout(timeout: Duration) -> io::Result<Signals> {
        let status = fs::read_to_string("/proc/self/status").unwrap_or_default();
        let mask = status.lines().find_map(|line| line.strip_prefix("SigIgn:"));
        let ignored = mask.map_or(0, |mask| u64::from_str_radix(mask.trim(), 16).unwrap_or(0));
        let mut signals = vec![SIGINT, SIGTERM, SIGHUP];
        signals.retain(|&signal| ignored & (1_u64 << (signal - 1)) == 0);
        let caught = Arc::new(AtomicUsize::new(0));
        for &signal in &signals {
            signal_hook::flag::register_usize(signal, Arc::clone(&caught), signal as usize)?;
        }
        let received = iterator::Signals::new(signals)?;
        thread::Builder::new().spawn(move || limit_cleanup(received, timeout))?;
        Ok(Signals { caught })
    }

    /// Runs `command`, and only then lets a signal end the process. A shell loop stops on Ctrl-C
    /// only if its command ends by the signal.
    pub(super) fn defer(command: impl FnOnce(&Signals) -> CliResult) -> CliResult {
        let signals = Signals::catch()?;
        let result = command(&signals);
        if signals.interrupted() {
            emulate_default_handler(signals.caught.load(Ordering::Relaxed) as i32)?;
        }
        result
    }

    pub(super) fn interrupted(&self) -> bool {
        self.caught.load(Ordering::Relaxed) != 0
    }

    /// Fails if a signal has arrived. The kind is not `Interrupted`, which readers would retry.
    pub(super) fn check(&self) -> io::Result<()> {
        if self.interrupted() { Err(io::Error::other("interrupted")) } else { Ok(()) }
    }

    /// Waits until `file` is ready for `operation` or closed, and fails if a signal arrives first.
    /// A blocking read or write would resume after the signal.
    pub(super) fn wait_until_ready(&self, file: impl AsFd, operation: PollFlags) -> io::Result<()> {
        while !poll_once(&file, operation, Duration::from_millis(POLL_INTERVAL_MS.into()))? {
            self.check()?;
        }
        Ok(())
    }
}

/// Returns whether `file` is ready for `operation` or closed, after waiting at most `timeout`. A
/// signal can end the wait early.
pub(super) fn poll_once(
    file: impl AsFd,
    operation: PollFlags,
    timeout: Duration,
) -> io::Result<bool> {
    let timeout = Timespec::try_from(timeout).map_err(io::Error::other)?;
    match poll(&mut [PollFd::new(&file, operation)], Some(&timeout)) {
        Ok(0) | Err(Errno::INTR) => Ok(false),
        Ok(_) => Ok(true),
        Err(error) => Err(error.into()),
    }
}

/// Ends the process `timeout` after the first signal, or at a further SIGINT.
fn limit_cleanup(mut received: iterator::Signals, timeout: Duration) {
    let Some(first) = received.forever().next() else {
        return;
    };
    let deadline = Instant::now() + timeout;
    while Instant::now() < deadline && !received.pending().any(|signal| signal == SIGINT) {
        #[expect(clippy::disallowed_methods, reason = "limits the time to clean up")]
        thread::sleep(Duration::from_millis(POLL_INTERVAL_MS.into()));
    }
    let _ = emulate_default_handler(first);
}
