//! The handler that the current thread is running, whose deadline and cancellation its calls inherit.
//!
//! A task that a handler spawns is polled outside it, and inherits nothing.

use std::cell::RefCell;

use tokio::sync::watch;
use tokio::time::Instant;

use crate::Error;

thread_local! {
    static CURRENT: RefCell<Option<Parent>> = const { RefCell::new(None) };
}

pub(crate) struct Parent {
    pub(crate) worker_id: usize,
    pub(crate) deadline: Instant,
    /// Only for a blocking handler, because an asynchronous one is dropped with its calls.
    pub(crate) cancellation: Option<Cancellation>,
}

/// Its sender is dropped to cancel a blocking handler.
#[derive(Clone, Debug)]
pub(crate) struct Cancellation(pub(crate) watch::Receiver<()>);

impl Cancellation {
    pub(crate) fn is_cancelled(&self) -> bool {
        self.0.has_changed().is_err()
    }
}

impl Parent {
    /// `action` must not panic.
    pub(crate) fn scope<T>(self, action: impl FnOnce() -> T) -> T {
        let outer = CURRENT.replace(Some(self));
        let result = action();
        CURRENT.set(outer);
        result
    }

    pub(crate) fn belongs_to(worker_id: usize) -> bool {
        CURRENT.with_borrow(|parent| parent.as_ref().is_some_and(|it| it.worker_id == worker_id))
    }

    pub(crate) fn deadline() -> Option<Instant> {
        CURRENT.with_borrow(|parent| Some(parent.as_ref()?.deadline))
    }

    /// Returns the cancellation that a new call inherits. A cancelled handler can still clean up
    /// with calls that have their own timeout.
    pub(crate) fn cancellation(has_own_timeout: bool) -> Option<Cancellation> {
        let cancellation = CURRENT.with_borrow(|parent| parent.as_ref()?.cancellation.clone());
        cancellation.filter(|cancellation| !(has_own_timeout && cancellation.is_cancelled()))
    }
}

pub(crate) async fn unless_cancelled<T>(
    cancellation: Option<Cancellation>,
    call: impl Future<Output = Result<T, Error>>,
) -> Result<T, Error> {
    match cancellation {
        None => call.await,
        Some(mut parent) => unless(parent.0.changed(), call).await.ok_or(Error::Cancelled)?,
    }
}

/// Returns `None` if `cancelled` completes first.
pub(crate) async fn unless<T>(
    cancelled: impl Future,
    future: impl Future<Output = T>,
) -> Option<T> {
    tokio::select! {
        biased;
        _ = cancelled => None,
        output = future => Some(output),
    }
}
