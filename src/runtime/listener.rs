//! A listening TCP or Unix socket registered with the runtime.

use std::io;

use socket2::{SockAddr, Socket};

use super::readiness::Readiness;

/// A non-blocking listening socket: wait until it is readable, then accept without waiting.
#[derive(Debug)]
pub struct Listener {
    socket: Socket,
    readiness: Readiness,
}

impl Listener {
    /// Makes `socket` non-blocking and registers it with this thread's runtime.
    ///
    /// # Errors
    /// The descriptor cannot be duplicated or registered.
    pub fn new(socket: Socket) -> io::Result<Listener> {
        socket.set_nonblocking(true)?;
        let readiness = Readiness::new(socket.try_clone()?.into())?;
        Ok(Listener { socket, readiness })
    }

    /// Waits until a connection can be accepted. Cancel-safe.
    pub async fn readable(&self) -> io::Result<()> {
        self.readiness.readable().await
    }

    /// Accepts a queued connection without blocking. Returns `None` if the queue is empty.
    pub fn accept(&self) -> io::Result<Option<(Socket, SockAddr)>> {
        match self.socket.accept() {
            Ok(accepted) => Ok(Some(accepted)),
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Stops listening immediately.
    pub fn close(self) {
        // The runtime may defer close(2), whereas shutdown(2) takes effect at once.
        let _ = self.socket.shutdown(std::net::Shutdown::Both);
    }
}
