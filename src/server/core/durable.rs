//! A shard core's side of durable requests: sends them to the engine (the thread that commits them
//! to PostgreSQL), receives the replies of the worker threads, and notifies the engine when a
//! client has disconnected. `request::execute` calls this, and each reply becomes a [`Completion`].

use std::collections::VecDeque;
use std::sync::Arc;

use uuid::Uuid;

use super::frame::WorkerReply;
use super::in_flight::{PendingDurable, PendingRequest};
use super::{Completion, Response, ShardCore, Submission};
use crate::Status;
use queen_api::{ErrorEnvelope, JsonResponse};
use queen_auth::Scope;
use queen_durable::api::DurableContext;
use queen_durable::engine::EngineRequest;
use queen_durable::query::Cancellation;
use queen_durable::storage::lease_id::lease_log_group;
use queen_durable::types::{Command, Reply as DurableReply};
use queen_types::{LogGroup, MonoTime, RequestError, RequestId, TenantId};

const NOTIFY_RETRY_MS: u64 = 20;

/// Lease releases and cancellations to resend because the engine inbox was full.
#[derive(Debug, Default)]
pub(crate) struct PendingNotifications {
    requests: VecDeque<(LogGroup, EngineRequest)>,
    /// `None` while there is nothing to resend.
    retry_at: Option<MonoTime>,
}

impl PendingNotifications {
    pub(crate) fn next_deadline(&self) -> Option<MonoTime> {
        self.retry_at
    }
}

impl ShardCore {
    pub(crate) fn engine(&self) -> Option<&super::EngineHandle> {
        self.engine.as_ref()
    }

    /// Whether the local engine has pushes from this core that it may yet spool.
    pub(crate) fn has_pushes_in_flight(&self, log_group: LogGroup) -> bool {
        self.durable_pushes[log_group] > 0
    }

    /// Sends a durable command to the engine. Empty pushes and acks complete immediately, as do
    /// the announcements of spools.
    ///
    /// # Panics
    /// If there is no engine.
    pub(crate) fn durable(
        &mut self,
        request_id: RequestId,
        tenant: TenantId,
        mut command: Command,
        scope: Option<Arc<Scope>>,
    ) -> Submission<Response<'static>> {
        let engine = self.engine.as_ref().expect("the engine is running");
        let context = DurableContext::of(&command);
        match &mut command {
            Command::Push(items) if items.is_empty() => {
                return ready(DurableReply::Pushed(vec![]));
            }
            Command::Ack(acks) if acks.is_empty() => return ready(DurableReply::Acked(vec![])),
            Command::AnnounceSpool(spool) => {
                engine.announce(tenant, std::mem::take(&mut **spool));
                return Submission::Ready(Response::Json(JsonResponse::ok(&())));
            }
            // Long polls would delay shutdown.
            Command::Pop(pop) if self.stopping => pop.wait_ms = None,
            _ => {}
        }
        let is_long_poll = command.is_long_poll();
        let may_search = matches!(
            command,
            Command::Ack(_) | Command::AckAndPop { .. } | Command::Replay(_) | Command::Admin(_)
        );
        let cancellation = may_search.then(Arc::<Cancellation>::default);
        let pending = PendingDurable {
            cancellation: cancellation.clone(),
            log_group: engine.log_group(tenant),
            context,
            is_long_poll,
            is_push: matches!(command, Command::Push(_)),
        };

        if let Err(err) = engine.send(request_id, tenant, command, scope, cancellation) {
            return Submission::Ready(Response::Worker(
                WorkerReply::Rejected(err),
                pending.context,
            ));
        }
        self.durable_pushes[pending.log_group] += usize::from(pending.is_push);
        let before = self.in_flight.insert(request_id, PendingRequest::Durable(pending));
        assert!(before.is_none(), "duplicate request id");
        // Not `Parked`: a half-close would then cancel a pop whose messages are being committed.
        Submission::Pending
    }

    /// Records the JSON format for a query's errors, and the means to cancel it.
    pub(crate) fn track_query(
        &mut self,
        request_id: RequestId,
        envelope: ErrorEnvelope,
        cancellation: Arc<Cancellation>,
    ) {
        self.in_flight.insert(request_id, PendingRequest::Query(envelope, cancellation));
    }

    pub(super) fn on_worker_reply(&mut self, request_id: RequestId, reply: WorkerReply) {
        let context = match self.in_flight.remove(&request_id) {
            Some(PendingRequest::Durable(pending)) => {
                self.durable_pushes[pending.log_group] -= usize::from(pending.is_push);
                pending.context
            }
            Some(PendingRequest::Query(envelope, _)) => DurableContext::Errors(envelope),
            _ => DurableContext::Plain,
        };
        self.completions
            .push_back(Completion { request_id, response: Response::Worker(reply, context) });
    }

    /// Cancels a search or a long poll. If the engine has already leased messages, they are released
    /// when the reply finds no connection.
    pub(crate) fn cancel_durable(
        &mut self,
        now: MonoTime,
        request_id: RequestId,
        pending: &PendingDurable,
    ) {
        self.durable_pushes[pending.log_group] -= usize::from(pending.is_push);
        if let Some(cancellation) = &pending.cancellation {
            cancellation.on_disconnect();
        }
        if pending.is_long_poll {
            self.notify_engine(now, pending.log_group, Command::Cancel { request_id });
        }
    }

    /// Releases a lease whose response could not be delivered.
    pub(crate) fn release(&mut self, now: MonoTime, lease_id: Uuid) {
        self.notify_engine(now, lease_log_group(lease_id), Command::Release { lease_id });
    }

    /// Sends a command that has no reply, retrying while the inbox is full.
    pub(super) fn notify_engine(&mut self, now: MonoTime, log_group: LogGroup, command: Command) {
        // None may be dropped: an `autoAck` pop would keep waiting, and take messages for nobody. Each
        // is about a pop that the engine has accepted, so they stop coming while its inbox is full.
        if self.engine.is_none() {
            return;
        }
        let request = EngineRequest::new(RequestId::NONE, TenantId::DEFAULT, command);
        self.notifications.requests.push_back((log_group, request));
        self.retry_notifications(now);
    }

    pub(crate) fn retry_notifications(&mut self, now: MonoTime) {
        let Some(engine) = &self.engine else {
            return;
        };
        while let Some((log_group, queued)) = self.notifications.requests.pop_front() {
            if let Some(queued) = engine.try_send(log_group, queued) {
                self.notifications.requests.push_front((log_group, queued));
                break;
            }
        }
        let has_more = !self.notifications.requests.is_empty();
        self.notifications.retry_at = has_more.then(|| now.after_ms(NOTIFY_RETRY_MS));
    }
}

fn ready(reply: DurableReply) -> Submission<Response<'static>> {
    Submission::Ready(Response::Worker(reply.into(), DurableContext::Plain))
}

/// The error for a request that needs PostgreSQL on a broker without a database.
pub(crate) fn no_database(status: &Status) -> RequestError {
    let reason = status.get().reason;
    let reason = reason.as_deref().unwrap_or("the database is disabled");
    RequestError::DurableUnavailable {
        reason: format!("durable queues need PostgreSQL: {reason}"),
        outcome_unknown: false,
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use crossbeam_channel::Receiver;
    use queen_messaging::SharedMessaging;

    use super::*;
    use crate::EngineHandle;
    use crate::core::frame::{Frame, ReplyFrame};
    use queen_channel::{MeshEndpoint, mesh};
    use queen_durable::types::{Pop, PopTarget};
    use queen_ephemeral::registry::{QueueRegistry, RegistryConfig};
    use queen_ephemeral::shard::{Shard, ShardSettings};
    use queen_ephemeral::types::Incarnation;

    const TENANT: TenantId = TenantId::from_u128(5);

    struct Fixture {
        core: ShardCore,
        engine: MeshEndpoint<Frame>,
        inbox: Receiver<EngineRequest>,
    }

    fn fixture(inbox_capacity: usize) -> Fixture {
        let registry = Arc::new(QueueRegistry::new(RegistryConfig {
            broker_bytes: 1 << 20,
            queue_bytes: 1 << 20,
            queue_length: 100,
            lease_ms: 30_000,
            retry_limit: 5,
            rate: None,
            require_grant: false,
            tenants: 10,
            shards: 1,
            group_expires_ms: None,
            max_ttl_ms: None,
        }));
        let settings = ShardSettings {
            incarnation: Incarnation(7),
            shard: 0,
            shards: 1,
            ttl_tick_ms: 100,
            linger_ms: 0,
            implicit_idle_ms: 0,
        };
        let (sender, inbox) = crossbeam_channel::bounded(inbox_capacity);
        let handle = EngineHandle::new(
            vec![sender],
            crossbeam_channel::bounded(0).0,
            Arc::new(Status::starting(queen_types::LogGroups(1), 0)),
        );
        let mut endpoints = mesh(2, 4, 4);
        let engine = endpoints.pop().unwrap();
        let mesh = endpoints.pop().unwrap();
        let shard = Shard::new(settings, Arc::clone(&registry));
        Fixture {
            core: ShardCore::new(mesh, shard, SharedMessaging::new(&registry, 0))
                .with_engine(handle),
            engine,
            inbox,
        }
    }

    fn request_id(request: u64) -> RequestId {
        RequestId { core: 0, connection: 3, request, followers: 0, generation: 1 }
    }

    fn pop(wait_ms: Option<u64>) -> Command {
        Command::Pop(Pop {
            target: PopTarget::Queue("q".into()),
            group: "g".into(),
            batch: 1,
            partitions: 1,
            omits_batch: false,
            omits_partitions: false,
            autopilot: false,
            wait_ms,
            auto_ack: false,
            lease_s: None,
            start: None,
            conflation: None,
        })
    }

    fn context_of(completion: Completion) -> DurableContext {
        match completion.response {
            Response::Worker(_, context) => context,
            other => panic!("not a worker's reply: {other:?}"),
        }
    }

    impl Fixture {
        fn submit(&mut self, request: u64, command: Command) -> Submission<Response<'static>> {
            self.core.durable(request_id(request), TENANT, command, None)
        }

        /// Takes the next command from the engine's inbox.
        fn sent(&self) -> (RequestId, Command) {
            let queued = self.inbox.try_recv().unwrap();
            (queued.request_id, *queued.command)
        }

        /// Replies as the engine would.
        fn reply(&mut self, request: u64, reply: DurableReply) -> Option<Completion> {
            let frame = ReplyFrame { request_id: request_id(request), reply: reply.into() };
            self.engine.reply(0, Frame::WorkerReply(Box::new(frame)));
            assert!(self.core.receive_next(MonoTime::ZERO));
            self.core.next_completion()
        }
    }

    /// The completion frees the budget that the request's body holds.
    #[test]
    fn late_reply_to_a_cancelled_command_is_completed() {
        use queen_ephemeral::api::Response::Gone;
        let mut fixture = fixture(1);
        let reply = queen_ephemeral::types::Reply::Reset { dropped: 0 };
        let frame = Frame::Reply(Box::new(ReplyFrame { request_id: request_id(1), reply }));
        fixture.core.receive(MonoTime::ZERO, 1, frame);
        let completion = fixture.core.next_completion().expect("a completion");
        assert_matches!(completion.response, Response::Ephemeral(Gone));
    }

    #[test]
    fn reply_carries_response_context() {
        let mut fixture = fixture(4);
        assert_matches!(fixture.submit(1, pop(None)), Submission::Pending);
        assert_matches!(fixture.sent(), (to, Command::Pop(_)) if to == request_id(1));
        assert_matches!(fixture.submit(2, pop(None)), Submission::Pending);
        assert_matches!(fixture.submit(3, pop(Some(5))), Submission::Pending);
        assert_eq!(fixture.core.in_flight_count(), 3);
        let completion = fixture.reply(1, DurableReply::Acked(Vec::new())).unwrap();
        assert_eq!(
            context_of(completion),
            DurableContext::Pop { autopilot: None, conflation: None, waits: false }
        );
        assert_eq!(fixture.core.in_flight_count(), 2);
    }

    #[test]
    fn empty_batches_skip_the_engine() {
        let mut fixture = fixture(1);
        for command in [Command::Push(Vec::new()), Command::Ack(Vec::new())] {
            assert_matches!(fixture.submit(1, command), Submission::Ready(_));
        }
        assert!(fixture.inbox.is_empty());
    }

    #[test]
    fn full_inbox_rejects_request() {
        let mut fixture = fixture(1);
        assert_matches!(fixture.submit(1, pop(None)), Submission::Pending);
        let Submission::Ready(Response::Worker(WorkerReply::Rejected(err), _)) =
            fixture.submit(2, pop(None))
        else {
            panic!("the inbox should be full");
        };
        assert_matches!(err, RequestError::Overloaded { .. });
        assert_eq!(fixture.core.in_flight_count(), 1);
        assert_eq!(fixture.core.engine().unwrap().fill(), 1.0);
    }

    #[test]
    fn disconnect_cancels_long_poll() {
        let mut fixture = fixture(4);
        fixture.submit(1, pop(Some(5)));
        fixture.sent();
        fixture.core.cancel(MonoTime::ZERO, request_id(1));
        let (to, command) = fixture.sent();
        assert_eq!(to, RequestId::NONE);
        assert_matches!(command, Command::Cancel { request_id: gone } if gone == request_id(1));
        assert_eq!(fixture.core.in_flight_count(), 0);
        // Other pops are not cancelled; their lease is released when the reply arrives.
        fixture.submit(2, pop(None));
        fixture.sent();
        fixture.core.cancel(MonoTime::ZERO, request_id(2));
        assert!(fixture.inbox.is_empty());
    }

    #[test]
    fn release_is_retried_while_inbox_is_full() {
        let mut fixture = fixture(1);
        let start = MonoTime::from_us(1_000);
        // A core's first tick is due at once.
        fixture.core.tick(start);
        let lease_id = Uuid::from_u128(9);
        fixture.submit(1, pop(None));
        fixture.core.release(start, lease_id);
        let due = start.after_ms(NOTIFY_RETRY_MS);
        assert_eq!(fixture.core.next_deadline(), Some(due));
        fixture.core.tick(due);
        let again = due.after_ms(NOTIFY_RETRY_MS);
        assert_eq!(fixture.core.next_deadline(), Some(again));
        assert_matches!(fixture.sent(), (_, Command::Pop(_)));
        fixture.core.tick(again);
        let (to, command) = fixture.sent();
        assert_eq!(to, RequestId::NONE);
        assert_matches!(command, Command::Release { lease_id: sent } if sent == lease_id);
        assert_eq!(fixture.core.next_deadline(), None);
    }

    #[test]
    fn shutdown_leaves_long_polls_to_the_engine_and_starts_none() {
        let mut fixture = fixture(8);
        fixture.submit(1, pop(Some(5)));
        fixture.core.stop(MonoTime::ZERO);
        assert!(fixture.core.next_completion().is_none());
        assert_matches!(fixture.submit(2, pop(Some(5))), Submission::Pending);
        let sent = [(); 2].map(|()| fixture.sent().1);
        let [Command::Pop(_), Command::Pop(last)] = &sent else {
            panic!("{sent:?}");
        };
        assert_eq!(last.wait_ms, None);
    }
}
