//! Wake-ups between tasks on the same thread.

use std::cell::{Cell, RefCell};
use std::future::poll_fn;
use std::pin::{Pin, pin};
use std::task::{Context, Poll, Waker};
use std::time::Duration;

/// Single-threaded, single-waiter notification. A notification is stored until it is consumed, and
/// repeated notifications coalesce.
#[derive(Debug, Default)]
pub struct Notify {
    pending: Cell<bool>,
    waiter: RefCell<Option<Waker>>,
}

impl Notify {
    pub const fn new() -> Notify {
        Notify { pending: Cell::new(false), waiter: RefCell::new(None) }
    }

    /// Stores a notification and wakes the waiter, if any.
    pub fn notify(&self) {
        self.pending.set(true);
        let waiter = self.waiter.borrow_mut().take();
        if let Some(waiter) = waiter {
            waiter.wake();
        }
    }

    /// Consumes the stored notification, or registers the waker for the next one.
    pub fn poll_notified(&self, context: &mut Context<'_>) -> Poll<()> {
        if self.pending.replace(false) {
            return Poll::Ready(());
        }
        let mut waiter = self.waiter.borrow_mut();
        match &mut *waiter {
            Some(waker) => waker.clone_from(context.waker()),
            None => *waiter = Some(context.waker().clone()),
        }
        Poll::Pending
    }

    /// Waits for a notification and consumes it.
    pub async fn notified(&self) {
        poll_fn(|context| self.poll_notified(context)).await;
    }

    /// Like [`Notify::notified`], but returns false if `timeout` passes first.
    pub async fn notified_within(&self, timeout: Duration) -> bool {
        self.unless_notified(pin!(crate::sleep(timeout))).await.is_none()
    }

    /// Waits for `future`, or returns `None` at a notification, which takes precedence.
    #[inline]
    pub fn unless_notified<F: Future>(
        &self,
        mut future: Pin<&mut F>,
    ) -> impl Future<Output = Option<F::Output>> {
        poll_fn(move |context| match self.poll_notified(context) {
            Poll::Ready(()) => Poll::Ready(None),
            Poll::Pending => future.as_mut().poll(context).map(Some),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn notifications_are_stored_and_coalesced() {
        let notify = Notify::new();
        let mut context = Context::from_waker(Waker::noop());
        assert!(notify.poll_notified(&mut context).is_pending());
        notify.notify();
        notify.notify();
        assert!(notify.poll_notified(&mut context).is_ready());
        assert!(notify.poll_notified(&mut context).is_pending());
    }
}
