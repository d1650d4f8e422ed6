//! Sends the engine's replies. Pushes that cannot be committed are saved in the spool, a log on
//! local disk that is replayed later.

use std::sync::Arc;
use std::time::{Duration, Instant};

use super::announcer::Announcer;
use super::{EngineConfig, EngineRequest, KeyGuard, Leadership};
use crate::disk_reserve::DISK_FULL;
use crate::spool::spooler::{PushToSpool, Spooler};
use crate::status::EngineStatus;
use crate::types::{Command, Reply};
use queen_postgres::DbError;
use queen_types::limits::ENGINE_FLUSH_MS;
use queen_types::{ReplySink, RequestError, RequestId, Role};

pub(super) struct Responder {
    replies: Box<dyn ReplySink<Reply>>,
    /// Whether the last flush left replies unsent.
    has_unsent: bool,
    status: Arc<EngineStatus>,
    leadership: Arc<Leadership>,
    pub(super) spooler: Spooler,
    pub(super) announcer: Announcer,
    key_guard: Arc<KeyGuard>,
    /// Pushes that will share the next spool fsync.
    buffered: Vec<EngineRequest>,
}

impl Responder {
    pub(super) fn new(
        replies: Box<dyn ReplySink<Reply>>,
        spooler: Spooler,
        config: &EngineConfig,
    ) -> Responder {
        Responder {
            replies,
            has_unsent: false,
            status: config.status.clone(),
            leadership: config.leadership.clone(),
            spooler,
            announcer: Announcer::new(config),
            key_guard: config.key_guard.clone(),
            buffered: Vec::new(),
        }
    }

    pub(super) fn send(&mut self, request_id: RequestId, result: Result<Reply, RequestError>) {
        if request_id != RequestId::NONE {
            self.replies.send(request_id, result);
        }
    }

    /// Handles a request that must wait for PostgreSQL, the end of a pause or a spool: spools a push
    /// and rejects anything else. The leader also spools forwarded pushes, because only a single spool
    /// keeps the order of a producer that alternates between brokers. If that spool is full, the
    /// push therefore fails instead of returning to its sender.
    pub(super) fn reject_or_spool(&mut self, request: EngineRequest, reason: &str) {
        if request.request_id.is_forwarded() && self.leadership.role() != Role::Leader {
            return self.send(request.request_id, Err(RequestError::NotLeader));
        }
        if !matches!(*request.command, Command::Push(_)) {
            return self.fail(request.request_id, reason.to_owned(), false);
        }
        if self.status.disk_reserve.is_full() {
            return self.reject_for_disk(request.request_id);
        }
        self.buffered.push(request);
    }

    /// Rejects a request for lack of space. A spool would use the reserve, at once or when it is replayed.
    pub(super) fn reject_for_disk(&mut self, request_id: RequestId) {
        self.fail(request_id, DISK_FULL.to_owned(), false);
    }

    /// Handles a request that may have been committed. A push is spooled, and replay stores it at most
    /// once. A former leader leaves a forwarded one to its client, because it may be about to exit.
    pub(super) fn report_unknown(&mut self, request: EngineRequest, error: &DbError) {
        let may_spool =
            !request.request_id.is_forwarded() || self.leadership.role() == Role::Leader;
        if may_spool && matches!(*request.command, Command::Push(_)) {
            return self.buffered.push(request);
        }
        let reason = format!("{error}; the write may or may not have been committed");
        self.fail(request.request_id, reason, true);
    }

    fn fail(&mut self, request_id: RequestId, reason: String, outcome_unknown: bool) {
        self.send(request_id, Err(RequestError::DurableUnavailable { reason, outcome_unknown }));
    }

    /// The partitions of the pushes that are about to be spooled.
    pub(super) fn buffered_partitions(&self) -> Vec<u64> {
        let requests = self.buffered.iter();
        requests.flat_map(EngineRequest::pushed_partitions).collect()
    }

    /// Writes the buffered pushes to the spool in arrival order, and replies to them.
    pub(super) fn spool_buffered(&mut self) {
        if self.buffered.is_empty() {
            return;
        }
        self.buffered.sort_by_key(|request| (request.sent_at, request.request_id));
        let split = |request: EngineRequest| {
            let (tenant, Command::Push(items)) = (request.tenant, *request.command) else {
                unreachable!("only pushes are buffered");
            };
            (request.request_id, PushToSpool { tenant, items })
        };
        let (clients, pushes): (Vec<_>, Vec<_>) = self.buffered.drain(..).map(split).unzip();
        let results = match self.key_guard.check_spooling() {
            Ok(()) => self.spooler.accept(&pushes),
            Err(reason) => pushes.iter().map(|_| Err(reason.to_owned())).collect(),
        };
        self.status.set_spooled(self.spooler.size());
        for ((request_id, result), push) in clients.into_iter().zip(results).zip(pushes) {
            let result = result.map_err(|reason| RequestError::DurableUnavailable {
                reason: format!("pushes cannot be committed now, and {reason}"),
                outcome_unknown: push.items.iter().any(|item| item.planned_offset.is_some()),
            });
            self.announcer.delay((request_id, result));
        }
        self.poll_announcer();
    }

    fn poll_announcer(&mut self) {
        for (request_id, result) in self.announcer.poll(&mut self.spooler) {
            self.send(request_id, result);
        }
    }

    pub(super) fn flush(&mut self) {
        self.spool_buffered();
        self.poll_announcer();
        self.status.set_spooled(self.spooler.size());
        self.status.set_spool_backlogs(self.spooler.backlogs());
        self.has_unsent = self.replies.flush();
    }

    /// Returns an earlier time than `deadline` if unsent replies need another flush.
    pub(super) fn next_flush(&self, deadline: Instant) -> Instant {
        if self.has_unsent {
            deadline.min(Instant::now() + Duration::from_millis(ENGINE_FLUSH_MS))
        } else {
            deadline
        }
    }
}
