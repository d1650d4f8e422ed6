//! Paces expensive work, so that other tasks run between its steps.

use std::cell::Cell;
use std::rc::Rc;

use super::{Notify, yield_now};

/// A first-in, first-out queue that resumes one task per event-loop iteration.
#[derive(Clone, Default)]
pub struct TurnQueue {
    /// Notified when the task at the back of the queue has had its turn.
    last: Rc<Cell<Option<Rc<Notify>>>>,
}

impl TurnQueue {
    /// Waits for all earlier callers, and then for one event-loop iteration.
    ///
    /// Not cancel-safe: later tasks would wait forever.
    pub async fn take_turn(&self) {
        let own = Rc::new(Notify::new());
        if let Some(previous) = self.last.replace(Some(Rc::clone(&own))) {
            previous.notified().await;
        }
        yield_now().await;
        own.notify();
    }
}
