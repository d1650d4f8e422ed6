//! Creates and removes the file of the listening Unix socket.
//!
//! A socket file outlives a killed process, and a refused connection is the only sign of that. A
//! socket that is bound but not yet listening refuses too, so starting brokers take a lock.
//! A stopping broker needs none: it removes the file while it still listens, when no other broker
//! would replace it.

use std::fs::{self, File, Permissions, TryLockError};
use std::io::{self, ErrorKind};
use std::os::fd::AsFd;
use std::os::unix::fs::{FileTypeExt, MetadataExt, OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};

use nix::libc::O_NOFOLLOW;
use socket2::{Domain, SockAddr, Socket, Type};

use super::listener::{ListenError, retry_while_in_use};

/// Only the owner and the group may connect.
const SOCKET_MODE: u32 = 0o660;

/// A listening Unix socket. Dropping it removes its file, unless that has been replaced.
#[derive(Debug)]
pub struct UnixSocket {
    // Declared first, so that it is dropped while the socket is open.
    _file: OwnedPath,
    socket: Socket,
}

impl UnixSocket {
    /// Checks that `path` is free, without reserving it. Removes a stale socket.
    ///
    /// # Errors
    /// As for [`Self::bind`].
    pub fn probe(path: &Path) -> Result<(), ListenError> {
        with_free_path(path, || Ok(()))
    }

    /// Listens at `path`, with mode 0660. Replaces a socket on which no process listens.
    ///
    /// # Errors
    /// Another process listens there, the path is another kind of file, or its directory is missing
    /// or not writable.
    pub fn bind(path: &Path, backlog: u32) -> Result<UnixSocket, ListenError> {
        with_free_path(path, || {
            let socket = Socket::new(Domain::UNIX, Type::STREAM, None)?;
            // Linux creates the file with the socket's own mode, less the umask.
            let mode = Permissions::from_mode(SOCKET_MODE);
            File::from(socket.as_fd().try_clone_to_owned()?).set_permissions(mode.clone())?;
            socket.bind(&SockAddr::unix(path)?)?;
            let file = OwnedPath::new(path, &fs::symlink_metadata(path)?);
            fs::set_permissions(path, mode)?;
            socket.listen(i32::try_from(backlog).unwrap_or(i32::MAX))?;
            Ok(UnixSocket { _file: file, socket })
        })
    }

    pub(super) fn try_clone(&self) -> io::Result<Socket> {
        self.socket.try_clone()
    }
}

/// Runs `action` while nothing is at `path`, and no other broker can create a socket there.
fn with_free_path<T>(path: &Path, action: impl Fn() -> io::Result<T>) -> Result<T, ListenError> {
    let result = retry_while_in_use(|| {
        let _lock = StartLock::acquire(path)?;
        remove_stale_socket(path)?;
        action()
    });
    let path = path.to_owned();
    result.map_err(|source| match source.kind() {
        ErrorKind::AddrInUse => ListenError::SocketInUse { path },
        ErrorKind::NotFound => {
            let source = io::Error::other("its directory does not exist; create it first");
            ListenError::Socket { path, source }
        }
        _ => ListenError::Socket { path, source },
    })
}

fn remove_stale_socket(path: &Path) -> io::Result<()> {
    let remove = || {
        if !fs::symlink_metadata(path)?.file_type().is_socket() {
            return Err(io::Error::other("it is not a socket; remove it, or choose another path"));
        }
        let client = Socket::new(Domain::UNIX, Type::STREAM.nonblocking(), None)?;
        match client.connect(&SockAddr::unix(path)?) {
            Err(error) if error.kind() == ErrorKind::ConnectionRefused => fs::remove_file(path),
            Err(error) if error.kind() == ErrorKind::PermissionDenied => Err(io::Error::other(
                "it is the socket of another user; remove it if `ss -lxp` shows no listener",
            )),
            // `WouldBlock` means a listener with a full backlog.
            Err(error) if error.kind() != ErrorKind::WouldBlock => Err(error),
            _ => Err(ErrorKind::AddrInUse.into()),
        }
    };
    match remove() {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        result => result,
    }
}

/// An exclusive lock on the file `SOCKET.queen-lock`, which is removed with the lock. The directory cannot
/// serve as the lock, because any user who may read it could then block startup.
struct StartLock {
    // Declared first, so that it is removed before the lock is released.
    _path: OwnedPath,
    _file: File,
}

impl StartLock {
    /// Fails with `AddrInUse` if another process has or has just had the lock.
    fn acquire(socket_path: &Path) -> io::Result<StartLock> {
        let path = socket_path.with_added_extension("queen-lock");
        let mut options = File::options();
        options.read(true).write(true).create(true).mode(0o600).custom_flags(O_NOFOLLOW);
        let file = options.open(&path).map_err(|error| {
            io::Error::new(error.kind(), format!("cannot create {}: {error}", path.display()))
        })?;
        let metadata = file.metadata()?;
        if !metadata.is_file() || metadata.len() > 0 {
            let text = format!("{} belongs to another program", path.display());
            return Err(io::Error::other(text));
        }
        match file.try_lock() {
            Err(TryLockError::Error(error)) => Err(error),
            // The previous holder may have removed the file since it was opened.
            Ok(()) if is_at(&path, file_id(&metadata)) => {
                Ok(StartLock { _path: OwnedPath::new(&path, &metadata), _file: file })
            }
            _ => Err(ErrorKind::AddrInUse.into()),
        }
    }
}

/// Removes a file when dropped, unless the path names another by then. The file must still be open,
/// or its inode number could have been reused.
#[derive(Debug)]
struct OwnedPath {
    path: PathBuf,
    id: FileId,
}

impl OwnedPath {
    fn new(path: &Path, metadata: &fs::Metadata) -> OwnedPath {
        OwnedPath { path: path.to_owned(), id: file_id(metadata) }
    }
}

impl Drop for OwnedPath {
    fn drop(&mut self) {
        if is_at(&self.path, self.id)
            && let Err(error) = fs::remove_file(&self.path)
        {
            tracing::warn!(%error, "cannot remove {}", self.path.display());
        }
    }
}

/// The device and the inode number.
type FileId = (u64, u64);

fn file_id(metadata: &fs::Metadata) -> FileId {
    (metadata.dev(), metadata.ino())
}

fn is_at(path: &Path, id: FileId) -> bool {
    fs::symlink_metadata(path).is_ok_and(|metadata| file_id(&metadata) == id)
}
