//! The jobs that wait for a thread of one worker pool. Tenants take turns.

use std::collections::VecDeque;
use std::sync::{Condvar, Mutex, PoisonError};

use hashlink::LinkedHashMap;

use queen_metrics::lock;
use queen_types::TenantId;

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
    /// In the order of their turns.
    waiting: LinkedHashMap<Owner, VecDeque<T>>,
    /// The owner of each running job.
    running: Vec<Owner>,
    is_closed: bool,
}

impl<T> JobQueue<T> {
    pub(super) fn new(running_max: usize) -> JobQueue<T> {
        let state = State { waiting: LinkedHashMap::new(), running: Vec::new(), is_closed: false };
        JobQueue { state: Mutex::new(state), changed: Condvar::new(), running_max }
    }

    pub(super) fn push(&self, owner: Owner, job: T) {
        let mut state = lock(&self.state);
        match state.waiting.get_mut(&owner) {
            Some(jobs) => jobs.push_back(job),
            None => {
                state.waiting.insert(owner, VecDeque::from([job]));
            }
        }
        drop(state);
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
        let index = state.running.iter().position(|running| *running == owner);
        state.running.swap_remove(index.expect("the job was taken"));
        if state.waiting.contains_key(&owner) {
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
        let running = |owner: &Owner| self.running.iter().filter(|one| *one == owner).count();
        let may_run = |owner: &Owner| owner.is_none() || running(owner) < running_max;
        let owner = self.waiting.keys().copied().find(may_run)?;
        let mut jobs = self.waiting.remove(&owner)?;
        let job = jobs.pop_front()?;
        if !jobs.is_empty() {
            self.waiting.insert(owner, jobs);
        }
        self.running.push(owner);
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
}
