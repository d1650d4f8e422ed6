//! The optional glommio backend, with one executor and three io_uring instances per thread.
//!
//! glommio sockets are readiness-based and never lend a buffer to the kernel, so all waits are
//! cancel-safe. A self-waking task delays I/O polling until its time slice ends.

use std::cell::{Cell, RefCell};
use std::future::{Future, poll_fn};
use std::io;
use std::os::fd::{AsRawFd, OwnedFd, RawFd};
use std::os::unix::net::UnixStream;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::BytesMut;
use futures_io::{AsyncRead, AsyncWrite};
use glommio::net::TcpStream;
use glommio::timer::Timer;
use glommio::{LocalExecutor, LocalExecutorBuilder, Placement};
use rustix::process::{Resource, getrlimit};
use socket2_glommio as socket2;

use super::probe::probe_operations;

/// Submission queue depth. It does not limit the number of sockets: excess operations go into the
/// next submission.
const RING_ENTRIES: usize = 128;

/// Buffer pool for direct file I/O, which is unused, so this is glommio's minimum. It is locked in
/// memory if the limit allows.
const IO_MEMORY_BYTES: usize = 64 * 1024;

/// Minimum `RLIMIT_MEMLOCK` that glommio requires.
const LOCKED_BYTES_MIN: u64 = 512 * 1024;

/// Maximum size of one read, which limits the cost of zeroing the buffer first.
const READ_BYTES_MAX: usize = 64 * 1024;

/// Arbitrary initial duration of the timer in [`poll_io`].
const POLL_TIMER: Duration = Duration::from_secs(1);

/// Effectively disables preemption, which is unnecessary because tasks yield. If this timer fires
/// before the first task of an iteration has run, as after a scheduling stall, glommio goes to
/// sleep although tasks are runnable.
const PREEMPT_TIMER: Duration = Duration::from_secs(24 * 60 * 60);

/// Builds an executor for the calling thread without changing its CPU affinity.
pub(super) fn build() -> io::Result<LocalExecutor> {
    check_locked_memory()?;
    // glommio panics if io_uring is unavailable.
    probe_operations(&io_uring::IoUring::builder())?;
    LocalExecutorBuilder::new(Placement::Unbound)
        .ring_depth(RING_ENTRIES)
        .preempt_timer(PREEMPT_TIMER)
        .io_memory(IO_MEMORY_BYTES)
        .make()
        .map_err(io::Error::from)
}

/// Duplicates glommio's own check in order to report a remedy.
fn check_locked_memory() -> io::Result<()> {
    let Some(limit) = getrlimit(Resource::Memlock).current else {
        return Ok(());
    };
    if limit >= LOCKED_BYTES_MIN {
        return Ok(());
    }
    let text = format!(
        "it needs {} KiB of locked memory but the limit is {} KiB; raise it with `ulimit -l` \
         or systemd's LimitMEMLOCK",
        LOCKED_BYTES_MIN / 1024,
        limit / 1024
    );
    Err(io::Error::new(io::ErrorKind::OutOfMemory, text))
}

/// Spawns a detached task without polling it during this call.
pub(super) fn spawn(task: impl Future<Output = ()> + 'static) {
    let executor = glommio::executor();
    let queue = executor.current_task_queue();
    let spawned = executor.spawn_local_into(task, queue);
    drop(spawned.expect("current task queue exists").detach());
}

pub(super) async fn sleep(duration: Duration) {
    glommio::timer::sleep(duration).await;
}

/// Runs all other ready tasks and polls for I/O, without sleeping.
pub(super) async fn poll_io() {
    let mut timer = Timer::new(POLL_TIMER);
    let mut is_due = false;
    poll_fn(|context| {
        let polled = Pin::new(&mut timer).poll(context).map(drop);
        if !is_due {
            is_due = true;
            // Expire the timer only after registration; otherwise it would bypass the reactor.
            timer.reset(Duration::ZERO);
        }
        polled
    })
    .await;
}

#[derive(Debug)]
pub(super) struct Socket(RefCell<TcpStream>);

impl Socket {
    /// Registers a connected socket with this thread's executor.
    pub(super) fn from_std(socket: std::net::TcpStream) -> Socket {
        let socket = socket2::Socket::from(socket);
        Socket(RefCell::new(TcpStream::from(socket)))
    }

    /// Reads once, appending to `buffer` up to a total length of `end`.
    pub(super) async fn read(
        &self,
        mut buffer: BytesMut,
        end: usize,
    ) -> (io::Result<usize>, BytesMut) {
        let start = buffer.len();
        buffer.resize(end.min(start + READ_BYTES_MAX), 0);
        let result = poll_fn(|context| self.poll_read(context, &mut buffer[start..])).await;
        buffer.truncate(start + result.as_ref().unwrap_or(&0));
        (result, buffer)
    }

    /// Writes once from `buffer[start..]`.
    pub(super) async fn write(
        &self,
        buffer: BytesMut,
        start: usize,
    ) -> (io::Result<usize>, BytesMut) {
        let result = poll_fn(|context| {
            let mut socket = self.0.borrow_mut();
            Pin::new(&mut *socket).poll_write(context, &buffer[start..])
        })
        .await;
        (result, buffer)
    }

    /// Waits for data or EOF.
    pub(super) async fn readable(&self) -> io::Result<()> {
        // A zero-length recv(2) returns EAGAIN until the socket is readable.
        poll_fn(|context| self.poll_read(context, &mut []).map_ok(drop)).await
    }

    fn poll_read(&self, context: &mut Context<'_>, bytes: &mut [u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut *self.0.borrow_mut()).poll_read(context, bytes)
    }
}

impl AsRawFd for Socket {
    fn as_raw_fd(&self) -> RawFd {
        self.0.borrow().as_raw_fd()
    }
}

/// Read readiness for an arbitrary socket descriptor.
#[derive(Debug)]
pub(super) struct Readiness {
    descriptor: OwnedFd,
    watch: RefCell<TcpStream>,
    /// `watch` has reported readiness once and must be recreated.
    needs_rearm: Cell<bool>,
}

impl Readiness {
    pub(super) fn new(descriptor: OwnedFd) -> io::Result<Readiness> {
        let watch = RefCell::new(watch(&descriptor)?);
        Ok(Readiness { descriptor, watch, needs_rearm: Cell::new(false) })
    }

    pub(super) async fn readable(&self) -> io::Result<()> {
        if self.needs_rearm.replace(false) {
            *self.watch.borrow_mut() = watch(&self.descriptor)?;
        }
        let received = poll_fn(|context| {
            let mut watch = self.watch.borrow_mut();
            Pin::new(&mut *watch).poll_read(context, &mut [])
        });
        match received.await {
            Ok(_) => Ok(()),
            // A listening TCP or Unix socket. glommio waits for readiness only before the first read.
            Err(error) if matches!(error.raw_os_error(), Some(libc::ENOTCONN | libc::EINVAL)) => {
                self.needs_rearm.set(true);
                Ok(())
            }
            Err(error) => Err(error),
        }
    }
}

/// Wraps a duplicate of `descriptor` in a `TcpStream`, since glommio has no generic readiness API.
fn watch(descriptor: &OwnedFd) -> io::Result<TcpStream> {
    let socket = UnixStream::from(descriptor.try_clone()?);
    Ok(TcpStream::from(socket2::Socket::from(socket)))
}
