//! Lets a command clean up after Ctrl-C.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::{fs, io};

use signal_hook::consts::{SIGHUP, SIGINT, SIGTERM};

/// Records termination signals, which no longer end the process.
pub(super) struct Signals(Arc<AtomicBool>);

impl Signals {
    /// Installs handlers for SIGINT, SIGTERM and SIGHUP. Signals that are ignored, as under
    /// `nohup`, stay ignored.
    pub(super) fn catch() -> io::Result<Signals> {
        let status = fs::read_to_string("/proc/self/status").unwrap_or_default();
        let mask = status.lines().find_map(|line| line.strip_prefix("SigIgn:"));
        let ignored = mask.map_or(0, |mask| u64::from_str_radix(mask.trim(), 16).unwrap_or(0));
        let caught = Arc::new(AtomicBool::new(false));
        for signal in [SIGINT, SIGTERM, SIGHUP] {
            if ignored & (1 << (signal - 1)) == 0 {
                signal_hook::flag::register(signal, Arc::clone(&caught))?;
            }
        }
        Ok(Signals(caught))
    }

    pub(super) fn interrupted(&self) -> bool {
        self.0.load(Ordering::Relaxed)
    }
}
