//! Cross-thread wake-ups over a Unix socket pair.

use std::cell::Cell;
use std::io::{self, ErrorKind, Read, Write};
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::sync::Arc;

use bytes::BytesMut;

use super::Stream;
use super::readiness::Readiness;

/// Wakes the thread that owns the matching [`WakeReceiver`]. Can be cloned and used from any
/// thread.
#[derive(Clone, Debug)]
pub struct Notifier {
    socket: Arc<UnixStream>,
}

impl Notifier {
    /// Returns a notifier and the socket to pass to [`WakeReceiver::new`] on the target thread.
    ///
    /// # Errors
    /// The socket pair cannot be created.
    pub fn pair() -> io::Result<(Notifier, UnixStream)> {
        let (socket, receiver) = UnixStream::pair()?;
        socket.set_nonblocking(true)?;
        let notifier = Notifier { socket: Arc::new(socket) };
        Ok((notifier, receiver))
    }

    /// Wakes the receiver, if it still exists. Never blocks: a full socket means that a wake-up is
    /// already pending.
    ///
    /// # Panics
    /// On any other write error, because a lost wake-up would hang the receiving thread.
    pub fn wake(&self) {
        loop {
            match (&*self.socket).write(&[1]).map_err(|error| error.kind()) {
                Err(ErrorKind::Interrupted) => {}
                Ok(_)
                | Err(ErrorKind::WouldBlock | ErrorKind::BrokenPipe | ErrorKind::ConnectionReset) =>
                {
                    return;
                }
                Err(kind) => panic!("cannot write to wake-up socket: {kind}"),
            }
        }
    }
}

/// Receives wake-ups from a [`Notifier`] or a signal handler.
#[derive(Debug)]
pub struct WakeReceiver {
    socket: UnixStream,
    readiness: Readiness,
}

impl WakeReceiver {
    /// Makes `socket` non-blocking and registers it with this thread's runtime.
    ///
    /// # Errors
    /// The descriptor cannot be duplicated or registered.
    pub fn new(socket: UnixStream) -> io::Result<WakeReceiver> {
        socket.set_nonblocking(true)?;
        let readiness = Readiness::new(socket.try_clone()?.into())?;
        Ok(WakeReceiver { socket, readiness })
    }

    /// Waits for a wake-up. Returns the number of bytes consumed, or 0 if the sender has closed.
    /// Cancel-safe.
    ///
    /// # Errors
    /// Polling or reading the socket failed.
    pub async fn wait(&self) -> io::Result<usize> {
        let mut sink = [0; 64];
        loop {
            self.readiness.readable().await?;
            match (&self.socket).read(&mut sink) {
                Err(error) if error.kind() == ErrorKind::WouldBlock => {}
                Err(error) if error.kind() == ErrorKind::Interrupted => {}
                result => return result,
            }
        }
    }
}

/// Like [`WakeReceiver`], for a task that never stops waiting. On io_uring, a wake-up then needs no
/// system call to read it.
pub struct WakeReader {
    stream: Stream,
    buffer: Cell<BytesMut>,
}

impl WakeReader {
    /// # Errors
    /// The socket cannot be registered with this thread's runtime.
    pub fn new(socket: UnixStream) -> io::Result<WakeReader> {
        // The socket type is irrelevant for reading.
        let stream = Stream::from_std(OwnedFd::from(socket).into())?;
        Ok(WakeReader { stream, buffer: Cell::new(BytesMut::with_capacity(64)) })
    }

    /// Waits for a wake-up. Returns `false` if the sender has closed or reading has failed. Not
    /// cancel-safe.
    pub async fn wait(&self) -> bool {
        let (result, mut buffer) = self.stream.read(self.buffer.take(), usize::MAX).await;
        buffer.clear();
        self.buffer.set(buffer);
        result.map_or_else(|error| error.kind() == ErrorKind::Interrupted, |count| count > 0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clones_wake_the_same_receiver() {
        let (notifier, mut receiver) = Notifier::pair().expect("a socket pair");
        let clone = notifier.clone();
        std::thread::spawn(move || clone.wake()).join().expect("notifier thread");
        notifier.wake();
        let mut bytes = [0; 2];
        receiver.read_exact(&mut bytes).expect("two wake-ups");
        assert_eq!(bytes, [1; 2]);
    }

    #[test]
    fn full_socket_does_not_block() {
        let (notifier, mut receiver) = Notifier::pair().expect("a socket pair");
        while (&*notifier.socket).write(&[1; 4096]).is_ok() {}
        notifier.wake();
        receiver.read_exact(&mut [0]).expect("a wake-up");
    }

    #[test]
    fn closed_receiver_is_ignored() {
        let (notifier, receiver) = Notifier::pair().expect("a socket pair");
        notifier.wake();
        drop(receiver);
        notifier.wake();
    }
}
