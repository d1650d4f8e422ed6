//! Plans a worker's acks together with the pop of its next messages, so that both share a request
//! and a commit.
//!
//! The acks never wait for the pop, or fail because of it. A pop that would have to wait or fail
//! takes nothing. The loads for its cache misses still start, so the worker's next pop finds them.

use super::planner::{Plan, Planner};
use super::pop::PopOutcome;
use crate::types::{Ack, Pop, PopTarget, Popped, Reply};
use queen_types::RequestError;

/// A worker's next acks wait for this response.
const POPPED_BYTES_MAX: usize = 1 << 20;

impl Planner<'_> {
    pub(crate) fn ack_and_pop(
        &mut self,
        acks: &[Ack],
        pop: Option<&Pop>,
    ) -> Plan<Result<Reply, RequestError>> {
        Ok(self.ack(acks)?.map(|outcomes| {
            // A worker still has to deal with the job of a rejected ack, so it has no slot for another.
            let is_accepted = outcomes.iter().all(|outcome| outcome.error.is_none());
            let popped = pop.filter(|_| is_accepted).and_then(|pop| self.pop_if_ready(pop));
            Reply::AckedAndPopped(outcomes, popped.map(Box::new))
        }))
    }

    fn pop_if_ready(&mut self, pop: &Pop) -> Option<Popped> {
        let PopTarget::Queue(name) = &pop.target else {
            unreachable!("the route names a queue");
        };
        if self.cache.activity.pops_paused() {
            return None;
        }
        let queue = self.queue(name).ok()?;
        // A worker that closes after this job would spend a delivery of the next, perhaps its last.
        if self.options(queue).max_deliveries > 0 {
            return None;
        }
        // Registering a group can take a task, which this request does not wait for.
        self.group(queue, &pop.group).ok()??;
        self.cache.record_pop(self.tenant, &pop.target);
        match self.pop(pop, self.now_us..self.now_us, POPPED_BYTES_MAX).ok()? {
            PopOutcome::Done(popped) => popped.ok(),
            PopOutcome::Empty | PopOutcome::Filling { .. } => None,
        }
    }
}
