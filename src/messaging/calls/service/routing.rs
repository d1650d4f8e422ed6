//! Applies the [`KeyRanking`](crate::calls::key_ranking) and each worker's
//! [`KeyFailures`](crate::calls::key_failures) for the service, when a call has a routing key.

use super::{Job, Service, Worker};
use crate::calls::key_failures::Source;
use crate::calls::key_ranking::Choice;
use crate::types::{Call, RoutingKey};
use queen_types::MonoTime;

impl Job {
    /// `None` without a routing key.
    #[inline]
    pub(super) fn source(&self) -> Option<Source> {
        Some(Source::new(self.routing_key?, self.end_user.as_ref()))
    }
}

impl Worker {
    pub(super) fn record_key_failure(&mut self, now: MonoTime, job: &Job) {
        if let Some(source) = job.source() {
            self.key_failures.on_failure(now, source, self.errors.last_reply_at);
        }
    }
}

impl Service {
    /// A cold cache is no slowness, but a slow worker must be able to pass its trial.
    #[inline(never)]
    pub(super) fn on_keyed_success(&mut self, job: &Job, key: usize, handler_us: Option<u32>) {
        let Worker { pool, errors, latency, key_failures, slow_from_turn, .. } =
            &mut self.workers[key];
        errors.on_success();
        if let Some(source) = job.source() {
            key_failures.on_success(source);
        }
        let is_trial = slow_from_turn.is_some() && job.stream.is_none() && pool.is_none();
        if is_trial && handler_us.is_some_and(|us| !self.slow_limit.is_exceeded_by(us)) {
            latency.on_fast_call();
        }
    }

    /// Like [`Pool::take_worker`](crate::calls::pool::Pool::take_worker) for the ordinary workers.
    #[inline(never)]
    pub(super) fn take_preferred(
        &mut self,
        now: MonoTime,
        key: RoutingKey,
        call: &Call,
    ) -> Option<usize> {
        let least_busy = self.pools.ordinary.least_busy()?;
        let source = Source::new(key, call.end_user());
        let Choice { candidate, is_first } = self.ranking.choose(key, least_busy, |index| {
            let worker @ Worker { key_failures, errors, .. } = &self.workers[index];
            let is_excluded = key_failures.excludes(now, source)
                || (key_failures.is_broken(now, errors.last_reply_at)
                    && errors.has_healthy_peer(self.comparison));
            worker.candidate(index).filter(|_| !is_excluded)
        });
        self.pools.ordinary.update(Some(candidate), None);
        self.calls.stats.choices.add(is_first);
        Some(candidate.worker)
    }
}
