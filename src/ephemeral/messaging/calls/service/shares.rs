//! Keeps one end user from occupying all workers of a service.
//!
//! A user's *share* is half of the service's slots, and at least one. It covers the jobs that run,
//! even after they were cancelled, and those that wait in the pool. Further jobs are *deferred*: they
//! join the end of the pool when an earlier one has ended.

use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;

use hashbrown::HashMap;

use super::{Job, JobState, Service};
use crate::messaging::bus::Bus;
use crate::messaging::calls::pool::{TimeLimit, Waiting};
use crate::types::Call;
use queen_types::{MonoTime, RequestError};

#[derive(Debug, Default)]
pub(super) struct UserShares {
    /// The total slots of the ordinary workers.
    slots: u64,
    users: HashMap<Arc<str>, User>,
    /// The users who may have both a deferred job and room for it.
    ready: VecDeque<Arc<str>>,
}

#[derive(Debug, Default)]
struct User {
    jobs: u64,
    /// The arrivals of the deferred jobs.
    deferred: BTreeSet<u64>,
}

impl UserShares {
    fn share(&self) -> u64 {
        (self.slots / 2).max(1)
    }

    pub(super) fn add_slots(&mut self, slots: u32) {
        self.slots += u64::from(slots);
        let waiting = self.users.iter().filter(|(_, user)| !user.deferred.is_empty());
        self.ready.extend(waiting.map(|(subject, _)| Arc::clone(subject)));
    }

    pub(super) fn remove_slots(&mut self, slots: u32) {
        self.slots -= u64::from(slots);
    }

    pub(super) fn has_room(&self, subject: &str) -> bool {
        self.users.get(subject).is_none_or(|it| it.jobs < self.share() && it.deferred.is_empty())
    }

    /// Counts a job, with its arrival if it is deferred.
    pub(super) fn add(&mut self, subject: &Arc<str>, deferred: Option<u64>) {
        let user = self.users.entry(Arc::clone(subject)).or_default();
        user.jobs += u64::from(deferred.is_none());
        user.deferred.extend(deferred);
    }

    pub(super) fn remove(&mut self, subject: &Arc<str>, arrival: u64) {
        let user = self.users.get_mut(subject).expect("its job was counted");
        if !user.deferred.remove(&arrival) {
            user.jobs -= 1;
            self.ready.extend(user.deferred.first().map(|_| Arc::clone(subject)));
        }
        if user.jobs == 0 && user.deferred.is_empty() {
            self.users.remove(subject);
        }
    }

    /// Returns the arrival of a deferred job that now fits its user's share, and counts it.
    fn take_ready(&mut self) -> Option<u64> {
        let share = self.share();
        loop {
            let user = self.users.get_mut(self.ready.front()?).filter(|user| user.jobs < share);
            if let Some(user) = user
                && let Some(arrival) = user.deferred.pop_first()
            {
                user.jobs += 1;
                return Some(arrival);
            }
            self.ready.pop_front();
        }
    }

    pub(super) fn shrink(&mut self) {
        self.users.shrink_to(2 * self.users.len());
    }
}

impl Service {
    /// Lets a job wait until it fits its user's share. It never evicts another.
    #[cold]
    pub(super) fn defer(
        &mut self,
        bus: &Bus,
        now: MonoTime,
        job: Job,
        call: Arc<Call>,
    ) -> Result<(), RequestError> {
        let queue = self.queue.as_mut().expect("attached by the caller");
        let reservation = queue.reserve(&bus.registry, &call, &mut None)?;
        let limit = TimeLimit::new(now, call.deadline);
        self.timer.add_deadline(limit.late_at);
        let waiting = Waiting { call, part: 0, limit, _reservation: reservation };
        let id = waiting.job();
        self.pools.deferred.add_call(job.arrival, waiting);
        self.add_job(id, Job { state: JobState::Deferred, ..job });
        Ok(())
    }

    /// Moves the deferred jobs that now fit into the pool. Must follow every change of the service.
    #[inline]
    pub(crate) fn resume_deferred(&mut self, bus: &mut Bus, now: MonoTime) {
        if !self.shares.ready.is_empty() {
            self.resume_ready(bus, now);
        }
    }

    #[cold]
    fn resume_ready(&mut self, bus: &mut Bus, now: MonoTime) {
        while let Some(arrival) = self.shares.take_ready() {
            let waiting = self.pools.deferred.remove_call(arrival).expect("it was deferred");
            let job = self.jobs.get_mut(&waiting.job()).expect("a waiting call has a job");
            self.sequence += 1;
            job.arrival = self.sequence;
            job.state = JobState::Waiting(None);
            self.pools.ordinary.add_call(job.arrival, waiting);
            self.start_waiting(bus, now, &None);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::iter::from_fn;

    use super::*;

    #[test]
    fn deferred_jobs_follow_in_order_as_room_appears() {
        let mut shares = UserShares::default();
        let ada = &Arc::from("ada");
        shares.add_slots(5);
        for arrival in 0..6 {
            shares.add(ada, (!shares.has_room(ada)).then_some(arrival));
        }
        assert!(shares.has_room("bob") && shares.take_ready().is_none());
        shares.remove(ada, 2);
        assert_eq!(shares.take_ready(), None, "a deferred job frees no room");
        shares.remove(ada, 0);
        assert!(!shares.has_room(ada), "a new job must not overtake");
        assert_eq!(Vec::from_iter(from_fn(|| shares.take_ready())), [3]);
        shares.add_slots(1);
        assert_eq!(Vec::from_iter(from_fn(|| shares.take_ready())), [4]);
        shares.remove_slots(6);
        [1, 3].into_iter().for_each(|arrival| shares.remove(ada, arrival));
        assert_eq!(shares.take_ready(), None);
        [5, 4].into_iter().for_each(|arrival| shares.remove(ada, arrival));
        assert!(shares.users.is_empty());
    }
}
