//! Errors of embedded PostgreSQL. The messages are written for operators and include a remedy where
//! one is known.

use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use crate::database_kind::{DatabaseKind, KindRecord};

#[derive(Debug, thiserror::Error)]
pub enum EmbeddedError {
    #[error(
        "QUEEN_PG_BIN={} contains no {program} executable; set it to the directory of initdb and \
         postgres, or unset it to search for them", .dir.display()
    )]
    BinaryNotFound { dir: PathBuf, program: &'static str },
    #[error(
        "PostgreSQL cannot run as root, and /etc/passwd has neither `postgres` nor `nobody`; create \
         one of these users or run the broker as a non-root user"
    )]
    NoAccount,
    #[error(
        "initdb needs a name for user id {uid}, which has no entry in /etc/passwd; add one, install \
         the package libnss-wrapper or nss_wrapper, or set DATABASE_URL to use an external server"
    )]
    UnknownUser { uid: u32 },
    #[error(
        "PostgreSQL runs as user {account} and cannot access the data directory {} because it cannot \
         enter {}; grant access (chmod o+x) or change QUEEN_DATA_DIR",
        .dir.display(), .blocked_at.display()
    )]
    Inaccessible {
        dir: PathBuf,
        /// The topmost ancestor that the user cannot enter.
        blocked_at: PathBuf,
        account: String,
    },
    #[error(
        "{operation} {}: {err}; fix the path or its permissions, or change QUEEN_DATA_DIR",
        .path.display()
    )]
    Io {
        /// A verb such as "writing".
        operation: &'static str,
        path: PathBuf,
        err: io::Error,
    },
    #[error(
        "the data directory {} is in use by another broker{}; stop it or change QUEEN_DATA_DIR",
        .dir.display(), pid_suffix(*.holder)
    )]
    Locked {
        dir: PathBuf,
        /// PID of the other broker, if known.
        holder: Option<u32>,
    },
    #[error(
        "{} is owned by user id {owner}, but PostgreSQL would run as {account}; change the owner \
         (chown -R {account}) or run the broker as that user", .cluster.display()
    )]
    WrongOwner { cluster: PathBuf, owner: u32, account: String },
    #[error(
        "{} is not a PostgreSQL cluster (PG_VERSION is missing); move it or change QUEEN_DATA_DIR",
        .cluster.display()
    )]
    NotACluster { cluster: PathBuf },
    #[error(
        "the data directory {} belongs to an external database; set DATABASE_URL or PG_HOST, which \
         sudo does not pass on. To use an embedded database instead, delete {}",
        .dir.display(), KindRecord::of_data_dir(.dir).path(DatabaseKind::External).display()
    )]
    BelongsToExternal { dir: PathBuf },
    #[error(
        "the data directory {} belongs to an embedded database, but its `cluster` is missing; put \
         it back, or run `queen restore`. To start with an empty database, delete {}",
        .dir.display(), KindRecord::of_data_dir(.dir).path(DatabaseKind::Embedded).display()
    )]
    ClusterMissing { dir: PathBuf },
    #[error(
        "{} is from a restore that has not finished; run `queen restore` again",
        .cluster.display()
    )]
    RestoreUnfinished { cluster: PathBuf },
    #[error(
        "{} was created by PostgreSQL {required}, but only {found} was found; install PostgreSQL \
         {required} or point QUEEN_PG_BIN at it, which a major upgrade also needs (see \
         docs/operations/postgresql.md)",
        .cluster.display()
    )]
    VersionMismatch { cluster: PathBuf, required: String, found: String },
    #[error(
        "cannot run {} as user {account}: {err}; install PostgreSQL where that user can access \
         it, or change QUEEN_PG_BIN", .program.display()
    )]
    SpawnFailed { program: PathBuf, account: String, err: io::Error },
    #[error(
        "cannot create a PostgreSQL socket directory in {tried}: {err}; make one of them writable"
    )]
    NoSocketDir { tried: String, err: io::Error },
    #[error("initdb could not create a cluster in {}: {output}", .dir.display())]
    CreationFailed { dir: PathBuf, output: String },
    #[error("PostgreSQL did not start ({status}); from {}: {lines}", .log.display())]
    StartFailed { status: String, log: PathBuf, lines: String },
    #[error("PostgreSQL rejected the connection: {response}; see {}", .log.display())]
    Rejected {
        /// SQLSTATE and message.
        response: String,
        log: PathBuf,
    },
    #[error(
        "{program} made no progress for {} s; from {}: {lines}", .waited.as_secs(), .log.display()
    )]
    Stalled { program: &'static str, waited: Duration, log: PathBuf, lines: String },
    #[error(
        "the disk containing {} is full; free some space (a new cluster needs about 50 MB) or move \
         QUEEN_DATA_DIR to another disk", .dir.display()
    )]
    DiskFull { dir: PathBuf },
    #[error("PostgreSQL startup was cancelled because the broker is shutting down")]
    Cancelled,
}

fn pid_suffix(holder: Option<u32>) -> String {
    holder.map(|pid| format!(" (process {pid})")).unwrap_or_default()
}

impl EmbeddedError {
    /// Wraps an I/O error, reporting a full disk or exceeded quota as `DiskFull`.
    pub(super) fn from_io(operation: &'static str, path: &Path, err: io::Error) -> EmbeddedError {
        match err.kind() {
            io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded => {
                EmbeddedError::DiskFull { dir: path.to_owned() }
            }
            _ => EmbeddedError::Io { operation, path: path.to_owned(), err },
        }
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;

    #[test]
    fn detects_full_disk() {
        let path = Path::new("/data");
        let full = EmbeddedError::from_io("writing", path, io::ErrorKind::StorageFull.into());
        assert_matches!(full, EmbeddedError::DiskFull { .. });
        let text = full.to_string();
        assert!(text.contains("/data") && text.contains("free some space"), "{text}");
        let other = EmbeddedError::from_io("writing", path, io::ErrorKind::PermissionDenied.into());
        assert!(other.to_string().starts_with("writing /data: permission"), "{other}");
    }

    #[test]
    fn lock_error_includes_pid() {
        let text = |holder| {
            let dir = PathBuf::from("/data");
            EmbeddedError::Locked { dir, holder }.to_string()
        };
        assert!(text(Some(7)).contains("another broker (process 7); stop"));
        assert!(text(None).contains("another broker; stop"));
    }
}
