//! Keeps new data out of the last part of the embedded server's disk, so that data can still be deleted.
//!
//! PostgreSQL stops when it cannot write WAL, which deletions need too. Below the *reserve*, the
//! engines therefore refuse requests that add data, and a thread vacuums and checkpoints. That returns
//! space to the file system only from the end of a table, or if a table is small enough to rewrite.
//!
//! The rest is *reusable*, and admits new data too. It may be in the wrong table for that data, though,
//! so after each deletion the tables may grow by only a small part of the reserve.

use std::sync::{Arc, Mutex, OnceLock};
use std::time::{Duration, Instant};

use arc_swap::ArcSwapOption;

use crate::storage::{Storage, WriteSet};
use queen_metrics::lock;
use queen_postgres::{DbError, Volume, VolumeSpace};

pub(crate) const DISK_FULL: &str = "the database's disk is full apart from its reserve; delete queues \
    or other data, or add space";

const MEASURE_INTERVAL: Duration = Duration::from_millis(20);

/// Data is written to both the WAL and a table.
const WRITE_AMPLIFICATION: u64 = 2;

/// With less room than this the disk counts as full, so that the state does not keep changing.
const ROOM_BYTES_MIN: u64 = 4 << 20;

/// Shared by the engines of all log groups. With an external server, it admits everything.
#[derive(Debug, Default)]
pub struct DiskReserve {
    volume: OnceLock<Volume>,
    usage: Mutex<DiskUsage>,
    published: ArcSwapOption<DiskUsage>,
}

#[derive(Clone, Copy, Debug, Default)]
pub struct DiskUsage {
    pub space: VolumeSpace,
    /// Measured only while space is tight.
    wal_bytes: u64,
    reusable_bytes: u64,
    /// The lowest measurement of `reusable_bytes` since the last deletion.
    reusable_bytes_min: u64,
    /// Reusable space counts while the free space and the WAL add up to at least this.
    reuse_floor_bytes: u64,
    measured_at: Option<Instant>,
    /// The data that has been admitted since `measured_at`, in bytes on disk.
    admitted_bytes: u64,
}

impl DiskUsage {
    fn has_half_reserve(&self) -> bool {
        self.space.free_bytes >= self.space.reserve_bytes() / 2
    }

    /// The space that new data may use.
    pub fn room_bytes(&self) -> u64 {
        let is_reused = self.space.free_bytes + self.wal_bytes >= self.reuse_floor_bytes;
        let reusable_bytes =
            if is_reused && self.has_half_reserve() { self.reusable_bytes } else { 0 };
        self.space.free_bytes.saturating_sub(self.space.reserve_bytes()) + reusable_bytes
    }

    fn is_full(&self) -> bool {
        self.room_bytes() < ROOM_BYTES_MIN
    }

    /// Whether to warn: a tenth of the disk is left, or a quarter of a small one.
    pub fn is_nearly_full(&self) -> bool {
        let size_bytes = self.space.size_bytes;
        self.room_bytes() < (size_bytes / 4).min(1 << 30).max(size_bytes / 10)
    }

    fn is_tight(&self) -> bool {
        self.space.free_bytes < 2 * self.space.reserve_bytes()
    }

    fn set_reusable(&mut self, bytes: u64) {
        if !self.is_tight() || bytes > self.reusable_bytes_min + ROOM_BYTES_MIN {
            let spare_bytes = self.space.free_bytes.saturating_sub(self.space.reserve_bytes() / 2);
            self.reuse_floor_bytes = self.space.free_bytes + self.wal_bytes - spare_bytes / 8;
            self.reusable_bytes_min = bytes;
        }
        self.reusable_bytes_min = self.reusable_bytes_min.min(bytes);
        self.reusable_bytes = bytes;
    }

    fn admit(&mut self, bytes: u64) -> bool {
        let disk_bytes = WRITE_AMPLIFICATION * bytes;
        // A little of the reserve may be used, so that small requests fail only on a full disk.
        if self.is_full() || self.admitted_bytes + disk_bytes > self.room_bytes() + ROOM_BYTES_MIN {
            return false;
        }
        self.admitted_bytes += disk_bytes;
        self.reusable_bytes = self.reusable_bytes.saturating_sub(bytes);
        true
    }
}

impl DiskReserve {
    pub(crate) fn watch(&self, volume: Volume) {
        let _ = self.volume.set(volume);
    }

    fn with_usage<T>(&self, read: impl FnOnce(&mut DiskUsage) -> T) -> Option<T> {
        let volume = self.volume.get()?;
        let mut usage = lock(&self.usage);
        if usage.measured_at.is_none_or(|at| at.elapsed() >= MEASURE_INTERVAL) {
            volume.update_reserve_file();
            usage.space = volume.space()?;
            usage.wal_bytes = if usage.is_tight() { volume.wal_bytes() } else { 0 };
            usage.measured_at = Some(Instant::now());
            usage.admitted_bytes = 0;
            self.published.store(Some(Arc::new(*usage)));
        }
        Some(read(&mut usage))
    }

    /// The last measurement. Unlike the other methods, this never waits for the file system.
    pub fn usage(&self) -> Option<DiskUsage> {
        self.published.load().as_deref().copied()
    }

    /// Returns whether a request may store `bytes`.
    pub(crate) fn admit(&self, bytes: u64) -> bool {
        bytes == 0 || self.with_usage(|usage| usage.admit(bytes)).unwrap_or(true)
    }

    /// Fails like a full disk if there is no room for the copies of messages that acks, pops and
    /// expiry make, whose size is unknown on admission.
    pub(crate) fn check_batch(&self, writes: &WriteSet) -> Result<(), DbError> {
        let dead_bytes = writes.dead_letters.iter().map(|it| it.record.len() as u64).sum();
        if self.admit(dead_bytes) && (writes.segments.is_empty() || self.admits_replay()) {
            return Ok(());
        }
        Err(DbError::Statement { reason: DISK_FULL.to_owned(), retryable: true, sqlstate: None })
    }

    pub(crate) fn is_full(&self) -> bool {
        self.with_usage(|usage| usage.is_full()).unwrap_or(false)
    }

    /// A replay may use half of the reserve, because the spool often shares the disk, and is freed by it.
    pub(crate) fn admits_replay(&self) -> bool {
        self.with_usage(|usage| usage.has_half_reserve()).unwrap_or(true)
    }

    /// Whether deletions must take small steps, each followed by a checkpoint, for their WAL to fit.
    pub(crate) fn limits_deletions(&self) -> bool {
        self.with_usage(|usage| usage.is_tight()).unwrap_or(false)
    }

    /// Measures the reusable space, and frees what it can if there is little room. May take minutes.
    pub(crate) fn recover_space(&self, storage: &mut Storage) -> Result<(), DbError> {
        let free_bytes = || self.with_usage(|usage| usage.space.free_bytes).unwrap_or(0);
        let is_urgent =
            self.usage().is_some_and(|it| it.room_bytes() < it.space.reserve_bytes() / 2);
        if is_urgent {
            storage.checkpoint()?;
            if self.is_full() {
                storage.close_deleted_wal()?;
            }
            // Vacuuming writes WAL too. If it has to stop, the next attempt has less to do.
            let (free_bytes_min, mut has_space) = (free_bytes() / 2, true);
            let vacuumed = storage.vacuum(&mut || {
                has_space &= free_bytes() >= free_bytes_min;
                has_space
            });
            if !has_space {
                return Ok(());
            }
            vacuumed?;
        }
        let mut reusable_bytes = 0;
        for table in storage.table_space()? {
            let is_mostly_empty = table.reusable_bytes > table.live_bytes + ROOM_BYTES_MIN;
            if is_urgent && is_mostly_empty && table.live_bytes < free_bytes() / 4 {
                storage.rewrite(&table)?;
            } else {
                reusable_bytes += table.reusable_bytes;
            }
        }
        self.with_usage(|usage| usage.set_reusable(reusable_bytes));
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MB: u64 = 1 << 20;

    #[test]
    fn space_that_new_data_does_not_reuse_counts_only_until_the_tables_grow() {
        let space = VolumeSpace { size_bytes: 400 * MB, free_bytes: 80 * MB };
        let mut usage = DiskUsage { space, ..DiskUsage::default() };
        for deletions in 1..=10 {
            usage.set_reusable(deletions * 20 * MB);
            assert!(!usage.is_full());
            while !usage.is_full() {
                usage.space.free_bytes -= MB;
                usage.set_reusable(deletions * 20 * MB);
            }
        }
    }

    #[test]
    fn burst_stops_at_the_reserve_or_the_end_of_the_reusable_space() {
        for (free_mb, reusable_mb, admitted_mb) in
            [(180, 0, 52), (82, 0, 0), (60, 90, 31), (39, 90, 0)]
        {
            let space = VolumeSpace { size_bytes: 400 * MB, free_bytes: free_mb * MB };
            let mut usage =
                DiskUsage { space, reusable_bytes: reusable_mb * MB, ..DiskUsage::default() };
            assert_eq!((0..400).filter(|_| usage.admit(MB)).count(), admitted_mb, "{free_mb}");
        }
    }
}
