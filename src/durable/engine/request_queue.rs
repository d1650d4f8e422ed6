//! The engine's request queue: receives requests, forms batches and enforces the queue timeout.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::{Duration, Instant};

use crossbeam_channel::{Receiver, Select};

use super::batch_policy::BatchPolicy;
use super::responder::Responder;
use super::{EngineRequest, Leadership};
use crate::status::SpooledPartitions;
use crate::types::Reply;
use queen_types::ShutdownToken;
use queen_types::limits::{ENGINE_QUEUE_TIMEOUT_MS, ENGINE_REQUESTS_MAX};

pub(super) struct RequestQueue {
    inbox: Receiver<EngineRequest>,
    leadership: Arc<Leadership>,
    requests: VecDeque<EngineRequest>,
    policy: BatchPolicy,
    /// Why this broker cannot serve durable requests: it has no database or is not the leader. While
    /// set, queued requests are spooled or rejected at once.
    pub(super) unavailable: Option<String>,
}

impl RequestQueue {
    pub(super) fn new(inbox: Receiver<EngineRequest>, leadership: Arc<Leadership>) -> RequestQueue {
        RequestQueue {
            inbox,
            leadership,
            requests: VecDeque::new(),
            policy: BatchPolicy::default(),
            unavailable: None,
        }
    }

    fn capacity(&self) -> usize {
        self.inbox.capacity().unwrap_or(ENGINE_REQUESTS_MAX)
    }

    pub(super) fn is_empty(&self) -> bool {
        self.requests.is_empty()
    }

    /// Adds the inbox to `select`, unless the queue is full, which applies backpressure.
    pub(super) fn register_wakeup<'a>(&'a self, select: &mut Select<'a>) {
        if self.requests.len() < self.capacity() {
            select.recv(&self.inbox);
        }
    }

    pub(super) fn requeue(&mut self, request: EngineRequest) {
        self.requests.push_front(request);
    }

    pub(super) fn receive(&mut self) {
        let capacity = self.capacity().saturating_sub(self.requests.len());
        self.requests.extend(self.inbox.try_iter().take(capacity));
    }

    /// Waits briefly for more requests to share the next commit, if the batch policy asks for it.
    pub(super) fn wait_for_batch(&mut self) {
        let Some(delay) = self.policy.delay(&self.requests, Instant::now()) else {
            return;
        };
        while self.requests.len() < delay.requests
            && let Ok(request) = self.inbox.recv_deadline(delay.until)
        {
            self.requests.push_back(request);
        }
        self.policy.record_delay(self.requests.len() >= delay.requests);
    }

    pub(super) fn take_batch(&mut self) -> Vec<EngineRequest> {
        self.policy.take(&mut self.requests)
    }

    pub(super) fn take_all(&mut self) -> Vec<EngineRequest> {
        self.requests.drain(..).collect()
    }

    pub(super) fn take_during_replay(&mut self, spooled: &SpooledPartitions) -> Vec<EngineRequest> {
        BatchPolicy::take_during_replay(&mut self.requests, spooled)
    }

    pub(super) fn record_reply(&mut self, reply: &Reply) {
        self.policy.record_reply(reply, self.requests.len() + self.inbox.len());
    }

    pub(super) fn finish_batch(&mut self, started: Instant) {
        self.policy.finish_batch(started, Instant::now());
    }

    /// Spools overdue pushes and rejects other overdue requests. Called while they cannot be served.
    pub(super) fn expire_queued(&mut self, responder: &mut Responder) {
        self.receive();
        while let Some(request) = self.take_overdue() {
            let reason = self.unavailable.as_deref().unwrap_or("timed out waiting for PostgreSQL");
            responder.reject_or_spool(request, reason);
        }
    }

    /// Removes the oldest request if it may wait no longer. Leaves those in the inbox alone.
    pub(super) fn take_overdue(&mut self) -> Option<EngineRequest> {
        let timeout = match self.unavailable {
            Some(_) => Duration::ZERO,
            None => Duration::from_millis(ENGINE_QUEUE_TIMEOUT_MS),
        };
        self.requests.pop_front_if(|request| request.sent_at.elapsed() >= timeout)
    }

    /// Called periodically while the engine blocks on PostgreSQL. Returns `false` on shutdown.
    pub(super) fn keep_waiting(
        &mut self,
        responder: &mut Responder,
        shutdown: &ShutdownToken,
    ) -> bool {
        self.leadership.record_progress();
        self.expire_queued(responder);
        responder.flush();
        !shutdown.is_cancelled()
    }
}
