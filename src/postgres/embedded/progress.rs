//! Progress reporting, cancellation and stall detection during server startup.

use std::ops::ControlFlow;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use super::error::EmbeddedError;

/// An event passed to the callback of [`EmbeddedPostgres::start`](super::EmbeddedPostgres::start).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Progress<'a> {
    /// The start of a phase, worded for the log.
    Phase(&'a str),
    /// A line of initdb's output.
    Initdb(&'a str),
    /// Sent every few milliseconds so that the callback can cancel.
    Waiting,
}

/// Reports progress to the caller's callback. Methods that report fail with
/// [`EmbeddedError::Cancelled`] if the callback returns `Break`.
pub(super) struct StartupMonitor<'a> {
    pub(super) report: &'a mut dyn FnMut(Progress<'_>) -> ControlFlow<()>,
    pub(super) stall_timeout: Duration,
    /// The server log, mentioned in stall errors.
    pub(super) log: PathBuf,
}

impl StartupMonitor<'_> {
    pub(super) fn begin_phase(&mut self, text: &str) -> Result<(), EmbeddedError> {
        self.notify(Progress::Phase(text))
    }

    pub(super) fn check_cancelled(&mut self) -> Result<(), EmbeddedError> {
        self.notify(Progress::Waiting)
    }

    pub(super) fn notify(&mut self, progress: Progress<'_>) -> Result<(), EmbeddedError> {
        match (self.report)(progress) {
            ControlFlow::Continue(()) => Ok(()),
            ControlFlow::Break(()) => Err(EmbeddedError::Cancelled),
        }
    }

    /// Fails if the stall timeout has elapsed since `last_progress`.
    pub(super) fn check_stalled(
        &self,
        last_progress: Instant,
        program: &'static str,
        lines: impl FnOnce() -> String,
    ) -> Result<(), EmbeddedError> {
        if last_progress.elapsed() < self.stall_timeout {
            return Ok(());
        }
        Err(EmbeddedError::Stalled {
            program,
            waited: self.stall_timeout,
            log: self.log.clone(),
            lines: lines(),
        })
    }
}
