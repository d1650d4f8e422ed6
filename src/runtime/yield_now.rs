//! Cooperative yield for one full event-loop iteration.
//!
//! On epoll, I/O on a ready socket completes without suspending, so a busy connection could starve
//! the thread. Self-waking does not help, because timers do not fire while any task is runnable. A
//! yielding task therefore waits for a byte to pass through a socket pair, which forces the runtime
//! to poll the kernel.

use std::cell::{Cell, RefCell};
use std::future::poll_fn;
use std::io::{self, Write};
use std::os::unix::net::UnixStream;
use std::rc::Rc;
use std::task::{Poll, Waker};

use super::driver::spawn;
use super::notify::Notify;
use super::wake::WakeReader;

thread_local! {
    static STATE: RefCell<Option<Rc<YieldState>>> = const { RefCell::new(None) };
}

#[derive(Debug)]
struct YieldState {
    sender: UnixStream,
    /// Incremented each time the waiters are woken.
    count: Cell<u64>,
    waiters: RefCell<Vec<Waker>>,
    /// Notified when the kernel has been polled.
    is_due: Notify,
    /// Notified when the background task exits.
    ended: Notify,
}

/// Spawns the background task that resumes yielding tasks. Must be called inside the runtime,
/// before [`yield_now`].
pub(super) fn start() -> io::Result<()> {
    let (sender, socket) = UnixStream::pair()?;
    sender.set_nonblocking(true)?;
    let receiver = WakeReader::new(socket)?;
    let state = Rc::new(YieldState {
        sender,
        count: Cell::new(0),
        waiters: RefCell::default(),
        is_due: Notify::new(),
        ended: Notify::new(),
    });
    STATE.set(Some(Rc::clone(&state)));
    let resumer = Rc::clone(&state);
    spawn(async move {
        while receiver.wait().await {
            state.is_due.notify();
        }
        drop(receiver);
        state.ended.notify();
    });
    // With this second task, the waiters also follow the tasks that new input wakes indirectly, such
    // as the one that writes a call to its worker.
    spawn(async move {
        loop {
            resumer.is_due.notified().await;
            resumer.count.set(resumer.count.get() + 1);
            resumer.waiters.borrow_mut().drain(..).for_each(Waker::wake);
        }
    });
    Ok(())
}

/// Stops the background task. This takes one more loop iteration, which also submits deferred
/// operations such as socket closes before the runtime is dropped.
pub(super) async fn finish() {
    if let Some(state) = STATE.take() {
        let result = state.sender.shutdown(std::net::Shutdown::Both);
        if result.is_ok() {
            state.ended.notified().await;
        }
    }
}

/// Suspends until all other ready tasks have run and the kernel has been polled for I/O.
pub async fn yield_now() {
    let Some(state) = STATE.with_borrow(Clone::clone) else {
        // The runtime is shutting down and will discard this task.
        return std::future::pending().await;
    };
    let current = state.count.get();
    poll_fn(|context| {
        if state.count.get() != current {
            return Poll::Ready(());
        }
        let mut waiters = state.waiters.borrow_mut();
        if waiters.is_empty() {
            // The socket cannot fill up: only one byte is written per iteration.
            let written = (&state.sender).write_all(&[1]);
            assert!(written.is_ok(), "cannot write to the yield socket");
        }
        waiters.push(context.waker().clone());
        Poll::Pending
    })
    .await;
}
