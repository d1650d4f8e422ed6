//! Creates and locks the broker's data directory, and manages the directory of the PostgreSQL
//! cluster (`PGDATA`) inside it.

use std::fs::{self, DirBuilder, File, OpenOptions, Permissions};
use std::io::{self, Read, Seek, Write};
use std::os::unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt, PermissionsExt, fchown};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use rustix::fs::OFlags;

use super::account::Account;
use super::deadline::wait_until;
use super::error::EmbeddedError;
use crate::database_kind::{DatabaseKind, KindRecord};

const LOCK_NAME: &str = "broker.lock";
pub(super) const CLUSTER_NAME: &str = "cluster";
const VERSION_NAME: &str = "PG_VERSION";

/// How long to wait for the lock. A previous broker's child process holds it between `fork` and
/// `exec`, even if that broker has exited.
const LOCK_TIMEOUT: Duration = Duration::from_secs(2);

const STAGING_PREFIX: &str = "cluster-unfinished-";

/// The disk counts as full if it cannot fit one more WAL segment.
const FREE_BYTES_MIN: u64 = 16 * 1024 * 1024;

/// The default for `QUEEN_DATA_DIR`.
pub fn default_data_dir() -> PathBuf {
    if rustix::process::geteuid().is_root() {
        PathBuf::from("/var/lib/queen")
    } else {
        PathBuf::from("./queen-data")
    }
}

/// Whether `data_dir` is known to have no cluster. An unreadable directory may have one.
pub fn lacks_cluster(data_dir: &Path) -> bool {
    matches!(data_dir.join(CLUSTER_NAME).try_exists(), Ok(false))
}

/// Creates `data_dir` if needed, and records that it belongs to an external database.
pub fn record_external_database(data_dir: &Path) -> Result<(), EmbeddedError> {
    let dir = create(data_dir)?;
    let recorded = KindRecord::of_data_dir(&dir).write(DatabaseKind::External);
    recorded.map_err(|err| EmbeddedError::from_io("writing to", &dir, err))
}

/// The cluster's major version, or `None` if it has not been created.
pub(super) fn cluster_version(data_dir: &Path) -> Result<Option<String>, EmbeddedError> {
    let cluster = data_dir.join(CLUSTER_NAME);
    match fs::read_to_string(cluster.join(VERSION_NAME)) {
        Ok(version) => Ok(Some(version.trim().to_owned())),
        Err(err) if err.kind() != io::ErrorKind::NotFound => {
            Err(EmbeddedError::from_io("reading", &cluster, err))
        }
        Err(_) if fs::symlink_metadata(&cluster).is_ok() => {
            Err(EmbeddedError::NotACluster { cluster })
        }
        Err(_) => Ok(None),
    }
}

/// A data directory, locked exclusively until this value is dropped or the process exits.
#[derive(Debug)]
pub(super) struct DataDir {
    path: PathBuf,
    /// The user that PostgreSQL runs as.
    pub(super) account: Account,
    lock: File,
}

impl DataDir {
    /// Creates the directory if needed and locks it.
    pub(super) fn open(path: &Path) -> Result<DataDir, EmbeddedError> {
        let path = create(path)?;
        let account = Account::choose(unprivileged_owner(&path))?;
        let lock = lock(&path)?;
        let dir = DataDir { path, account, lock };
        dir.check_owner()?;
        Ok(dir)
    }

    /// Lets the PostgreSQL user take the lock later. Call it once that user has passed all checks.
    pub(super) fn chown_lock(&self) -> Result<(), EmbeddedError> {
        let owned = self.account.chown_file(&self.lock);
        owned.map_err(|err| self.io_error("locking", &self.path.join(LOCK_NAME), err))
    }

    pub(super) fn path(&self) -> &Path {
        &self.path
    }

    /// Path of the cluster (`PGDATA`), which may not exist yet.
    pub(super) fn cluster(&self) -> PathBuf {
        self.path.join(CLUSTER_NAME)
    }

    /// Creates an empty directory for `initdb`.
    pub(super) fn create_staging_dir(&self) -> Result<PathBuf, EmbeddedError> {
        let name = format!("{STAGING_PREFIX}{}", uuid::Uuid::new_v4().simple());
        let path = self.path.join(name);
        let created = DirBuilder::new().mode(0o700).create(&path);
        let owned = created.and_then(|()| self.account.chown(&path));
        // Report the parent, because the staging name is random.
        owned.map_err(|err| self.io_error("creating a directory in", &self.path, err))?;
        Ok(path)
    }

    /// Lists the staging directories left by interrupted creations.
    pub(super) fn staging_dirs(&self) -> Vec<PathBuf> {
        let Ok(entries) = fs::read_dir(&self.path) else {
            return Vec::new();
        };
        let name = |entry: &fs::DirEntry| entry.file_name().to_string_lossy().into_owned();
        entries
            .flatten()
            .filter(|entry| name(entry).starts_with(STAGING_PREFIX))
            .map(|entry| entry.path())
            .collect()
    }

    /// Durably renames a completed staging directory to the cluster path.
    pub(super) fn install_cluster(&self, staging: &Path) -> Result<(), EmbeddedError> {
        let cluster = self.cluster();
        let renamed = fs::rename(staging, &cluster);
        let synced = renamed.and_then(|()| File::open(&self.path)?.sync_all());
        synced.map_err(|err| self.io_error("creating", &cluster, err))
    }

    /// Atomically turns the cluster back into a staging directory, which the next start removes.
    pub(super) fn uninstall_cluster(&self) -> Result<(), EmbeddedError> {
        let cluster = self.cluster();
        let renamed = fs::rename(&cluster, self.create_staging_dir()?);
        renamed.map_err(|err| self.io_error("removing", &cluster, err))
    }

    /// Records that the directory belongs to its cluster, unless it has a record.
    pub(super) fn record_embedded_database(&self) {
        let record = KindRecord::of_data_dir(&self.path);
        if record.read().is_none()
            && let Err(err) = record.write(DatabaseKind::Embedded)
        {
            tracing::warn!(dir = %self.path.display(), %err, "cannot record the kind of database");
        }
    }

    /// Rejects a cluster owned by another user, and tightens permissions that PostgreSQL would
    /// reject.
    fn check_owner(&self) -> Result<(), EmbeddedError> {
        let cluster = self.cluster();
        let Ok(metadata) = fs::symlink_metadata(&cluster) else {
            return Ok(());
        };
        if metadata.uid() != self.account.uid {
            return Err(EmbeddedError::WrongOwner {
                cluster,
                owner: metadata.uid(),
                account: self.account.name.clone(),
            });
        }
        if metadata.is_dir() && metadata.mode() & 0o027 != 0 {
            fs::set_permissions(&cluster, Permissions::from_mode(0o700))
                .map_err(|err| self.io_error("setting the mode of", &cluster, err))?;
        }
        Ok(())
    }

    /// Creates or replaces a file that only the PostgreSQL user can access.
    pub(super) fn write_file(&self, path: &Path, text: &str) -> io::Result<()> {
        let mut file =
            open_nofollow(OpenOptions::new().write(true).create(true).truncate(true), path)?;
        self.account.chown_file(&file)?;
        file.write_all(text.as_bytes())
    }

    pub(super) fn is_full(&self) -> bool {
        rustix::fs::statvfs(&self.path).is_ok_and(|disk| {
            let free_bytes = disk.f_bavail.saturating_mul(disk.f_frsize);
            free_bytes < FREE_BYTES_MIN
        })
    }

    /// Like [`EmbeddedError::from_io`], but attributes a full disk to the data directory.
    pub(super) fn io_error(
        &self,
        operation: &'static str,
        path: &Path,
        err: io::Error,
    ) -> EmbeddedError {
        match EmbeddedError::from_io(operation, path, err) {
            EmbeddedError::DiskFull { .. } => EmbeddedError::DiskFull { dir: self.path.clone() },
            other => other,
        }
    }
}

/// Opens a regular file without following symlinks, so that another user with write access to the
/// directory cannot redirect root's writes.
pub(super) fn open_nofollow(options: &mut OpenOptions, path: &Path) -> io::Result<File> {
    let flags = OFlags::NOFOLLOW.bits().cast_signed();
    let file = options.mode(0o600).custom_flags(flags).open(path)?;
    if !file.metadata()?.is_file() {
        return Err(io::Error::new(io::ErrorKind::InvalidInput, "not a regular file"));
    }
    Ok(file)
}

/// Creates `path` and any missing ancestors, and returns the canonical path.
fn create(path: &Path) -> Result<PathBuf, EmbeddedError> {
    let root = rustix::process::geteuid().is_root();
    // Under root, the PostgreSQL user needs to traverse the directory but not to list it.
    let mode = if root { 0o711 } else { 0o700 };
    let absolute =
        std::path::absolute(path).map_err(|err| EmbeddedError::from_io("resolving", path, err))?;
    let mut missing: Vec<&Path> =
        absolute.ancestors().take_while(|dir| fs::metadata(dir).is_err()).collect();
    while let Some(dir) = missing.pop() {
        let mode = if missing.is_empty() { mode } else { 0o755 };
        let created = match DirBuilder::new().mode(mode).create(dir) {
            // Override the umask.
            Ok(()) => fs::set_permissions(dir, Permissions::from_mode(mode)),
            // Another broker may start at the same time.
            Err(err) if err.kind() == io::ErrorKind::AlreadyExists => Ok(()),
            Err(err) => Err(err),
        };
        created.map_err(|err| EmbeddedError::from_io("creating", dir, err))?;
    }
    fs::canonicalize(&absolute).map_err(|err| EmbeddedError::from_io("resolving", &absolute, err))
}

/// Returns the UID and GID that own the cluster, or else the data directory `path`. Root does not
/// count: its cluster is rejected later, by an error that suggests the user that was chosen.
fn unprivileged_owner(path: &Path) -> Option<(u32, u32)> {
    let entries = [&path.join(CLUSTER_NAME), path].map(fs::symlink_metadata);
    let owned = entries.into_iter().flatten().find(|entry| entry.uid() != 0)?;
    Some((owned.uid(), owned.gid()))
}

/// Acquires the lock file and writes our PID to it.
fn lock(dir: &Path) -> Result<File, EmbeddedError> {
    let path = dir.join(LOCK_NAME);
    let io_error = |err| match EmbeddedError::from_io("locking", &path, err) {
        EmbeddedError::DiskFull { .. } => EmbeddedError::DiskFull { dir: dir.to_owned() },
        other => other,
    };
    let mut options = OpenOptions::new();
    options.read(true).write(true).create(true).truncate(false);
    let is_new = !path.exists();
    let mut file = open_nofollow(&mut options, &path).map_err(io_error)?;
    if is_new && rustix::process::geteuid().is_root() {
        // Even if this command fails, the owner of the directory must be able to take the lock.
        let owner = fs::metadata(dir).map_err(io_error)?;
        fchown(&file, Some(owner.uid()), Some(owner.gid())).map_err(io_error)?;
    }
    let mut result = Ok(());
    wait_until(Instant::now() + LOCK_TIMEOUT, || {
        result = file.try_lock();
        !matches!(result, Err(fs::TryLockError::WouldBlock))
    });
    match result {
        Ok(()) => {}
        Err(fs::TryLockError::WouldBlock) => {
            return Err(EmbeddedError::Locked {
                dir: dir.to_owned(),
                holder: lock_holder(&mut file),
            });
        }
        Err(fs::TryLockError::Error(err)) => return Err(io_error(err)),
    }
    let written = file.set_len(0).and_then(|()| {
        file.rewind()?;
        writeln!(file, "{}", std::process::id())
    });
    if let Err(err) = written {
        // The PID is only used in error messages; the lock works without it.
        tracing::warn!(file = %path.display(), %err, "failed to write PID to lock file");
    }
    Ok(file)
}

/// Returns the PID in the lock file if that process is alive.
fn lock_holder(file: &mut File) -> Option<u32> {
    let mut text = String::new();
    file.take(32).read_to_string(&mut text).ok()?;
    let pid: u32 = text.trim().parse().ok()?;
    let process = super::process::ProcessId::new(pid)?;
    process.is_alive().then_some(pid)
}
