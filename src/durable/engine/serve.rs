//! Passes queued requests to the leader's scheduler, and turns their outcomes into replies. Pushes
//! that cannot be committed go to the spool, a log on local disk that is replayed later.
//!
//! The event loop calls [`Engine::serve`] in each iteration, then flushes the replies that it has
//! passed to the responder.

use std::time::{Duration, Instant};

use super::scheduler::RequestOutcome;
use super::{Engine, EngineRequest};
use crate::status::Pauses;
use crate::types::{Command, Reply, SpoolReplayResult};
use queen_postgres::DbError;
use queen_types::limits::SHUTDOWN_MS_MAX;
use queen_types::{RequestError, RequestId};

/// With this many requests runnable, new ones stay in the inbox, which gives backpressure.
const RUNNABLE_MAX: usize = 1_024;

/// A slow commit is abandoned this long after shutdown has begun, which leaves time to exit.
const SHUTDOWN_COMMIT_LIMIT: Duration = Duration::from_millis(SHUTDOWN_MS_MAX - 2_000);

const PAUSED: &str = "durable pushes are paused by the operator; retry later";
const BEHIND_SPOOL: &str = "earlier pushes to the partition are still spooled; retry shortly";
const BEHIND_OTHER_SPOOL: &str = "another broker's spool is replayed first; retry shortly";

impl Engine {
    /// Runs one batch, if this broker has a term.
    pub(super) fn serve(&mut self) -> Result<(), DbError> {
        let Some(leader) = &mut self.leader else {
            return Ok(());
        };
        let started = Instant::now();
        let polled = leader.poll_workers();
        // A push whose load has failed must be spooled before its successors are planned.
        let mut has_replied = self.reply_to_completed();
        polled?;
        self.submit_queued();
        self.spool_pushes();
        let (Some(leader), Some(storage)) = (&mut self.leader, &mut self.storage) else {
            return Ok(());
        };
        // A commit has its own timeout, so waiting for it is not a stall that needs another leader.
        let keep_waiting = &mut || {
            self.config.leadership.record_progress();
            !self.shutdown.remaining(SHUTDOWN_COMMIT_LIMIT).is_zero()
        };
        let timeout = &mut self.commit_timeout;
        let committed = match leader.run_batch(storage, &self.config.status, timeout, keep_waiting)
        {
            // The replay isolates the rejected entry, and reports it if that does not help.
            Err(DbError::Statement { retryable: false, .. }) if self.replay.in_flight.is_some() => {
                Ok(false)
            }
            result => result,
        };
        if self.shutdown.is_cancelled() {
            for request in leader.scheduler.take_long_polls() {
                self.responder.send(request.request_id, reply_at_shutdown(&request));
            }
        }
        has_replied |= self.reply_to_completed();
        if has_replied {
            self.queue.finish_batch(started);
        }
        if committed? && !self.replay.is_stuck {
            self.config.status.connection.write_succeeded();
        }
        Ok(())
    }

    /// Passes the next requests to the scheduler, except those that a pause or the spool holds back.
    fn submit_queued(&mut self) {
        let Some(leader) = &mut self.leader else {
            return;
        };
        let pauses_loaded = self.config.status.pauses_loaded();
        let pauses = self.config.status.pauses();
        let disk = &self.config.status.disk_reserve;
        let order = self.config.status.replay_order();
        let awaits_peers = order.update(Instant::now());
        leader.scheduler.fires_timers =
            pauses_loaded && !pauses.timer_firing && !pauses.pushes && !disk.is_full();
        let cache = &mut leader.scheduler.cache;
        if pauses_loaded {
            cache.set_policies(self.config.status.policies());
        }
        cache.activity.set_pops_paused(pauses.pops);
        if pauses.pops {
            for request in leader.scheduler.take_long_polls() {
                self.responder.send(request.request_id, Err(RequestError::PopsPaused));
            }
        }
        // Tenants take turns only in the scheduler, so none may wait here behind another's backlog.
        // `InboxBudget` then provides the backpressure.
        let skips_queue = self.config.settings.has_tenancy && leader.scheduler.runnable() > 0;
        if pauses_loaded && (skips_queue || leader.scheduler.runnable() < RUNNABLE_MAX) {
            let has_own_replay =
                self.responder.spooler.has_pending() && self.replay.retry_at.is_none();
            let is_replaying =
                (has_own_replay || awaits_peers) && !pauses.pushes && disk.admits_replay();
            // Even in a pause, a push must not be spooled here while the previous leader spools too.
            let holds_requests = is_replaying || (awaits_peers && order.is_incomplete());
            self.replay.holds_requests = holds_requests;
            let requests = if holds_requests {
                self.queue.take_during_replay(&self.config.status.spooled_partitions)
            } else if skips_queue {
                self.queue.take_all()
            } else {
                self.queue.take_batch()
            };
            for request in requests {
                self.submit(request, pauses, awaits_peers);
            }
            if holds_requests {
                // Only the requests that wait for the spool are left.
                while let Some(request) = self.queue.take_overdue() {
                    self.responder.reject_or_spool(request, BEHIND_SPOOL);
                }
            }
        }
    }

    fn submit(&mut self, request: EngineRequest, pauses: Pauses, awaits_peers: bool) {
        if let Command::ReplaySpool(step) = &*request.command
            && self.defers_step(step)
        {
            return self.responder.reject_or_spool(request, BEHIND_OTHER_SPOOL);
        }
        let leader = self.leader.as_mut().expect("checked by the caller");
        let status = &self.config.status;
        if !status.disk_reserve.admit(request.command.stored_bytes()) {
            self.responder.reject_for_disk(request.request_id);
        } else if pauses.pushes && request.command.pushes() {
            self.responder.reject_or_spool(request, PAUSED);
        } else if (awaits_peers || self.responder.spooler.has_pending())
            && status.spooled_partitions.contains_any(&request.pushed_partitions())
        {
            self.responder.reject_or_spool(request, BEHIND_SPOOL);
        } else if pauses.pops && matches!(*request.command, Command::Pop(_)) {
            self.responder.send(request.request_id, Err(RequestError::PopsPaused));
        } else if let Err(error) = leader.admit(&request, pauses) {
            self.responder.send(request.request_id, Err(error));
        } else {
            leader.submit(request);
        }
    }

    /// Replies to the requests that the scheduler has completed. Returns whether there were any.
    fn reply_to_completed(&mut self) -> bool {
        let completed = (self.leader.as_mut())
            .map(|leader| std::mem::take(&mut leader.scheduler.completed))
            .unwrap_or_default();
        let has_completed = !completed.is_empty();
        for (request, outcome) in completed {
            self.reply(request, outcome);
        }
        self.spool_pushes();
        has_completed
    }

    /// Spools the pushes that could not be committed, together with the scheduler's pushes to the
    /// same partitions. A later one would overtake them, and an earlier one could still fail and be
    /// spooled behind them.
    pub(super) fn spool_pushes(&mut self) {
        let Some(leader) = &mut self.leader else {
            return;
        };
        let partitions = self.responder.buffered_partitions();
        if !partitions.is_empty() {
            for request in leader.scheduler.take_pushes(partitions) {
                self.responder.reject_or_spool(request, BEHIND_SPOOL);
            }
            self.responder.spool_buffered();
        }
    }

    /// Stops leading and discards the cache. Client requests that had no effect are queued again,
    /// except long polls, which are rejected.
    pub(super) fn end_term(&mut self, cause: &DbError) {
        let Some(mut leader) = self.leader.take() else {
            return;
        };
        tracing::info!("leader term ended: {cause}");
        self.config.status.set_term(None);
        self.config.status.clock.set_engine(None);
        self.last_stall = leader.scheduler.cache.stall;
        self.last_stall.end_failures();
        let unexecuted = leader.scheduler.abort(cause);
        for (request, outcome) in std::mem::take(&mut leader.scheduler.completed) {
            self.reply(request, outcome);
        }
        for request in unexecuted.into_iter().rev() {
            match &*request.command {
                Command::Pop(pop) if pop.wait_ms.is_some() && self.shutdown.is_cancelled() => {
                    self.responder.send(request.request_id, reply_at_shutdown(&request))
                }
                Command::Pop(pop) if pop.wait_ms.is_some() => {
                    self.responder.reject_or_spool(request, &cause.to_string())
                }
                Command::ReplaySpool(_)
                | Command::Retention(_)
                | Command::Due(_)
                | Command::DeferredTimers => {
                    self.reply(request, RequestOutcome::Failed(cause.clone()))
                }
                _ => self.queue.requeue(request),
            }
        }
    }

    fn reply(&mut self, request: EngineRequest, outcome: RequestOutcome) {
        if let RequestOutcome::Failed(error) = &outcome {
            self.disk.record(error, &self.config.status.connection);
        }
        let is_replay = matches!(*request.command, Command::ReplaySpool(_));
        let is_own_replay = is_replay && request.request_id == RequestId::NONE;
        let is_forwarded_push =
            request.request_id.is_forwarded() && matches!(*request.command, Command::Push(_));
        let result = match outcome {
            RequestOutcome::Done(None) => return,
            RequestOutcome::Done(Some(result)) => result,
            RequestOutcome::Failed(DbError::Statement { reason, retryable: false, .. })
                if is_replay =>
            {
                Ok(Reply::SpoolReplayed(SpoolReplayResult::Rejected(reason)))
            }
            RequestOutcome::Failed(DbError::Statement { reason, retryable: false, .. }) => {
                Err(RequestError::DurableFailed { reason })
            }
            RequestOutcome::Failed(error) | RequestOutcome::Unknown(error) if is_own_replay => {
                return self.finish_replay_step(Err(error.to_string()));
            }
            // Another broker has been elected, although this one may not know it yet.
            RequestOutcome::Failed(DbError::Fenced) if is_forwarded_push => {
                Err(RequestError::NotLeader)
            }
            RequestOutcome::Failed(error) => {
                return self.responder.reject_or_spool(request, &error.to_string());
            }
            RequestOutcome::Unknown(error) => {
                return self.responder.report_unknown(request, &error);
            }
        };
        match result {
            Ok(Reply::SpoolReplayed(result)) if is_own_replay => {
                self.finish_replay_step(Ok(result))
            }
            Err(_) if is_own_replay => {
                self.finish_replay_step(Err("the engine is overloaded".into()))
            }
            result => {
                if let Ok(reply) = &result {
                    self.queue.record_reply(reply);
                }
                self.responder.send(request.request_id, result);
            }
        }
    }
}

/// A local long poll ends empty. A forwarded one can continue at the next leader.
fn reply_at_shutdown(request: &EngineRequest) -> Result<Reply, RequestError> {
    match &*request.command {
        Command::Pop(pop) if !request.request_id.is_forwarded() => Ok(Reply::empty_pop(&pop.group)),
        _ => Err(RequestError::NotLeader),
    }
}
