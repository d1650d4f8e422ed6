//! The file system that holds the data directory, and a file that keeps some of it from other programs.

use std::fs::{self, OpenOptions};
use std::io;
use std::path::{Path, PathBuf};

use rustix::fs::{FallocateFlags, fallocate, statvfs};

use super::data_dir::{CLUSTER_NAME, open_nofollow};

const MB: u64 = 1 << 20;

/// Enough for crash recovery, a checkpoint and the deletion of a queue.
const RESERVE_FILE_BYTES: u64 = 48 * MB;

#[derive(Clone, Debug)]
pub struct Volume {
    dir: PathBuf,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct VolumeSpace {
    /// Excludes the blocks that the file system keeps for itself, as `df` does in its percentage.
    pub size_bytes: u64,
    /// Includes the reserve file.
    pub free_bytes: u64,
}

impl VolumeSpace {
    /// The free space that new data must leave, because deleting data also writes WAL.
    pub fn reserve_bytes(self) -> u64 {
        (self.size_bytes / 10).clamp(RESERVE_FILE_BYTES + 32 * MB, 512 * MB)
    }

    pub fn is_low(self) -> bool {
        self.free_bytes < self.reserve_bytes()
    }
}

impl Volume {
    pub(super) fn new(dir: &Path) -> Volume {
        Volume { dir: dir.to_owned() }
    }

    fn reserve_file(&self) -> PathBuf {
        self.dir.join("reserve")
    }

    fn reserved_bytes(&self) -> u64 {
        fs::symlink_metadata(self.reserve_file()).map_or(0, |file| file.len())
    }

    /// Returns `None` if the file system does not report its size.
    pub fn space(&self) -> Option<VolumeSpace> {
        let disk = statvfs(&self.dir).ok().filter(|disk| disk.f_blocks > 0)?;
        let bytes = |blocks: u64| blocks.saturating_mul(disk.f_frsize);
        Some(VolumeSpace {
            size_bytes: bytes(disk.f_blocks.saturating_sub(disk.f_bfree) + disk.f_bavail),
            free_bytes: bytes(disk.f_bavail).saturating_add(self.reserved_bytes()),
        })
    }

    /// The size of the WAL files.
    pub fn wal_bytes(&self) -> u64 {
        let entries = fs::read_dir(self.dir.join(CLUSTER_NAME).join("pg_wal"));
        entries.into_iter().flatten().flat_map(|entry| entry?.metadata()).map(|it| it.len()).sum()
    }

    /// Deletes the reserve file if space is low, and returns whether it is.
    pub(super) fn release_reserve_if_low(&self) -> bool {
        let is_low = self.space().is_none_or(VolumeSpace::is_low);
        if is_low {
            let _ = fs::remove_file(self.reserve_file());
        }
        is_low
    }

    /// Deletes the reserve file while space is low, and creates it again afterwards.
    pub fn update_reserve_file(&self) {
        if !self.release_reserve_if_low() && self.reserved_bytes() == 0 {
            // Not every file system can allocate space in advance.
            let _ = self.create_reserve_file();
        }
    }

    fn create_reserve_file(&self) -> io::Result<()> {
        let file =
            open_nofollow(OpenOptions::new().write(true).create(true), &self.reserve_file())?;
        Ok(fallocate(&file, FallocateFlags::empty(), 0, RESERVE_FILE_BYTES)?)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reserve_follows_the_volume_within_limits() {
        for (mb, expected) in [(250, 80), (4_000, 400), (1_000_000, 512)] {
            let space = VolumeSpace { size_bytes: mb * MB, free_bytes: mb * MB };
            assert_eq!(space.reserve_bytes() / MB, expected);
        }
    }
}
