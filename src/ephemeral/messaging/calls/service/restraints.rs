//! Applies the [`ErrorHistory`](crate::messaging::calls::error_history) and the
//! [`SlotLimit`](crate::messaging::calls::slot_limit) of the ordinary workers.

use super::{Job, Service, Worker};
use crate::messaging::bus::Bus;
use crate::messaging::calls::error_history::Peers;
use crate::messaging::calls::pool::{TimeLimit, elapsed_us};
use crate::messaging::calls::slot_limit::Sample;
use queen_types::MonoTime;

impl Worker {
    /// The slots that the broker fills.
    #[inline]
    pub(super) fn usable_slots(&self) -> u32 {
        let slots = self.errors.slots_max.map_or(self.slots, |max| max.min(self.slots));
        self.limit.slots_max().map_or(slots, |max| max.min(slots))
    }

    /// Counts a reply or an application error.
    #[inline]
    pub(super) fn on_reply(&mut self, job: &Job, time_us: u32) {
        self.errors.on_success();
        // The time of a stream depends on its reader.
        if !job.is_stream {
            let (running_at_start, running_at_end) = (job.running_at_start, self.jobs + self.busy);
            self.limit.on_reply(Sample { running_at_start, running_at_end, time_us });
        }
    }
}

impl Service {
    /// Handles a running job whose caller has cancelled it or timed out.
    #[cold]
    pub(super) fn on_given_up(&mut self, bus: &mut Bus, now: MonoTime, job: Job, key: usize) {
        let limit = TimeLimit { since: job.arrived_at, late_at: now };
        let time_us = elapsed_us(job.arrived_at, now).saturating_sub(job.wait_us);
        // Readers often stop a stream on purpose.
        let is_stopped = job.is_stream && !job.is_late(now);
        let has_waited =
            if is_stopped { job.wait_us > time_us } else { limit.is_long(job.wait_us) };
        if has_waited {
            let pool = self.pools.get(&self.workers[key].pool);
            pool.into_iter().for_each(|pool| pool.on_overload(now, limit));
        } else if !job.is_stream && self.workers[key].pool.is_none() {
            let mut is_late = false;
            self.update_worker(bus, now, key, |it| is_late = it.limit.on_given_up(now, time_us));
            if is_late {
                self.on_failure(bus, now, key);
            }
        }
    }

    /// Counts a failure against a worker that still has the job.
    #[cold]
    pub(super) fn on_failure(&mut self, bus: &mut Bus, now: MonoTime, key: usize) {
        if self.workers[key].pool.is_none() {
            self.workers[key].errors.on_failure(now);
            self.review_worker(bus, now, key);
        }
    }

    /// Compares the workers again, and ends the restraints whose time is over.
    pub(super) fn review_workers(&mut self, bus: &mut Bus, now: MonoTime) {
        if !std::mem::take(&mut self.has_restraints) {
            return;
        }
        let is_ordinary = |&key: &usize| self.workers[key].pool.is_none();
        let keys = Vec::from_iter(self.members.values().copied().filter(is_ordinary));
        let best = keys.iter().map(|&key| self.workers[key].errors.rate).min().unwrap_or_default();
        self.peers = Peers { best, are_behind: self.pools.ordinary.has_long_wait(now) };
        keys.into_iter().for_each(|key| self.review_worker(bus, now, key));
    }

    fn review_worker(&mut self, bus: &mut Bus, now: MonoTime, key: usize) {
        let (peers, has_waiting_calls) = (self.peers, self.has_calls_to_pop());
        let mut due_at = MonoTime::NEVER;
        self.update_worker(bus, now, key, |Worker { errors, limit, jobs, .. }| {
            due_at = errors.review(now, peers, *jobs > 0).min(limit.review(now, has_waiting_calls));
        });
        self.timer.add_deadline(due_at);
        self.has_restraints |=
            due_at != MonoTime::NEVER || self.workers[key].errors.rate != Default::default();
    }
}
