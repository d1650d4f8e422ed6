//! The jobs that wait for a thread of one worker pool. The tenant with the fewest running jobs goes
//! first, and tenants with equally many take turns.

use std::sync::{Condvar, Mutex, PoisonError};

use queen_metrics::lock;
use queen_types::{FairQueue, TenantId, TenantLedger};

/// The tenant of a job; `None` for a job that serves several.
pub(super) type Owner = Option<TenantId>;

/// Unbounded, because the scheduler limits the requests that wait for jobs.
pub(super) struct JobQueue<T> {
    state: Mutex<State<T>>,
    changed: Condvar,
    /// The number of jobs that one tenant may run at a time.
    running_max: usize,
}

struct State<T> {
    waiting: FairQueue<Owner, T>,
    running: TenantLedger,
    is_closed: bool,
}

impl<T> JobQueue<T> {
    pub(super) fn new(running_max: usize) -> JobQueue<T> {
        let state = State {
            waiting: FairQueue::default(),
            running: TenantLedger::default(),
            is_closed: false,
        };
        JobQueue { state: Mutex::new(state), changed: Condvar::new(), running_max }
    }

    pub(super) fn push(&self, owner: Owner, job: T) {
        lock(&self.state).waiting.push(owner, job);
        self.changed.notify_one();
    }

    /// Waits for a job, which counts as running until [`JobQueue::finish`]. Returns `None` once the
    /// queue is closed.
    pub(super) fn take(&self) -> Option<(Owner, T)> {
        let mut state = lock(&self.state);
        while !state.is_closed {
            if let Some(next) = state.next(self.running_max) {
                return Some(next);
            }
            state = self.changed.wait(state).unwrap_or_else(PoisonError::into_inner);
        }
        None
    }

    pub(super) fn finish(&self, owner: Owner) {
        let mut state = lock(&self.state);
        state.running.subtract(owner, 1);
        // The tenant goes behind those that arrived while its job ran.
        state.waiting.end_turn(owner);
        if state.waiting.len_of(owner) > 0 {
            self.changed.notify_one();
        }
    }

    pub(super) fn close(&self) {
        lock(&self.state).is_closed = true;
        self.changed.notify_all();
    }
}

impl<T> State<T> {
    fn next(&mut self, running_max: usize) -> Option<(Owner, T)> {
        let running = |owner: &Owner| self.running.held(*owner);
        let may_run = |owner: &Owner| owner.is_none() || running(owner) < running_max;
        // Only the owners of running jobs can precede the first owner that has none.
        let first_owners = self.waiting.keys().take(self.running.total() + 1);
        let owner = first_owners.filter(may_run).min_by_key(running)?;
        let job = self.waiting.take_turn(owner)?;
        self.running.add(owner, 1);
        Some((owner, job))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tenants_take_turns_and_leave_a_thread_free() {
        let [busy, other] = [1, 2].map(|id| Some(TenantId::from_u128(id)));
        let queue = JobQueue::new(2);
        let next = || lock(&queue.state).next(2).map(|(_, job)| job);
        (0..10).for_each(|job| queue.push(busy, job));
        queue.push(other, 100);
        assert_eq!([next(), next(), next(), next()], [Some(0), Some(100), Some(1), None]);
        queue.finish(busy);
        assert_eq!([next(), next()], [Some(2), None]);
    }

    #[test]
    fn a_new_tenant_gets_the_next_free_thread() {
        let owner = |id| Some(TenantId::from_u128(id));
        for busy in [[1, 2, 3], [1, 2, 1]] {
            for finished in busy {
                let queue = JobQueue::new(2);
                let next = || lock(&queue.state).next(2).map(|(_, job)| job);
                busy.repeat(3).into_iter().for_each(|id| queue.push(owner(id), id));
                assert_eq!([next(), next(), next()], busy.map(Some));
                queue.push(owner(9), 9);
                queue.finish(owner(finished));
                assert_eq!(next(), Some(9));
            }
        }
    }
}
