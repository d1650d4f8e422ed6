//! A private temporary directory for the server's Unix socket. The data directory is not used,
//! because its path may exceed the length limit for sockets.

use std::fs::{self, DirBuilder};
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{DirBuilderExt, MetadataExt};
use std::path::{Path, PathBuf};

use super::account::Account;
use super::error::EmbeddedError;

/// Size of `sun_path` in unix(7), excluding the terminator.
const SOCKET_PATH_BYTES_MAX: usize = 107;

const TEMP_DIRS: [&str; 3] = ["/tmp", "/var/tmp", "/dev/shm"];

const NAME_PREFIX: &str = "queen-";

pub(super) fn socket_path(dir: &Path, port: u16) -> PathBuf {
    dir.join(format!(".s.PGSQL.{port}"))
}

/// Returns the candidate parent directories in order of preference. A systemd service's runtime
/// directory comes first, because tools such as `queen backup` cannot reach the service's private
/// `/tmp`.
fn parent_dirs() -> Vec<String> {
    let runtime_dirs = std::env::var("RUNTIME_DIRECTORY").unwrap_or_default();
    let runtime_dirs = runtime_dirs.split(':').filter(|dir| dir.starts_with('/'));
    runtime_dirs.chain(TEMP_DIRS).map(String::from).collect()
}

/// Creates a directory that only `account` can access.
pub(super) fn create(account: &Account) -> Result<PathBuf, EmbeddedError> {
    let mut last_error = io::Error::from(io::ErrorKind::NotFound);
    let parents = parent_dirs();
    for parent in &parents {
        let name = format!("{NAME_PREFIX}{}", uuid::Uuid::new_v4().simple());
        let path = Path::new(parent).join(name);
        let bytes = socket_path(&path, super::PORT).as_os_str().as_bytes().len();
        if bytes > SOCKET_PATH_BYTES_MAX {
            continue;
        }
        // Fails if the path exists, so another user cannot plant the directory.
        let created = DirBuilder::new().mode(0o700).create(&path);
        match created.and_then(|()| account.chown(&path)) {
            Ok(()) => return Ok(path),
            Err(err) => last_error = err,
        }
    }
    Err(EmbeddedError::NoSocketDir { tried: parents.join(", "), err: last_error })
}

/// Removes a socket directory. The path may come from an untrusted file, so anything that does not
/// look like a result of [`create`] is left alone.
pub(super) fn remove(dir: &Path, account: &Account) {
    let name = dir.file_name().unwrap_or_default().to_string_lossy();
    let metadata = fs::symlink_metadata(dir);
    let is_owned = metadata.is_ok_and(|entry| entry.is_dir() && entry.uid() == account.uid);
    let has_known_parent =
        parent_dirs().iter().any(|parent| dir.parent() == Some(Path::new(parent)));
    if !is_owned || !has_known_parent || !name.starts_with(NAME_PREFIX) {
        return;
    }
    let socket = socket_path(dir, super::PORT);
    let mut lock = socket.clone().into_os_string();
    lock.push(".lock");
    for file in [socket, PathBuf::from(lock)] {
        if let Err(err) = fs::remove_file(&file)
            && err.kind() != io::ErrorKind::NotFound
        {
            tracing::debug!(file = %file.display(), %err, "failed to remove socket file");
        }
    }
    if let Err(err) = fs::remove_dir(dir) {
        tracing::debug!(dir = %dir.display(), %err, "failed to remove socket directory");
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::PermissionsExt;

    #[test]
    fn creates_and_removes_private_directory() {
        let account = Account::choose(None).unwrap();
        let dir = create(&account).unwrap();
        let metadata = fs::symlink_metadata(&dir).unwrap();
        assert_eq!(metadata.permissions().mode() & 0o777, 0o700);
        assert_eq!(metadata.uid(), account.uid);
        fs::write(socket_path(&dir, crate::embedded::PORT), "").unwrap();
        remove(&dir, &account);
        assert!(!dir.exists());
    }

    #[test]
    fn keeps_unrelated_directories() {
        let account = Account::choose(None).unwrap();
        let path = std::env::temp_dir().join(format!("other-{}", uuid::Uuid::new_v4()));
        fs::create_dir(&path).unwrap();
        remove(&path, &account);
        assert!(path.exists());
        fs::remove_dir(&path).unwrap();
    }
}
