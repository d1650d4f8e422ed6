//! Read readiness for sockets whose I/O is done outside the runtime.

use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;

use super::driver::{Driver, current};
#[cfg(feature = "glommio")]
use super::glommio;

/// A duplicate descriptor, registered with this thread's runtime only for polling.
#[derive(Debug)]
pub(super) enum Readiness {
    Monoio(monoio::net::UnixStream),
    #[cfg(feature = "glommio")]
    Glommio(glommio::Readiness),
}

impl Readiness {
    /// Registers `descriptor`, which must be non-blocking.
    pub(super) fn new(descriptor: OwnedFd) -> io::Result<Readiness> {
        match current() {
            Driver::Uring | Driver::Epoll => {
                // The socket type is irrelevant for polling.
                let socket = UnixStream::from(descriptor);
                Ok(Readiness::Monoio(monoio::net::UnixStream::from_std(socket)?))
            }
            #[cfg(feature = "glommio")]
            Driver::Glommio => Ok(Readiness::Glommio(glommio::Readiness::new(descriptor)?)),
        }
    }

    /// Waits until the descriptor is readable. Cancel-safe.
    pub(super) async fn readable(&self) -> io::Result<()> {
        match self {
            Readiness::Monoio(socket) => socket.readable(false).await,
            #[cfg(feature = "glommio")]
            Readiness::Glommio(readiness) => readiness.readable().await,
        }
    }
}
