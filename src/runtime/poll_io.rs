//! Non-blocking I/O poll, used for busy-polling.
//!
//! A self-waking task is not enough: while any task is runnable, the runtime neither fires timers
//! nor enters the kernel to collect io_uring completions. Instead the task waits for an
//! always-writable socket, which completes immediately but only through the kernel.

use std::cell::RefCell;
use std::io;
use std::os::unix::net::UnixStream;
use std::rc::Rc;

use super::driver::{Driver, current};
use super::yield_now::yield_now;

thread_local! {
    static WRITABLE: RefCell<Option<Rc<Writable>>> = const { RefCell::new(None) };
}

/// A socket pair that is never written to, and so is always writable.
#[derive(Debug)]
struct Writable {
    stream: monoio::net::UnixStream,
    _peer: UnixStream,
}

/// Creates the socket pair if the driver needs it. Must be called inside the runtime.
pub(super) fn start() -> io::Result<()> {
    if current() != Driver::Uring {
        return Ok(());
    }
    let (socket, peer) = UnixStream::pair()?;
    socket.set_nonblocking(true)?;
    let stream = monoio::net::UnixStream::from_std(socket)?;
    WRITABLE.set(Some(Rc::new(Writable { stream, _peer: peer })));
    Ok(())
}

/// Drops the socket, which must not outlive the runtime.
pub(super) fn finish() {
    WRITABLE.set(None);
}

/// Runs all other ready tasks and polls the kernel for I/O events, without sleeping.
pub async fn poll_io() {
    match current() {
        Driver::Uring => {}
        // The epoll driver caches readiness, so waiting for writability would skip the kernel.
        Driver::Epoll => return yield_now().await,
        #[cfg(feature = "glommio")]
        Driver::Glommio => return super::glommio::poll_io().await,
    }
    let Some(socket) = WRITABLE.with_borrow(Clone::clone) else {
        // The runtime is shutting down and will discard this task.
        return std::future::pending().await;
    };
    let writable = socket.stream.writable(false).await;
    assert!(writable.is_ok(), "polling the always-writable socket failed");
}
