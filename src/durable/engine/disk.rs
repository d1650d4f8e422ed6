//! Keeps health degraded while the database's disk is full.
//!
//! A successful commit does not show that there is space again, because small ones fit in pages
//! that are already allocated. The condition therefore ends only when a probe can write a new file.

use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use super::EngineConfig;
use crate::disk_reserve::DISK_FULL;
use crate::storage::Storage;
use queen_postgres::{ConnectionStatus, DbError, Session};

/// How long after the last failure the disk is probed.
const PROBE_DELAY: Duration = Duration::from_secs(3);

const RECOVERY_PAUSE: Duration = Duration::from_secs(2);

#[derive(Debug, Default)]
pub(super) struct DiskWatch {
    /// When a statement last failed for lack of space. `None` unless the disk counts as full.
    failed_at: Option<Instant>,
    /// The thread that recovers space on the embedded server's disk.
    recovery: Option<JoinHandle<()>>,
    /// When that thread was last found to have finished.
    recovered_at: Option<Instant>,
}

impl DiskWatch {
    /// Marks the disk as full if that is the cause of `error`.
    pub(super) fn record(&mut self, error: &DbError, connection: &ConnectionStatus) {
        if error.is_disk_full() && self.failed_at.replace(Instant::now()).is_none() {
            let reason = format!("the database's disk is full; free or add space: {error}");
            connection.set_disk_full(Some(reason));
        }
    }

    /// Marks the embedded server's disk as full at its reserve, and tries to recover space before.
    pub(super) fn check_reserve(&mut self, config: &EngineConfig) {
        let reserve = Arc::clone(&config.status.disk_reserve);
        if reserve.is_full() && self.failed_at.replace(Instant::now()).is_none() {
            config.status.connection.set_disk_full(Some(DISK_FULL.to_owned()));
        }
        if self.recovery.take_if(|thread| thread.is_finished()).is_some() {
            self.recovered_at = Some(Instant::now());
        }
        if !reserve.usage().is_some_and(|usage| usage.is_nearly_full() || usage.space.is_low())
            || self.recovery.is_some()
            || self.recovered_at.is_some_and(|at| at.elapsed() < RECOVERY_PAUSE)
        {
            return;
        }
        let (Some(options), rules) = (config.endpoint.get(), config.rules) else {
            return;
        };
        let recover = move || {
            let recovered = Session::open(&options, &rules, &mut || true)
                .and_then(|session| reserve.recover_space(&mut Storage::new(session, 0)?));
            if let Err(error) = recovered {
                tracing::warn!("cannot recover disk space, will retry: {error}");
            }
        };
        self.recovery = queen_affinity::spawn_with_same_pin("vacuum", recover).ok();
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
