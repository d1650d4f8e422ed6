//! A small tmpfs that simulates a full disk by shrinking.

use std::ffi::CString;
use std::fs;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

use rustix::fs::statvfs;
use rustix::mount::{MountFlags, UnmountFlags, mount, mount_remount, unmount};

use crate::commands::temp_dir::TempDir;

/// A new database needs 40 MB, and its WAL can grow by 80 MB (`min_wal_size`) before recycling.
const DISK_BYTES: u64 = 160 * 1024 * 1024;

const FLAGS: MountFlags = MountFlags::NOSUID.union(MountFlags::NODEV);

#[derive(Debug)]
pub(crate) struct Disk {
    root: TempDir,
    is_tmpfs: bool,
}

impl Disk {
    /// Falls back to a plain directory, which cannot be filled, if mounting is not permitted.
    pub(crate) fn create() -> io::Result<Disk> {
        let mut disk = Disk { root: TempDir::new("faults")?, is_tmpfs: false };
        fs::create_dir(disk.data())?;
        let options = CString::new(format!("size={DISK_BYTES},mode=755"))?;
        let source = "queen-faults";
        disk.is_tmpfs = mount(source, disk.data(), "tmpfs", FLAGS, options.as_c_str()).is_ok();
        Ok(disk)
    }

    pub(crate) fn is_tmpfs(&self) -> bool {
        self.is_tmpfs
    }

    /// Returns the parent directory, for files that must stay writable.
    pub(crate) fn root(&self) -> &Path {
        self.root.path()
    }

    /// Returns the mount point.
    pub(crate) fn data(&self) -> PathBuf {
        self.root().join("data")
    }

    /// Shrinks the file system to its current usage.
    pub(crate) fn fill(&self) -> io::Result<()> {
        assert!(self.is_tmpfs, "only a tmpfs can be filled");
        let used = statvfs(self.data())?;
        let bytes = (used.f_blocks - used.f_bfree) * used.f_frsize;
        match self.resize(bytes.max(1)) {
            // Usage grew after `statvfs`; the next call retries.
            Err(error) if error.kind() == ErrorKind::InvalidInput => Ok(()),
            outcome => outcome,
        }
    }

    pub(crate) fn restore_capacity(&self) -> io::Result<()> {
        self.resize(DISK_BYTES)
    }

    fn resize(&self, bytes: u64) -> io::Result<()> {
        Ok(mount_remount(self.data(), FLAGS, format!("size={bytes}"))?)
    }
}

impl Drop for Disk {
    fn drop(&mut self) {
        // Unmount lazily, in case a process still has files open.
        if self.is_tmpfs
            && let Err(error) = unmount(self.data(), UnmountFlags::DETACH)
        {
            eprintln!("could not unmount {}: {error}", self.data().display());
        }
    }
}
