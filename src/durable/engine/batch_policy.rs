//! Sizes group commits. Does no I/O and does not read the clock.
//!
//! Clients typically send their next request as soon as they get a reply, which leads to two rules:
//!
//! - **Under high load, commit about half of the work in flight.** The shard cores then handle one
//!   half while PostgreSQL commits the other. Without this, single pushes from 64 clients took up
//!   to twice as long.
//! - **Under low load, delay the commit briefly.** The fixed cost of a commit dominates, and a few
//!   clients that are out of phase each wait for two commits. So the engine waits for the clients
//!   of the previous batch, at most as long as that batch took. A single client is never delayed.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use hashbrown::HashSet;

use super::EngineRequest;
use crate::status::SpooledPartitions;
use crate::types::{Command, Reply};

/// Up to this many messages are always committed together.
const SMALL_BATCH_MESSAGES: usize = 32;

const COMMIT_DELAY_MAX_US: u64 = 1_000;

/// At full backoff, fewer than 1% of batches are delayed.
const BACKOFF_BATCHES_MAX: u32 = 256;

#[derive(Debug, Default)]
pub(crate) struct BatchPolicy {
    /// Messages in the previous batch.
    messages: usize,
    /// Requests expected in the next batch: the replies sent, plus the requests queued before the
    /// first reply.
    expected: Option<usize>,
    /// Messages in the last pop result, which predicts the next better than the requested size.
    popped: usize,
    delay: Option<CommitDelay>,
    /// Number of batches that will skip the commit delay if the next delay fails to fill its batch.
    backoff: u32,
    backoff_left: u32,
}

/// An instruction to wait until `requests` are queued in total or `until` is reached.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct CommitDelay {
    pub(crate) requests: usize,
    pub(crate) until: Instant,
}

impl BatchPolicy {
    fn estimate_messages(&self, request: &EngineRequest) -> usize {
        match &*request.command {
            Command::Push(items) => items.len(),
            Command::Pop(pop) => self.popped.min(pop.batch as usize).max(1),
            Command::Ack(acks) | Command::AckAndPop { acks, .. } => acks.len(),
            Command::Transaction(transaction) => transaction.operations.len().max(1),
            Command::Kv { ops, .. } => ops.len(),
            Command::Timers { ops, .. } => ops.len(),
            _ => 1,
        }
    }

    fn messages_in_flight(&self, queue: &VecDeque<EngineRequest>) -> usize {
        let estimates = queue.iter().map(|request| self.estimate_messages(request));
        self.messages + estimates.sum::<usize>()
    }

    /// Removes the next batch from the front of the queue.
    pub(crate) fn take(&mut self, queue: &mut VecDeque<EngineRequest>) -> Vec<EngineRequest> {
        let share = self.messages_in_flight(queue).div_ceil(2).max(SMALL_BATCH_MESSAGES);
        let mut taken = 0;
        let mut batch = Vec::new();
        while taken < share
            && let Some(request) = queue.pop_front()
        {
            taken += self.estimate_messages(&request);
            batch.push(request);
        }
        if taken > 0 {
            self.messages = taken;
        }
        batch
    }

    /// Removes everything except the pushes to a partition in the spool, and those that must
    /// follow them. These stay queued until they time out, because spooling them immediately could
    /// keep the replay from ever catching up.
    pub(crate) fn take_during_replay(
        queue: &mut VecDeque<EngineRequest>,
        spooled: &SpooledPartitions,
    ) -> Vec<EngineRequest> {
        let mut waiting = HashSet::new();
        let must_wait = |request: &EngineRequest| {
            let partitions = request.pushed_partitions();
            let must_wait = spooled.contains_any(&partitions)
                || partitions.iter().any(|hash| waiting.contains(hash));
            if must_wait {
                waiting.extend(partitions);
            }
            must_wait
        };
        let (pushes, batch): (Vec<EngineRequest>, Vec<EngineRequest>) =
            queue.drain(..).partition(must_wait);
        *queue = pushes.into();
        batch
    }

    /// Records a reply sent while `queued` requests were waiting for the next batch.
    pub(crate) fn record_reply(&mut self, reply: &Reply, queued: usize) {
        *self.expected.get_or_insert(queued) += 1;
        if let Reply::Popped(popped) = reply {
            let slices = popped.claims.iter().flat_map(|claim| &claim.slices);
            self.popped = slices.map(|slice| (slice.from..slice.to).count()).sum();
        }
    }

    /// Derives the next commit delay from the batch that just finished.
    pub(crate) fn finish_batch(&mut self, started: Instant, now: Instant) {
        let until = now + (now - started).min(Duration::from_micros(COMMIT_DELAY_MAX_US));
        let expected = self.expected.take().filter(|_| self.backoff_left == 0);
        self.delay = expected.map(|requests| CommitDelay { requests, until });
        self.backoff_left = self.backoff_left.saturating_sub(1);
    }

    /// Returns the delay to apply before the next batch, if any.
    pub(crate) fn delay(
        &self,
        queue: &VecDeque<EngineRequest>,
        now: Instant,
    ) -> Option<CommitDelay> {
        self.delay.filter(|delay| {
            (1..delay.requests).contains(&queue.len())
                && now < delay.until
                && self.messages_in_flight(queue) <= SMALL_BATCH_MESSAGES
        })
    }

    /// Records whether the commit delay filled the batch. Backs off exponentially unless more than
    /// two thirds of delays succeed.
    pub(crate) fn record_delay(&mut self, filled: bool) {
        if filled {
            self.backoff /= 2;
        } else {
            self.backoff_left = self.backoff;
            self.backoff = (self.backoff * 4).clamp(2, BACKOFF_BATCHES_MAX);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::{Ack, AckStatus};
    use queen_types::{RequestId, TenantId};

    fn request_for(command: Command) -> EngineRequest {
        EngineRequest::new(RequestId::NONE, TenantId::from_u128(1), command)
    }

    fn requests(count: usize, messages: usize) -> impl Iterator<Item = EngineRequest> {
        let ack = Ack {
            partition_id: None,
            transaction_id: "".into(),
            status: AckStatus::Completed,
            group: "".into(),
            lease_id: None,
            error: None,
            default_retry_limit: None,
        };
        let request = move |_| request_for(Command::Ack(vec![ack.clone(); messages]));
        (0..count).map(request)
    }

    #[test]
    fn concurrent_clients_form_two_halves() {
        let mut policy = BatchPolicy::default();
        // One client arrives early. Each client sends again before the following batch ends.
        let mut queue = VecDeque::from_iter(requests(1, 1));
        let mut returning = 63;
        let mut sizes = Vec::new();
        for _ in 0..8 {
            let served = policy.take(&mut queue).len();
            queue.extend(requests(returning, 1));
            returning = served;
            sizes.push(served);
        }
        assert_eq!(sizes, [1, 32, 32, 32, 32, 32, 32, 32]);
    }

    #[test]
    fn only_large_backlogs_are_split() {
        for (count, messages, sizes) in [
            (32, 1, &[32, 0][..]),
            (8, 100, &[4, 4, 0]),
            (1_000, 1, &[500, 500, 0]),
            (2, 1_000, &[1, 1, 0]),
        ] {
            let mut policy = BatchPolicy::default();
            let mut queue = VecDeque::from_iter(requests(count, messages));
            let served = sizes.iter().map(|_| policy.take(&mut queue).len());
            assert_eq!(served.collect::<Vec<usize>>(), sizes);
        }
    }

    const COMMIT: Duration = Duration::from_micros(400);

    /// Simulates a batch of `served` requests while `others` arrive, and returns its end time.
    fn serve(policy: &mut BatchPolicy, served: usize, others: usize) -> Instant {
        policy.take(&mut requests(served, 1).collect());
        for back in 0..served {
            policy.record_reply(&Reply::Acked(Vec::new()), others + back);
        }
        let started = Instant::now();
        policy.finish_batch(started, started + COMMIT);
        started + COMMIT
    }

    #[test]
    fn delay_is_limited_to_last_commit_time() {
        let mut policy = BatchPolicy::default();
        let now = serve(&mut policy, 3, 1);
        let delay = |queued, messages, at| policy.delay(&requests(queued, messages).collect(), at);
        let until = now + COMMIT;
        assert_eq!(delay(1, 1, now), Some(CommitDelay { requests: 4, until }));
        assert_eq!(delay(4, 1, now), None, "batch is complete");
        assert_eq!(delay(1, 1, until), None, "deadline has passed");
        assert_eq!(delay(1, 100, now), None, "batch is large enough");
    }

    #[test]
    fn single_client_is_never_delayed() {
        let mut policy = BatchPolicy::default();
        let now = serve(&mut policy, 1, 0);
        assert_eq!(policy.delay(&requests(1, 1).collect(), now), None);
    }

    #[test]
    fn unsuccessful_delays_back_off() {
        let mut policy = BatchPolicy::default();
        for (missing_every, waits_wanted) in [(1, 1..100), (2, 1..200), (10, 9_000..10_001)] {
            let mut waits = 0;
            for _ in 0..10_000 {
                let now = serve(&mut policy, 2, 0);
                if policy.delay(&requests(1, 1).collect(), now).is_some() {
                    waits += 1;
                    policy.record_delay(waits % missing_every != 0);
                }
            }
            assert!(waits_wanted.contains(&waits), "{missing_every}: {waits}");
        }
    }
}
