//! The catalog's health and counters, readable from any thread.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use crossbeam_channel::{Receiver, Sender, bounded};

use queen_postgres::ConnectionStatus;

/// A request to poll the database now. The catalog drops it afterwards, which wakes the requester.
pub(super) type SyncRequest = Sender<()>;

#[derive(Debug)]
pub(super) struct SyncRequests(Sender<SyncRequest>, pub(super) Receiver<SyncRequest>);

impl Default for SyncRequests {
    fn default() -> SyncRequests {
        let (sender, receiver) = bounded(1);
        SyncRequests(sender, receiver)
    }
}

#[derive(Debug, Default)]
pub struct CatalogStatus {
    pub connection: ConnectionStatus,
    pub pulse: queen_types::Pulse,
    pub(super) sync_requests: SyncRequests,
    mirrored: AtomicBool,
    transactions: AtomicU64,
    changes: AtomicU64,
}

impl CatalogStatus {
    /// Whether the catalog has been loaded at least once.
    pub fn is_loaded(&self) -> bool {
        self.connection.connects() > 0
    }

    /// Makes the catalog poll the database now, and waits up to `timeout` until it has finished.
    pub fn sync(&self, timeout: Duration) {
        let (request, done) = bounded(0);
        if self.connection.get().connected && self.sync_requests.0.try_send(request).is_ok() {
            let _ = done.recv_timeout(timeout);
        }
    }

    /// Whether this broker's pause switches are known to match the database.
    pub fn is_mirrored(&self) -> bool {
        self.mirrored.load(Relaxed)
    }

    pub fn set_mirrored(&self, mirrored: bool) {
        self.mirrored.store(mirrored, Relaxed);
    }

    pub fn transactions(&self) -> u64 {
        self.transactions.load(Relaxed)
    }

    /// Number of committed requests.
    pub fn changes(&self) -> u64 {
        self.changes.load(Relaxed)
    }

    pub(super) fn record_commit(&self, changes: usize) {
        self.transactions.fetch_add(1, Relaxed);
        self.changes.fetch_add(changes as u64, Relaxed);
        self.connection.write_succeeded();
    }
}
