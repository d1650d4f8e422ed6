//! Limits the operations in progress for each queue.

use std::sync::{Arc, Mutex, MutexGuard};

use foldhash::HashMap;
use tokio::sync::Semaphore;
use tokio::time::{Instant, timeout_at};

use crate::Error;

pub(crate) struct QueueLimit {
    permits: usize,
    /// Has an entry only while a permit for that queue is held or awaited.
    queues: Mutex<HashMap<Arc<str>, Arc<Queue>>>,
}

struct Queue {
    name: Arc<str>,
    free: Semaphore,
}

pub(crate) struct Permit {
    limit: Arc<QueueLimit>,
    /// `None` only while this is being dropped.
    queue: Option<Arc<Queue>>,
    is_acquired: bool,
}

impl QueueLimit {
    pub(crate) fn new(permits: usize) -> Arc<QueueLimit> {
        let permits = permits.min(Semaphore::MAX_PERMITS);
        Arc::new(QueueLimit { permits, queues: Mutex::default() })
    }

    fn queues(&self) -> MutexGuard<'_, HashMap<Arc<str>, Arc<Queue>>> {
        self.queues.lock().expect("not poisoned")
    }

    fn queue(&self, name: &str) -> Arc<Queue> {
        let mut queues = self.queues();
        if let Some(queue) = queues.get(name) {
            return Arc::clone(queue);
        }
        let queue = Arc::new(Queue { name: name.into(), free: Semaphore::new(self.permits) });
        queues.insert(Arc::clone(&queue.name), Arc::clone(&queue));
        queue
    }

    pub(crate) async fn acquire(
        self: &Arc<Self>,
        name: &str,
        deadline: Instant,
    ) -> Result<Permit, Error> {
        let mut permit = Permit { limit: Arc::clone(self), queue: None, is_acquired: false };
        let free = &permit.queue.insert(self.queue(name)).free;
        let acquired = match free.try_acquire() {
            Ok(acquired) => Some(acquired),
            Err(_) => timeout_at(deadline, free.acquire()).await.ok().and_then(Result::ok),
        };
        acquired.ok_or_else(|| Error::Unavailable("too many pending calls".to_owned()))?.forget();
        permit.is_acquired = true;
        Ok(permit)
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        // References change only under this lock, so their count is exact.
        let mut queues = self.limit.queues();
        let Some(queue) = self.queue.take() else { return };
        if Arc::strong_count(&queue) == 2 {
            queues.remove(&queue.name);
        } else if self.is_acquired {
            queue.free.add_permits(1);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn queue_is_forgotten_with_its_last_permit() {
        let limit = QueueLimit::new(1);
        let first = limit.acquire("a", Instant::now()).await.unwrap();
        for _ in 0..2 {
            assert!(limit.acquire("a", Instant::now()).await.is_err());
        }
        drop(limit.acquire("b", Instant::now()).await.unwrap());
        assert_eq!(limit.queues().len(), 1);
        drop(first);
        assert!(limit.queues().is_empty());
    }
}
