//! The per-core [`Service`]: routes each HTTP request, submits it to the [`ShardCore`] or a worker,
//! and writes the response, either immediately or when the reply arrives.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::sync::Arc;
use std::task::{Context, Poll};

use bytes::{Bytes, BytesMut};
use uuid::Uuid;

use super::delivery::UnsentDelivery;
use super::forwarding::{LeaderRequest, NO_RESPONSE, RELAY_STYLE, Relays, Split};
use super::offload::{self, INLINE_RESPONSE_BYTES_MAX, OffloadThreads, Prepared};
use super::streamed::{self, Streamed};
use super::verification::VerificationQueue;
use crate::api::{ApiError, BodyBytes, ErrorEnvelope};
use crate::auth::{Authenticator, OriginPolicy, TokenVerifier};
use crate::cluster::{Cluster, Forwarder, Inbound, Peers};
use crate::durable::api::DurableContext;
use crate::durable::query::{Query, QueryHandle};
use crate::durable::storage::lease_id::lease_log_group;
use crate::durable::types::Command as DurableCommand;
use crate::ephemeral;
use crate::ephemeral::api::listing::Listing;
use crate::ephemeral::registry::QueueRegistry;
use crate::ephemeral::types::{Command, Exchange, Reply};
use crate::http::{Head, ParseError, ResponseHead, ResponseStyle, write_response};
use crate::metrics::{CoreCounters, MetricsRegistry, RequestRecorder};
use crate::net::{Body, CallOutcome, Connections, Decoded, Deferral, Request, Service};
use crate::runtime::{self, Notify, TurnQueue};
use crate::server::Status;
use crate::server::core::durable::{DurableOutcome, WorkerCompletion, no_database};
use crate::server::core::exchange::{ExchangeOutcome, popped_by};
use crate::server::core::frame::WorkerReply;
use crate::server::core::{Completion, Outcome, ShardCore};
use crate::server::notifiers::CoreNotifiers;
use crate::server::routing::router::{Call, Route, Routed, Router, rejected_tag};
use crate::server::system::monitoring::Monitor;
use crate::types::{LogGroup, MonoTime, RequestError, RequestId, RequestTag, TenantId, cores_of};

/// Frames that a core processes before it yields to its own connections.
const FRAMES_STEP_MAX: usize = 256;
/// Time after which a core yields even with fewer frames, because one can carry 10,000 messages.
const FRAMES_STEP_MS: u64 = 1;
/// Larger undelivered responses are requeued later, one per event-loop iteration.
const INLINE_REQUEUE_MESSAGES_MAX: usize = 128;

pub(crate) type Handled = CallOutcome<UnsentDelivery, Streamed>;

/// The arguments of [`RequestHandler::new`].
pub struct HandlerParts {
    pub core: ShardCore,
    pub registry: Arc<QueueRegistry>,
    pub status: Arc<Status>,
    pub cluster: Arc<Cluster>,
    /// `None` without a database.
    pub queries: Option<QueryHandle>,
    pub metrics: MetricsRegistry,
    pub monitor: Arc<Monitor>,
    /// This core's number, from 0.
    pub core_id: u16,
    pub notifiers: CoreNotifiers,
    /// Whether requests must carry the tenant header.
    pub tenancy: bool,
    /// `None` if authentication is disabled.
    pub tokens: Option<Arc<TokenVerifier>>,
    pub origins: OriginPolicy,
    /// The timeout of long polls that do not specify one.
    pub pop_default_timeout_ms: u64,
    /// How long the core busy-polls after its last event before it sleeps. 0 disables this.
    pub spin_us: u64,
}

/// Serves the requests of one core. Shared by all its tasks, and never by two threads.
pub struct RequestHandler {
    pub(crate) core: RefCell<ShardCore>,
    pub(crate) core_id: u16,
    pub(crate) registry: Arc<QueueRegistry>,
    pub(crate) status: Arc<Status>,
    pub(crate) cluster: Arc<Cluster>,
    /// Send durable requests to the leader. Indexed by log group (a set of tenants with one
    /// leader).
    pub(crate) forwarders: Vec<Rc<Forwarder>>,
    /// Sends ephemeral requests to the brokers that own their queues.
    pub(crate) peers: Rc<Peers>,
    pub(crate) relays: RefCell<Relays>,
    /// Receives the requests that other brokers forward.
    pub(crate) inbound: Rc<Inbound>,
    pub(crate) queries: Option<QueryHandle>,
    pub(crate) connections: Connections<RequestHandler>,
    pub(crate) metrics: MetricsRegistry,
    pub(crate) monitor: Arc<Monitor>,
    pub(crate) counters: Arc<CoreCounters>,
    recorder: RequestRecorder,
    /// The metrics tag of the request being dispatched, used if its response is deferred.
    deferred_tag: Cell<RequestTag>,
    notifiers: CoreNotifiers,
    pub(crate) router: Router,
    verifications: VerificationQueue,
    pub(crate) offload: OffloadThreads,
    /// Spreads large responses and requeues over iterations of the event loop.
    pub(crate) deliveries: TurnQueue,
    spin_us: u64,
    last_event: Cell<MonoTime>,
    /// Wakes the task that receives frames from other threads, so that it resumes busy-polling
    /// after local activity.
    activity: Notify,
    /// The deadline that the timer task is sleeping until.
    timer_deadline: Cell<MonoTime>,
    /// Wakes the timer task when an earlier deadline appears.
    pub(crate) rearm_timer: Notify,
    /// Notified when the core leaves its sleep.
    pub(crate) woken: Notify,
}

impl RequestHandler {
    pub fn new(
        parts: HandlerParts,
        offload: OffloadThreads,
        connections: &Connections<RequestHandler>,
    ) -> RequestHandler {
        RequestHandler {
            core: RefCell::new(parts.core),
            registry: parts.registry,
            status: parts.status,
            forwarders: Vec::from_iter(parts.cluster.log_groups.all().map(|log_group| {
                Forwarder::new(
                    Arc::clone(&parts.cluster),
                    log_group,
                    Rc::new(connections.clone()),
                )
            })),
            core_id: parts.core_id,
            peers: Peers::new(Arc::clone(&parts.cluster), Rc::new(connections.clone())),
            relays: RefCell::default(),
            inbound: Inbound::new(
                parts.core_id,
                Arc::clone(&parts.cluster),
                Rc::new(connections.clone()),
            ),
            cluster: parts.cluster,
            queries: parts.queries,
            connections: connections.clone(),
            counters: Arc::clone(parts.metrics.core(usize::from(parts.core_id))),
            recorder: RequestRecorder::new(
                Arc::clone(parts.metrics.core(usize::from(parts.core_id))),
                runtime::now,
            ),
            deferred_tag: Cell::new(RequestTag::UNMATCHED),
            monitor: parts.monitor,
            metrics: parts.metrics,
            notifiers: parts.notifiers,
            verifications: VerificationQueue::default(),
            offload,
            deliveries: TurnQueue::default(),
            router: Router {
                origins: parts.origins,
                tenancy: parts.tenancy,
                authenticator: parts.tokens.map(Authenticator::new),
                pop_default_timeout_ms: parts.pop_default_timeout_ms,
            },
            spin_us: parts.spin_us,
            last_event: Cell::new(MonoTime::ZERO),
            activity: Notify::new(),
            timer_deadline: Cell::new(MonoTime::NEVER),
            rearm_timer: Notify::new(),
            woken: Notify::new(),
        }
    }

    /// Processes frames from other threads, within a count and time budget. Returns `true` if the
    /// budget ran out.
    pub(crate) fn receive_frames(&self) -> bool {
        let started = runtime::now();
        let (mut now, end) = (started, started.after_ms(FRAMES_STEP_MS));
        let mut remaining = FRAMES_STEP_MAX;
        while remaining > 0 && now <= end && self.core.borrow_mut().receive_next(now) {
            remaining -= 1;
            now = runtime::now();
        }
        // A wake-up without frames can mean that a full channel now has space for our overflow.
        if remaining < FRAMES_STEP_MAX || self.core.borrow().mesh().overflow_len() > 0 {
            self.deliver_worker_completions();
            self.finish_iteration();
        }
        remaining == 0 || now > end
    }

    /// See [`ShardCore::try_sleep`].
    pub(crate) fn try_sleep(&self) -> bool {
        self.core.borrow_mut().try_sleep()
    }

    /// Whether the busy-poll window after the last event is still open.
    pub(crate) fn should_spin(&self) -> bool {
        self.spin_us > 0 && {
            let idle = runtime::now().since(self.last_event.get());
            idle.as_micros() < u128::from(self.spin_us)
        }
    }

    /// Ready after local activity. Never ready if busy-polling is disabled.
    pub(crate) fn poll_activity(&self, context: &mut Context<'_>) -> Poll<()> {
        if self.spin_us == 0 {
            return Poll::Pending;
        }
        self.activity.poll_notified(context)
    }

    pub(crate) fn record_activity(&self) {
        if self.spin_us > 0 {
            self.last_event.set(runtime::now());
            self.activity.notify();
        }
    }

    /// Marks the core as awake.
    pub(crate) fn wake(&self) {
        self.core.borrow_mut().wake();
        self.woken.notify();
    }

    pub(crate) fn wake_all(&self) {
        self.notifiers.wake_all();
    }

    /// Processes expired deadlines and returns the next one.
    pub(crate) fn tick(&self) -> MonoTime {
        // The caller is the timer task, so suppress notifications to it.
        self.timer_deadline.set(MonoTime::ZERO);
        self.core.borrow_mut().tick(runtime::now());
        self.finish_iteration();
        let next = self
            .core
            .borrow()
            .next_deadline()
            .unwrap_or(MonoTime::NEVER);
        self.timer_deadline.set(next);
        next
    }

    /// Completes all long polls with an empty result, for shutdown.
    pub(crate) fn end_long_polls(&self) {
        self.end_forwarded_long_polls();
        self.core.borrow_mut().stop(runtime::now());
        self.deliver_worker_completions();
        self.finish_iteration();
        self.end_relayed_long_polls();
        self.finish_iteration();
    }

    /// Must follow every input to the core. Writes deferred responses, wakes other cores, updates
    /// the counters and re-arms the timer.
    pub(crate) fn finish_iteration(&self) {
        let mut cost = 0;
        loop {
            // `deliver` borrows the core again, and a requeue may add completions.
            let completion = self.core.borrow_mut().next_completion();
            let Some(completion) = completion else {
                break;
            };
            match offload::reply_cost(completion.command.as_ref(), &completion.reply) {
                bytes if bytes > INLINE_RESPONSE_BYTES_MAX => {
                    self.reply_off_core(completion.client, completion.command, completion.reply);
                }
                bytes => self.pace(&mut cost, bytes, |handler| handler.deliver(completion)),
            }
        }
        self.record_activity();
        let wakeups = self.core.borrow_mut().flush();
        self.notifiers.wake(wakeups);
        self.counters.iterations.add(1);
        self.publish_counters();
        let core = self.core.borrow();
        if let Some(deadline) = core.next_deadline()
            && deadline < self.timer_deadline.get()
        {
            self.timer_deadline.set(deadline);
            self.rearm_timer.notify();
        }
    }

    /// Writes a deferred response, or requeues its messages if the connection has closed.
    fn deliver(&self, completion: Completion) {
        let Completion {
            client,
            reply,
            command,
        } = completion;
        if matches!(reply, Reply::Gone) {
            return match client.is_direct() {
                true => self.connections.drop_request(client),
                false => self.respond_encoded(client, NO_RESPONSE.into(), None),
            };
        }

        if !client.is_direct() {
            let mut out = BytesMut::new();
            let delivery = self.write_ephemeral(command.as_ref(), reply, RELAY_STYLE, &mut out);
            return self.respond_encoded(client, out.freeze(), delivery);
        }
        let mut undelivered = Some(reply);
        self.connections.respond(client, |style, out| {
            let reply = undelivered.take().expect("called once");
            self.write_ephemeral(command.as_ref(), reply, style, out)
        });
        if let Some(delivery) = undelivered.and_then(UnsentDelivery::from_ephemeral) {
            self.undo_delivery(delivery);
        }
    }

    /// Writes the responses for replies from worker threads. Only frames and shutdown produce
    /// these, so `finish_iteration` does not check for them.
    fn deliver_worker_completions(&self) {
        let mut cost = 0;
        loop {
            let next = self.core.borrow_mut().next_worker_completion();
            let Some(WorkerCompletion {
                client,
                reply,
                context,
            }) = next
            else {
                return;
            };
            match reply {
                WorkerReply::Rejected(RequestError::NotLeader) if client.is_forwarded() => {
                    self.inbound.reject(client)
                }
                _ => self.pace(
                    &mut cost,
                    offload::worker_reply_bytes(&reply),
                    move |handler| handler.respond_for_worker(client, context, reply),
                ),
            }
        }
    }

    #[inline]
    fn write_ephemeral(
        &self,
        command: Option<&Command<'_>>,
        reply: Reply,
        style: ResponseStyle,
        out: &mut BytesMut,
    ) -> Option<UnsentDelivery> {
        ephemeral::api::write_response(command, &reply, style, out);
        UnsentDelivery::from_ephemeral(reply)
    }

    /// Makes popped messages available again, because their response did not reach the client.
    pub(crate) fn undo_delivery(&self, delivery: UnsentDelivery) {
        let (now, mut core) = (runtime::now(), self.core.borrow_mut());
        match delivery {
            UnsentDelivery::Ephemeral(popped) => core.requeue(now, popped),
            UnsentDelivery::Remote(delivery) => delivery.release(),
            UnsentDelivery::Durable { lease_id } => {
                let forwarder = self.forwarders.get(lease_log_group(lease_id));
                if !forwarder.is_some_and(|forwarder| forwarder.release(lease_id)) {
                    core.release(now, lease_id);
                }
            }
        }
    }

    pub(crate) fn release_locally(&self, lease_id: Uuid) {
        self.core.borrow_mut().release(runtime::now(), lease_id);
        self.finish_iteration();
    }

    pub(crate) fn has_pushes_in_flight(&self, log_group: LogGroup) -> bool {
        self.core.borrow().has_pushes_in_flight(log_group)
    }

    /// Copies this core's statistics into the atomics that the metrics routes read.
    fn publish_counters(&self) {
        let mut core = self.core.borrow_mut();
        let totals = core.statistics();
        self.counters.pushed.set(totals.pushed);
        self.counters.popped.set(totals.popped);
        self.counters.acked.set(totals.acked);
        self.counters.dropped_bounds.set(totals.dropped.bounds);
        self.counters.dropped_ttl.set(totals.dropped.ttl);
        self.counters.dropped_retry.set(totals.dropped.retry);
        self.counters.queues_expired.set(totals.queues_expired);
        self.counters.groups_expired.set(totals.groups_expired);
        self.counters.parked.set(core.parked() as u64);
        self.counters.frames_sent.set(core.mesh().sent());
        self.counters
            .overflow_frames
            .set(core.mesh().overflow_len() as u64);
        let mesh = core.mesh_mut();
        let shards = self.registry.config().shards;
        for other in cores_of(mesh.take_changed()).filter(|&other| other < shards) {
            let index = usize::from(other);
            self.counters.sent_to(index).set(mesh.sent_to(other));
            self.counters
                .received_from(index)
                .set(mesh.received_from(other));
        }
    }

    #[inline(always)]
    pub(crate) fn call_ephemeral(
        &self,
        tenant: TenantId,
        command: Command<'_>,
        client: RequestId,
        style: ResponseStyle,
        out: &mut BytesMut,
    ) -> Handled {
        let (reply, command) = match self.submit(tenant, command, client) {
            Outcome::Ready { reply, command } => (reply, command),
            Outcome::Parked => return CallOutcome::Parked,
            Outcome::Forwarded => return CallOutcome::Forwarded,
        };
        if offload::reply_cost(Some(&command), &reply) > INLINE_RESPONSE_BYTES_MAX {
            return self.reply_off_core(client, Some(command), reply);
        }
        CallOutcome::Responded(self.write_ephemeral(Some(&command), reply, style, out))
    }

    fn submit<'a>(
        &self,
        tenant: TenantId,
        mut command: Command<'a>,
        client: RequestId,
    ) -> Outcome<'a> {
        let now = runtime::now();
        let mut core = self.core.borrow_mut();
        if let Some(reply) = core.prepare(now, tenant, &mut command) {
            return Outcome::Ready { reply, command };
        }
        let outcome = core.command(now, client, tenant, command);
        drop(core);
        self.finish_iteration();
        outcome
    }

    #[inline(always)]
    pub(crate) fn call_exchange(
        &self,
        tenant: TenantId,
        exchange: Exchange<'_>,
        client: RequestId,
        style: ResponseStyle,
        out: &mut BytesMut,
    ) -> Handled {
        let now = runtime::now();
        if exchange
            .pop
            .as_ref()
            .is_some_and(|pop| pop.wait_ms.is_some())
        {
            // The pop may wait long after the pushes have been stored.
            self.connections.release_body(client);
        }
        let rejection = self.registry.admits(tenant).err();
        let mut core = self.core.borrow_mut();
        let outcome = core.exchange(now, client, tenant, exchange, rejection.as_ref());
        drop(core);
        self.finish_iteration();
        match outcome {
            ExchangeOutcome::Ready(exchanged) => {
                if offload::exchange_cost(&exchanged) > INLINE_RESPONSE_BYTES_MAX {
                    return self.reply_to_exchange_off_core(client, exchanged);
                }
                ephemeral::api::exchange::write_response(&exchanged, style, out);
                CallOutcome::Responded(popped_by(exchanged).map(UnsentDelivery::from))
            }
            ExchangeOutcome::Parked => CallOutcome::Parked,
            ExchangeOutcome::Forwarded => CallOutcome::Forwarded,
        }
    }

    pub(crate) fn call_durable(
        &self,
        tenant: TenantId,
        command: DurableCommand,
        client: RequestId,
        style: ResponseStyle,
        out: &mut BytesMut,
    ) -> Handled {
        let context = DurableContext::of(&command);
        let mut core = self.core.borrow_mut();
        let outcome = if core.has_engine() {
            core.durable(client, tenant, command)
        } else {
            DurableOutcome::Ready(WorkerReply::Rejected(self.no_database()))
        };
        drop(core);
        self.finish_iteration();
        match outcome {
            DurableOutcome::Ready(reply) => {
                reply.write(&context, style, out);
                CallOutcome::Responded(None)
            }
            DurableOutcome::Parked => CallOutcome::Parked,
            DurableOutcome::Forwarded => CallOutcome::Forwarded,
        }
    }

    pub(crate) fn call_query(
        &self,
        tenant: TenantId,
        query: Box<dyn Query>,
        envelope: ErrorEnvelope,
        client: RequestId,
        style: ResponseStyle,
        out: &mut BytesMut,
    ) -> Handled {
        let queries = self.queries.as_ref().ok_or_else(|| self.no_database());
        match queries.and_then(|queries| queries.submit(client, tenant, query)) {
            Ok(()) => {
                self.core.borrow_mut().track_query(client, envelope);
                CallOutcome::Forwarded
            }
            Err(err) => self.reject(ApiError::from(err).with_envelope(envelope), style, out),
        }
    }

    pub(crate) fn no_database(&self) -> RequestError {
        no_database(self.status.get().reason.as_deref())
    }

    pub(crate) fn reject(
        &self,
        err: ApiError,
        style: ResponseStyle,
        out: &mut BytesMut,
    ) -> Handled {
        err.write(style, out);
        CallOutcome::Responded(None)
    }

    /// Routes and starts a request. Sets `tag` to the metrics tag for an immediate response.
    #[inline(always)]
    fn dispatch(
        &self,
        request: &Request<'_>,
        client: RequestId,
        tag: &mut RequestTag,
        out: &mut BytesMut,
    ) -> Handled {
        let (style, decoded) = (request.style, request.decoded.take());
        let body = match &request.body {
            Body::Borrowed(bytes) => BodyBytes::borrowed(bytes),
            Body::Owned(bytes) => BodyBytes::owned(bytes),
        };
        let (route, request) = match self.router.route(request.head, body) {
            Ok(Routed::Matched(route, request)) => (route, request),
            Ok(Routed::Options { allow }) => {
                let head = ResponseHead {
                    allow: Some(allow),
                    ..ResponseHead::new(204, "", style)
                };
                write_response(out, &head, |_| ());
                return CallOutcome::Responded(None);
            }
            Err(err) => {
                *tag = rejected_tag(request.head);
                return self.reject(err, style, out);
            }
        };
        *tag = self.recorder.begin(route.index());
        let tenant = request.tenant;
        self.deferred_tag.set(*tag);
        let call = match decoded {
            None => route.decode(&request, |tenant| self.registry.admits(tenant)),
            Some(prepared) => match *prepared.downcast().expect("returned by `decode`") {
                Prepared::Local(call) => call,
                Prepared::Leader(request) => return self.forward(tenant, request, client),
                Prepared::Owners(split) => {
                    if split.long_poll.is_some() {
                        self.deferred_tag.set(RequestTag::untimed(tag.route));
                    }
                    return self.relay(tenant, split, client);
                }
            },
        };
        if tag.weight > 0 && call.as_ref().is_ok_and(Call::is_long_poll) {
            self.deferred_tag.set(RequestTag::untimed(tag.route));
        }
        if (self.registry.has_peers() || self.peers.has_waiting())
            && call
                .as_ref()
                .is_ok_and(|call| self.needs_relay(tenant, call, client))
        {
            return match call
                .and_then(|call| Ok(Split::new(&self.registry, route, &request, call)?))
            {
                Ok(split) => self.relay(tenant, split, client),
                Err(err) => self.reject(err, style, out),
            };
        }
        self.execute(route, &request, call, client, style, out)
    }

    #[inline(always)]
    fn execute(
        &self,
        route: &Route,
        request: &crate::api::Request<'_>,
        call: Result<Call<'_>, ApiError>,
        client: RequestId,
        style: ResponseStyle,
        out: &mut BytesMut,
    ) -> Handled {
        let tenant = request.tenant;
        match call {
            Err(err) => self.reject(err, style, out),
            Ok(Call::Ephemeral(command)) => {
                self.call_ephemeral(tenant, command, client, style, out)
            }
            Ok(Call::Exchange(exchange)) => {
                self.call_exchange(tenant, exchange, client, style, out)
            }
            Ok(Call::Listing(listing)) => {
                let mut listing =
                    Streamed::Listing(Listing::begin(client, tenant, listing, style, out));
                let more = !style.head_only && self.write_next_chunk(&mut listing, out);
                CallOutcome::Streaming(more.then_some(listing))
            }
            Ok(call @ (Call::Durable(_) | Call::Query(..)))
                if self.forwarder(tenant).is_active() =>
            {
                self.forward(tenant, LeaderRequest::new(route, request, call), client)
            }
            Ok(Call::Durable(command)) => self.call_durable(tenant, command, client, style, out),
            Ok(Call::Query(query, envelope)) => {
                self.call_query(tenant, query, envelope, client, style, out)
            }
            Ok(Call::Policies(request)) => self.call_policies(tenant, request, client, style, out),
            Ok(Call::Grants(op)) => self.call_grants(op, client, style, out),
            Ok(Call::SetEnabled(switches)) => self.call_set_enabled(&switches, client, style, out),
            Ok(Call::System(handler)) => {
                self.publish_counters();
                handler(self).write(style, out);
                CallOutcome::Responded(None)
            }
            Ok(Call::Asset(asset)) => asset.write(style, out),
            Ok(Call::PeerLink) => self.accept_peer(request, client, style, out),
            Ok(Call::Local(handler)) => {
                self.publish_counters();
                self.write_local(route, handler(self, request), style, out)
            }
        }
    }
}

impl Service for RequestHandler {
    type Delivery = UnsentDelivery;
    type StreamState = Streamed;

    fn defer(&self, head: &Head<'_>) -> Option<Deferral> {
        self.verifications.defer(&self.router, head)
    }

    #[inline]
    fn is_expensive(&self, head: &Head<'_>, body: &[u8]) -> bool {
        offload::is_expensive(head.path, body)
    }

    fn decode(&self, head: Vec<u8>, body: Bytes) -> impl Future<Output = Decoded> {
        self.decode_off_core(head, body)
    }

    fn call(&self, request: &Request<'_>, client: RequestId, out: &mut BytesMut) -> Handled {
        self.counters.requests.add(1);
        let (start, mut tag) = (out.len(), RequestTag::UNMATCHED);
        let outcome = self.dispatch(request, client, &mut tag, out);
        match &out[start..] {
            [] => self.connections.set_tag(client, self.deferred_tag.get()),
            response => self.recorder.finish(tag, response),
        }
        outcome
    }

    fn on_deferred_response(&self, tag: RequestTag, response: &[u8]) {
        // A request that is completed during its own dispatch has not been tagged yet.
        let is_tagged = tag.route != RequestTag::UNMATCHED.route;
        self.recorder.finish(
            if is_tagged {
                tag
            } else {
                self.deferred_tag.get()
            },
            response,
        );
    }

    fn reject_before_body(
        &self,
        head: &Head<'_>,
        is_large: bool,
        style: ResponseStyle,
        out: &mut BytesMut,
    ) -> bool {
        let Err(err) = self.router.check_head(head, is_large) else {
            return false;
        };
        self.counters.requests.add(1);
        let start = out.len();
        err.write(style, out);
        self.recorder.finish(rejected_tag(head), &out[start..]);
        true
    }

    fn write_next_chunk(&self, streamed: &mut Streamed, out: &mut BytesMut) -> bool {
        let listing = match streamed {
            Streamed::Listing(listing) => listing,
            Streamed::Body(body) => return streamed::write_piece(body, out),
        };
        let command = listing.next_command(self.connections.budgets().responses.allowed_bytes());
        let page = match self.submit(listing.tenant, command, listing.request_id) {
            Outcome::Ready {
                reply: Reply::Queues(page),
                ..
            } => page,
            other => panic!("expected a page of queues: {other:?}"),
        };
        listing.write_page(&page, out)
    }

    fn cancel(&self, client: RequestId) {
        if self
            .forwarders
            .iter()
            .any(|forwarder| forwarder.cancel(client))
        {
            return;
        }
        self.cancel_relay(client);
        self.core.borrow_mut().cancel(runtime::now(), client);
        self.finish_iteration();
    }

    fn on_half_close(&self, client: RequestId) {
        self.half_close_relay(client);
        self.core.borrow_mut().on_half_close(runtime::now(), client);
        self.finish_iteration();
    }

    fn connections_changed(&self, open: usize, accepted: u64) {
        self.counters.connections.set(open as u64);
        self.counters.accepted.set(accepted);
    }

    fn requeue(&self, delivery: UnsentDelivery) {
        // Thousands of connections can close in one iteration of the event loop.
        if matches!(&delivery, UnsentDelivery::Ephemeral(popped) if popped.messages.len() > INLINE_REQUEUE_MESSAGES_MAX)
        {
            return self.run_in_turn(|handler| handler.undo_delivery(delivery));
        }
        self.undo_delivery(delivery);
        self.finish_iteration();
    }

    fn write_error(&self, err: &ParseError, style: ResponseStyle, out: &mut BytesMut) {
        let start = out.len();
        ApiError::from(err).write(style, out);
        self.recorder.finish(RequestTag::UNMATCHED, &out[start..]);
    }
}

impl std::fmt::Debug for RequestHandler {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter
            .debug_struct("RequestHandler")
            .finish_non_exhaustive()
    }
}
