//! Paces expensive work, so that other tasks run between its steps.

use std::cell::Cell;
use std::rc::Rc;

use super::{Notify, yield_now};

/// A first-in, first-out queue that resumes a few tasks per event-loop iteration: by default, one.
#[derive(Clone, Default)]
pub struct TurnQueue {
    /// Notified when the task at the back of the queue has had its turn.
    last: Rc<Cell<Option<Rc<Notify>>>>,
    /// The tasks that may follow the first in one iteration, and how many of them are left.
    followers_max: u8,
    followers: Rc<Cell<u8>>,
}

impl TurnQueue {
    pub fn with_tasks_per_turn(count: u8) -> TurnQueue {
        TurnQueue { followers_max: count - 1, ..TurnQueue::default() }
    }

    /// Waits for all earlier callers, and then for one event-loop iteration if they have used this one.
    ///
    /// Not cancel-safe: later tasks would wait forever.
    pub async fn take_turn(&self) {
        let own = Rc::new(Notify::new());
        if let Some(previous) = self.last.replace(Some(Rc::clone(&own))) {
            previous.notified().await;
        }
        let followers = self.followers.get().checked_sub(1);
        if followers.is_none() {
            yield_now().await;
        }
        self.followers.set(followers.unwrap_or(self.followers_max));
        own.notify();
    }
}
