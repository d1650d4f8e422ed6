//! Keeps health degraded while the database's disk is full.
//!
//! A successful commit does not show that there is space again, because small ones fit in pages
//! that are already allocated. The condition therefore ends only when a probe can write a new file.

use std::time::{Duration, Instant};

use crate::storage::Storage;
use queen_postgres::{ConnectionStatus, DbError};

/// How long after the last failure the disk is probed.
const PROBE_DELAY: Duration = Duration::from_secs(3);

#[derive(Debug, Default)]
pub(super) struct DiskWatch {
    /// When a statement last failed for lack of space. `None` unless the disk counts as full.
    failed_at: Option<Instant>,
}

impl DiskWatch {
    /// Marks the disk as full if that is the cause of `error`.
    pub(super) fn record(&mut self, error: &DbError, connection: &ConnectionStatus) {
        if error.is_disk_full() && self.failed_at.replace(Instant::now()).is_none() {
            let reason = format!("the database's disk is full; free or add space: {error}");
            connection.set_disk_full(Some(reason));
        }
    }

    pub(super) fn is_probe_due(&self) -> bool {
        self.failed_at.is_some_and(|at| at.elapsed() >= PROBE_DELAY)
    }

    /// Tests whether the disk has space. An engine without a connection forgets the condition,
    /// because it probes again when it starts a term.
    ///
    /// # Errors
    /// The connection has failed.
    pub(super) fn probe(
        &mut self,
        storage: Option<&mut Storage>,
        connection: &ConnectionStatus,
    ) -> Result<(), DbError> {
        match storage.map_or(Ok(()), Storage::probe_disk) {
            Err(error) if error.is_disk_full() => self.record(&error, connection),
            // A server may forbid the probe, for example with `temp_file_limit`.
            Ok(()) | Err(DbError::Statement { .. }) => {
                if self.failed_at.take().is_some() {
                    connection.set_disk_full(None);
                }
            }
            Err(error) => return Err(error),
        }
        Ok(())
    }
}
