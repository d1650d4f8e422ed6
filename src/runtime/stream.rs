//! A TCP or Unix stream with owned-buffer reads and writes on any driver.
//!
//! The drivers' TCP types serve both, because they only send, receive and poll on the descriptor.

use std::cell::{Cell, RefCell};
use std::io::{self, IoSlice};
use std::mem::DropGuard;
use std::net::{Shutdown, SocketAddr};
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, RawFd};

use bytes::BytesMut;
use monoio::buf::{Slice, SliceMut};
use monoio::io::{AsyncReadRent, AsyncWriteRent, CancelableAsyncReadRent, Canceller};
use monoio::net::TcpStream;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use socket2::SockRef;

use super::driver::{self, Driver};
#[cfg(feature = "glommio")]
use super::glommio;
use super::tls::TlsStream;

/// The most polls that io_uring may keep for one stream. A streamed response abandons a wait at
/// every part, so later waits are cancelled.
const ABANDONED_POLLS_MAX: u8 = 16;

/// A connected socket, with or without TLS. Only one read or write may be in flight; shutdown
/// and socket options are allowed at any time.
#[derive(Debug)]
pub struct Stream {
    socket: Socket,
    /// The descriptor that `socket` owns.
    descriptor: RawFd,
    /// Calls of [`Self::readable`] since the last input. io_uring keeps each dropped poll, and the
    /// descriptor, alive until data arrives. Cancelling all of them would cost about 5% of a shard's
    /// time under long polling.
    abandoned_polls: Cell<u8>,
}

#[derive(Debug)]
enum Socket {
    /// Borrowed for the duration of each operation.
    Monoio(RefCell<TcpStream>),
    #[cfg(feature = "glommio")]
    Glommio(glommio::Socket),
    /// Boxed, like its futures, to keep plain connections small.
    Tls(Box<TlsStream>),
}

impl Stream {
    /// Registers a connected socket with this thread's runtime.
    pub fn from_std(socket: std::net::TcpStream) -> io::Result<Stream> {
        let driver = driver::current();
        // io_uring returns EAGAIN for a non-blocking socket instead of waiting; epoll requires one.
        socket.set_nonblocking(driver == Driver::Epoll)?;
        let descriptor = socket.as_raw_fd();
        let socket = match driver {
            Driver::Uring | Driver::Epoll => {
                Socket::Monoio(RefCell::new(TcpStream::from_std(socket)?))
            }
            #[cfg(feature = "glommio")]
            Driver::Glommio => Socket::Glommio(glommio::Socket::from_std(socket)),
        };
        Ok(Stream { socket, descriptor, abandoned_polls: Cell::new(0) })
    }

    /// Encrypts all further reads and writes.
    pub fn with_tls(self, connection: rustls::Connection) -> Stream {
        Stream::from_tls(TlsStream::new(self, connection))
    }

    fn from_tls(tls: TlsStream) -> Stream {
        let descriptor = tls.plain().descriptor;
        Stream { socket: Socket::Tls(Box::new(tls)), descriptor, abandoned_polls: Cell::new(0) }
    }

    /// `None` for a Unix socket, or if the connection has been reset.
    pub fn peer_address(&self) -> Option<SocketAddr> {
        SockRef::from(self).peer_addr().ok()?.as_socket()
    }

    pub fn is_unix(&self) -> bool {
        SockRef::from(self).domain().is_ok_and(|domain| domain == socket2::Domain::UNIX)
    }

    pub fn tls(&self) -> Option<&TlsStream> {
        match &self.socket {
            Socket::Tls(tls) => Some(tls),
            _ => None,
        }
    }

    /// Returns a second stream for the same connection, so that one can read while the other
    /// writes.
    pub fn try_clone(&self) -> io::Result<Stream> {
        match self.tls() {
            Some(tls) => tls.try_clone().map(Stream::from_tls),
            None => Stream::from_std(self.as_fd().try_clone_to_owned()?.into()),
        }
    }

    /// Like [`Self::try_clone`], for a clone that outlives this stream. Input must have arrived since
    /// the last call of [`Self::readable`].
    pub fn hand_over(&self) -> io::Result<Stream> {
        self.abandoned_polls.set(0);
        if let Some(tls) = self.tls() {
            tls.plain().abandoned_polls.set(0);
        }
        self.try_clone()
    }

    /// Reads up to `bytes_max` bytes into the spare capacity of `buffer`. Returns 0 at EOF, and
    /// `Interrupted` if the data that arrived completes no TLS record.
    ///
    /// Not cancel-safe: shut the socket down to interrupt it.
    ///
    /// # Panics
    /// If `buffer` has no spare capacity.
    #[expect(clippy::await_holding_refcell_ref, reason = "asserts one operation at a time")]
    pub async fn read(
        &self,
        mut buffer: BytesMut,
        bytes_max: usize,
    ) -> (io::Result<usize>, BytesMut) {
        let start = buffer.len();
        let end = buffer.capacity().min(start.saturating_add(bytes_max));
        assert!(end > start, "read buffer has no spare capacity");
        // Not 0: if this read takes the input first, the polls remain for `drop` to complete.
        self.abandoned_polls.update(|count| count.min(1));
        match &self.socket {
            Socket::Monoio(socket) => {
                let mut socket = socket.borrow_mut();
                let (result, slice) = socket.read(SliceMut::new(buffer, start, end)).await;
                (result, slice.into_inner())
            }
            #[cfg(feature = "glommio")]
            Socket::Glommio(socket) => socket.read(buffer, end).await,
            Socket::Tls(tls) => {
                let result = Box::pin(tls.read(&mut buffer, end)).await;
                (result, buffer)
            }
        }
    }

    /// Writes once from `buffer[start..]` and returns the number of bytes written. Not cancel-safe.
    #[expect(clippy::await_holding_refcell_ref, reason = "asserts one operation at a time")]
    pub async fn write(&self, buffer: BytesMut, start: usize) -> (io::Result<usize>, BytesMut) {
        let end = buffer.len();
        assert!(start < end, "nothing to send");
        match &self.socket {
            Socket::Monoio(socket) => {
                let mut socket = socket.borrow_mut();
                let (result, slice) = socket.write(Slice::new(buffer, start, end)).await;
                (result, slice.into_inner())
            }
            #[cfg(feature = "glommio")]
            Socket::Glommio(socket) => socket.write(buffer, start).await,
            Socket::Tls(tls) => {
                let result = Box::pin(tls.write(&buffer[start..])).await;
                (result, buffer)
            }
        }
    }

    /// Like [`Self::write`], but a read may be in flight. Returns at least 1 on success.
    pub async fn send(&self, bytes: &[u8]) -> io::Result<usize> {
        match self.tls() {
            Some(tls) => Box::pin(tls.send(bytes)).await,
            None => self.send_plain(bytes).await,
        }
    }

    /// Writes as much as the socket accepts at once. Returns `None` if that is nothing, or the stream
    /// has TLS or an error. [`Self::send`] handles those cases.
    #[inline]
    pub fn try_send(&self, slices: &[IoSlice<'_>]) -> Option<usize> {
        const FLAGS: libc::c_int = libc::MSG_DONTWAIT | libc::MSG_NOSIGNAL;
        let socket = SockRef::from(self);
        match slices {
            _ if self.tls().is_some() => None,
            [bytes] => socket.send_with_flags(bytes, FLAGS).ok(),
            slices => socket.send_vectored_with_flags(slices, FLAGS).ok(),
        }
    }

    /// Bypasses the runtime unless the socket is full. Only then does it need a second descriptor.
    pub(super) async fn send_plain(&self, bytes: &[u8]) -> io::Result<usize> {
        const WAITING_BYTES_MAX: usize = 16 * 1024;
        match SockRef::from(self).send_with_flags(bytes, libc::MSG_DONTWAIT | libc::MSG_NOSIGNAL) {
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
            result => return result,
        }
        let buffer = BytesMut::from(&bytes[..bytes.len().min(WAITING_BYTES_MAX)]);
        match Box::pin(async { self.try_clone()?.write(buffer, 0).await.0 }).await {
            Ok(0) => Err(io::ErrorKind::WriteZero.into()),
            result => result,
        }
    }

    /// Writes all of `buffer`. After an error, part of it may have been sent.
    pub async fn write_all(&self, mut buffer: BytesMut) -> (io::Result<()>, BytesMut) {
        let mut sent = 0;
        while sent < buffer.len() {
            let (result, returned) = self.write(buffer, sent).await;
            buffer = returned;
            match result {
                Ok(0) => return (Err(io::ErrorKind::WriteZero.into()), buffer),
                Ok(count) => sent += count,
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => return (Err(error), buffer),
            }
        }
        (Ok(()), buffer)
    }

    /// Waits for data, EOF or a socket error. Cancel-safe.
    #[expect(clippy::await_holding_refcell_ref, reason = "asserts one operation at a time")]
    pub async fn readable(&self) -> io::Result<()> {
        let must_cancel = self.abandoned_polls.get() >= ABANDONED_POLLS_MAX && driver::is_uring();
        self.abandoned_polls.update(|count| count.saturating_add(1));
        let readable = match &self.socket {
            Socket::Monoio(socket) if must_cancel => Box::pin(self.read_nothing(socket)).await,
            Socket::Monoio(socket) => socket.borrow().readable(false).await,
            #[cfg(feature = "glommio")]
            Socket::Glommio(socket) => socket.readable().await,
            Socket::Tls(tls) => Box::pin(tls.readable()).await,
        };
        // The same event has completed any earlier abandoned polls.
        self.abandoned_polls.set(0);
        readable
    }

    /// Waits for input with a read of no bytes, because monoio can cancel a read but not a poll.
    #[expect(clippy::await_holding_refcell_ref, reason = "asserts one operation at a time")]
    async fn read_nothing(&self, socket: &RefCell<TcpStream>) -> io::Result<()> {
        let mut socket = socket.borrow_mut();
        let result = {
            let canceller = Canceller::new();
            let read = std::pin::pin!(socket.cancelable_read(Vec::new(), canceller.handle()));
            // Declared after `read` so that it runs first: a dropped read cannot be cancelled.
            // Skipped once the runtime has ended, because monoio would panic.
            let _cancel = DropGuard::new(canceller, |canceller| {
                if driver::is_uring() {
                    canceller.cancel();
                }
            });
            read.await.0.map(drop)
        };
        // Some kernels may end an empty read without input, and the caller would then block in `read`.
        if self.poll_now(PollFlags::IN).is_empty() { socket.readable(false).await } else { result }
    }

    /// Returns the events that are pending, or none after an error.
    fn poll_now(&self, events: PollFlags) -> PollFlags {
        let mut sockets = [PollFd::new(self, events)];
        let _ = poll(&mut sockets, Some(&Timespec { tv_sec: 0, tv_nsec: 0 }));
        sockets[0].revents()
    }

    /// Whether the peer has closed the connection, even if input is unread. Does not block.
    pub fn peer_state(&self) -> PeerState {
        let events = self.poll_now(PollFlags::RDHUP);
        if events.intersects(PollFlags::ERR | PollFlags::HUP) {
            PeerState::Disconnected
        } else if events.contains(PollFlags::RDHUP) {
            PeerState::HalfClosed
        } else {
            PeerState::Open
        }
    }

    /// Makes reads, including one in flight, return any buffered data and then EOF.
    pub fn shutdown_read(&self) {
        self.shutdown(Shutdown::Read);
    }

    /// Sends FIN after the data already written.
    pub fn shutdown_write(&self) {
        self.shutdown(Shutdown::Write);
    }

    /// Shuts down both directions, completing any operation in flight.
    pub fn shutdown_both(&self) {
        self.shutdown(Shutdown::Both);
    }

    /// Like [`Self::shutdown_both`], but also makes close send RST and discard unsent data. A Unix
    /// socket has no unsent data: the peer can still read all that was written.
    pub fn abort(&self) {
        let _ = SockRef::from(self).set_linger(Some(std::time::Duration::ZERO));
        self.shutdown_both();
    }

    /// Makes writes wait while the kernel holds more than `bytes` that it has not sent. Data in
    /// flight does not count, so this does not limit throughput.
    pub fn limit_unsent(&self, bytes: u32) {
        let _ = SockRef::from(self).set_tcp_notsent_lowat(bytes);
    }

    fn shutdown(&self, how: Shutdown) {
        // Fails only if the connection is already dead, which the next operation reports.
        let _ = SockRef::from(self).shutdown(how);
    }
}

/// The result of [`Stream::peer_state`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PeerState {
    Open,
    /// The peer has sent FIN, and may still be reading.
    HalfClosed,
    Disconnected,
}

impl Drop for Stream {
    fn drop(&mut self) {
        if self.abandoned_polls.get() > 0 {
            // Complete the polls, which would keep the socket open until the peer sends data.
            self.shutdown_both();
        }
    }
}

impl AsFd for Stream {
    #[expect(unsafe_code, reason = "the runtime's socket exposes only a raw descriptor")]
    fn as_fd(&self) -> BorrowedFd<'_> {
        // SAFETY: `socket` owns the descriptor, is never replaced or taken out, and closes it only
        // when `self`, which the result borrows, is dropped.
        unsafe { BorrowedFd::borrow_raw(self.descriptor) }
    }
}

#[cfg(test)]
mod tests {
    use std::future::poll_fn;
    use std::net::TcpListener;
    use std::task::Poll;

    use super::*;
    use crate::{self as runtime, IoChoice};

    /// A runtime drops the tasks that were still ready to run when it ended.
    #[test]
    fn wait_can_be_dropped_after_its_runtime_has_ended() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let socket = std::net::TcpStream::connect(listener.local_addr().unwrap()).unwrap();
        let mut wait = Box::pin(async {
            let stream = Stream::from_std(socket).unwrap();
            stream.abandoned_polls.set(ABANDONED_POLLS_MAX);
            stream.readable().await
        });
        let start = poll_fn(|context| Poll::Ready(wait.as_mut().poll(context)));
        assert!(runtime::run(IoChoice::Auto, |_| start).unwrap().is_pending());
        drop(wait);
    }
}
