//! Calls and topics between the clients of sessions, and HTTP clients that take part in them.
//!
//! ```text
//! caller's shard          the queue's home shard            worker's shard
//! Callers --- call -----> Service: waiting -> running ----> Workers
//!         <------------------------------------------------ reply
//!                         frees the slot <----------------- finished
//!
//! publisher's shard       the partition's shard             each shard with subscribers
//! Callers -- publish ---> Shard: push --------------------> Subscribers: log -> sessions
//! ```
//!
//! The three shards can be on different cores and brokers. Each shard has one [`Messaging`], which
//! plays all three roles. Like a [`Shard`], it performs no I/O and reads no clock. The server passes
//! it the frames of clients and the messages of other shards, calls [`Messaging::run`], and then
//! takes its batches for other cores and its [`Output`]s.
//!
//! The shard of a caller, a worker or a subscriber reaches another broker through a link that it has opened, and the
//! home shard responds on the same link. When the link closes, both ends therefore know which
//! registrations and calls are affected.
//!
//! # Invariants
//!
//! - A call is written to at most one worker, or to each broadcast worker at most once.
//! - A call that is not cancelled has exactly one outcome.
//! - A worker never holds more calls than it has slots, also across moves of its queue.
//! - A call is rejected with a temporary error only if no worker has received it.
//! - A broadcast ends without an error only if it has reached every broadcast worker.
//! - A subscriber gets each partition in order, with a gap wherever messages may be missing.
//! - Only the messages of topics are dropped when a route is full, and a gap then follows.
//!
//! # Modules
//!
//! | Role | Modules |
//! |---|---|
//! | Caller's shard | `callers` |
//! | Home shard | `services`, `service`, `pool`, `capacity`, `topic`, `publishes`, `unserved` |
//! | Worker's shard | `workers` |
//! | Subscriber's shard | `subscribers`, `fan_out`, `log`, `turns` |
//! | All | `message`, `router`, `registrar`, `census`, `dropped`, `scan_timer`, `window` |

mod callers;
mod capacity;
mod census;
mod dropped;
mod fan_out;
mod log;
mod message;
mod pool;
mod publishes;
mod registrar;
mod router;
mod scan_timer;
mod service;
mod services;
mod subscribers;
mod topic;
mod turns;
mod unserved;
mod window;
mod workers;

use std::sync::Arc;

use callers::Callers;
use census::Reporter;
pub use fan_out::Sink;
pub use log::Published;
pub use message::{Departure, Message, SessionMember};
use message::{HandlerResult, JobId, ToCaller, ToHome, ToLog, ToMember};
pub use router::{Batch, Caller, MemberEvent, Output, Peer};
use router::{Input, Router};
pub use services::CallTotals;
use services::{Context, Services};
pub use subscribers::NewSubscriber;
use subscribers::Subscribers;
use workers::Workers;
pub use workers::{NewWorker, UnsentCall};

use crate::registry::QueueRegistry;
use crate::shard::{Effect, Shard};
use crate::types::{
    Body, Call, CallId, Destination, Incarnation, LinkId, NewCall, Outcome, Pushed, QueueAddress,
    QueueEvent, Reply, ReplyPush, Route,
};
use queen_api::Failure;
use queen_types::{MemberNumber, MonoTime, RequestError, RequestId, TenantId};

/// The messages and events that one call of [`Messaging::run`] produces before it stops. A single
/// broadcast can exceed it.
const STEPS_MAX: usize = 8_192;

const LINK_CONGESTED: RequestError =
    RequestError::Overloaded { text: "too much data is in transit between brokers; retry shortly" };

/// One shard's part in all calls and topics.
#[derive(Debug)]
pub struct Messaging {
    router: Router,
    callers: Callers,
    services: Services,
    workers: Workers,
    subscribers: Subscribers,
    reporter: Reporter,
}

/// The frames of clients.
impl Messaging {
    /// Starts a call, unless `caller` already has one. Returns whether it did.
    #[inline]
    pub fn call(&mut self, now: MonoTime, caller: Caller, call: NewCall) -> bool {
        let is_new = self.callers.find(caller).is_none();
        if is_new {
            self.callers.start(&mut self.router, now, caller, call);
        }
        is_new
    }

    /// Ends a call, if it is in progress. No event follows.
    pub fn cancel(&mut self, caller: Caller) {
        if let Some(id) = self.callers.find(caller) {
            self.callers.cancel(&mut self.router, id);
        }
    }

    /// Adds a worker with an unused id, which then gets [`MemberEvent::Started`] or [`MemberEvent::Ended`].
    ///
    /// # Errors
    /// The worker does not fit the memory limits.
    pub fn serve(
        &mut self,
        now: MonoTime,
        member: SessionMember,
        worker: NewWorker,
    ) -> Result<(), RequestError> {
        assert!(!self.has_member(member), "the id is in use");
        self.workers.add(&mut self.router, now, member, worker)
    }

    /// Like [`Self::serve`], for a subscriber.
    pub fn subscribe(
        &mut self,
        now: MonoTime,
        member: SessionMember,
        subscriber: NewSubscriber,
    ) -> Result<(), RequestError> {
        assert!(!self.has_member(member), "the id is in use");
        self.subscribers.add(&mut self.router, now, member, subscriber)
    }

    /// Ends a subscriber, or a worker after its last call. Returns whether [`MemberEvent::Ended`]
    /// follows.
    pub fn end_member(&mut self, member: SessionMember) -> bool {
        self.subscribers.end(&mut self.router, member, None)
            || self.workers.unserve(&mut self.router, member)
    }

    /// Passes on a worker's answer to a call, and frees its slot. `None` means that the handler has
    /// ended without a result.
    #[inline]
    pub fn answer(
        &mut self,
        now: MonoTime,
        member: SessionMember,
        number: u32,
        outcome: Option<Outcome>,
    ) {
        self.workers.answer(&mut self.router, now, member, number, outcome);
    }

    /// Passes on a part of a worker's streamed reply. `None` ends the stream, and frees the slot.
    pub fn stream(
        &mut self,
        now: MonoTime,
        member: SessionMember,
        number: u32,
        part: Option<Body>,
    ) {
        self.workers.stream(&mut self.router, now, member, number, part);
    }

    /// Lets the worker of a stream continue, because its caller has consumed this much.
    pub fn consume(&mut self, caller: Caller, bytes: u32) {
        self.callers.consume(&mut self.router, caller, bytes);
    }

    /// Lets a subscriber receive more messages, or frees slots that [`NewWorker::busy`] has reported.
    pub fn add_credit(&mut self, now: MonoTime, member: SessionMember, credit: u32) {
        if !self.subscribers.add_credit(now, member, credit) {
            self.workers.add_credit(&mut self.router, member, credit);
        }
    }

    /// Ends all members of a session at once. Workers still answer the calls that they hold.
    pub fn expel_members(&mut self, session: u32, failure: &Failure) {
        let mut ids = Vec::from_iter(self.members_of(session).map(|(id, _)| id));
        ids.sort_unstable();
        for member in ids.into_iter().map(|id| SessionMember { session, id }) {
            if !self.subscribers.end(&mut self.router, member, Some(Box::new(failure.clone()))) {
                self.workers.expel(&mut self.router, member, failure.clone());
            }
        }
    }

    /// Cancels the calls of a session that has ended, and removes its members. No further
    /// output follows for it.
    pub fn close_session(
        &mut self,
        session: u32,
        departure: Departure,
        mut unsent: Vec<UnsentCall>,
    ) {
        for id in self.callers.ids_of(session) {
            self.callers.cancel(&mut self.router, id);
        }
        self.router.outputs.retain(|output| match *output {
            Output::Member(member, MemberEvent::Call(number, ref call))
                if member.session == session =>
            {
                unsent.push(UnsentCall { worker: member.id, number, call: Arc::clone(call) });
                false
            }
            Output::Member(SessionMember { session: other, .. }, _)
            | Output::Caller(
                Caller::Session { session: other, .. } | Caller::Control { session: other, .. },
                _,
            ) => other != session,
            Output::Caller(..) | Output::Link(..) => true,
        });
        self.workers.close_session(&mut self.router, session, departure, unsent);
        self.subscribers.close_session(&mut self.router, session);
    }

    pub fn has_call(&self, caller: Caller) -> bool {
        self.callers.find(caller).is_some()
    }

    pub fn has_member(&self, member: SessionMember) -> bool {
        self.workers.contains(member) || self.subscribers.contains(member)
    }

    /// The ids and queues of a session's members.
    pub fn members_of(&self, session: u32) -> impl Iterator<Item = (u32, &QueueAddress)> {
        self.workers_of(session).chain(self.subscribers_of(session))
    }

    pub fn workers_of(&self, session: u32) -> impl Iterator<Item = (u32, &QueueAddress)> {
        self.workers.of_session(session)
    }

    pub fn subscribers_of(&self, session: u32) -> impl Iterator<Item = (u32, &QueueAddress)> {
        self.subscribers.of_session(session)
    }

    pub fn member_count(&self, session: u32) -> usize {
        self.workers.count_of(session).0 + self.subscribers.count_of(session)
    }

    /// The calls that a session has made, and those that its workers hold.
    #[inline]
    pub fn call_count(&self, session: u32) -> usize {
        self.workers.count_of(session).1 + self.callers.count_of(session)
    }

    /// Whether closing a session would fail a call whose caller still waits.
    pub fn is_session_busy(&self, session: u32) -> bool {
        self.callers.count_of(session) > 0 || self.workers.have_calls(session)
    }
}

/// The messages of subscribers, which sessions fetch in turns.
impl Messaging {
    /// Whether [`Self::begin_turn`] may return a session.
    #[inline]
    pub fn has_turns(&self) -> bool {
        !self.subscribers.turns.is_empty()
    }

    /// Returns the next session that has frames to [deliver](Self::deliver).
    #[inline]
    pub fn begin_turn(&mut self, now: MonoTime) -> Option<u32> {
        self.subscribers.turns.begin(now)
    }

    /// Passes the frames of a session's subscribers to `sink`, until that is full.
    #[inline]
    pub fn deliver(&mut self, now: MonoTime, session: u32, sink: &mut impl Sink) {
        self.subscribers.deliver(now, session, sink);
    }

    /// Lets a session have another turn, because its frames have been written.
    #[inline]
    pub fn end_turn(&mut self, now: MonoTime, session: u32) {
        self.subscribers.turns.end(now, session);
    }

    /// The estimated memory of this shard's logs.
    pub fn log_bytes(&self) -> u64 {
        self.subscribers.log_bytes()
    }
}

/// HTTP workers.
impl Messaging {
    /// Ends a call of this shard with the reply that an HTTP worker has pushed.
    pub fn push_reply(
        &mut self,
        now: MonoTime,
        tenant: TenantId,
        push: &mut ReplyPush<'_>,
    ) -> Reply {
        let id = CallId::of(push.address);
        let mut discarded = push.count;
        if self.callers.belongs_to(id, tenant) {
            discarded = 0;
            if let Some((body, error_code)) = push.reply.take() {
                let outcome = match error_code {
                    Some(code) => Outcome::Error { code, body },
                    None => Outcome::Reply(body),
                };
                self.callers.on_event(&mut self.router, now, id, ToCaller::Part(0, outcome));
            }
        }
        Reply::Pushed(Pushed { discarded, ..Pushed::without_ttl(push.count) })
    }

    /// Lets a popped call start again, because nothing of the pop's response was written.
    pub fn return_call(&mut self, call: Arc<Call>, caller: Route) {
        self.router.tell_caller(caller, call.origin.shard, call.id, ToCaller::Returned(call));
    }

    /// Fails a popped call that cannot be written into the pop's response.
    pub fn fail_call(&mut self, call: &Call, caller: Route, err: RequestError) {
        self.router.reject(caller, call.origin.shard, call.id, err);
    }
}

/// Peer links.
impl Messaging {
    /// Records a link that this core has opened, or a change of its state.
    pub fn set_peer(&mut self, now: MonoTime, member: MemberNumber, peer: Peer) {
        let before = self.router.peers.insert(member, peer);
        if !peer.is_stalled
            && before.is_none_or(|before| before.is_stalled || before.link != peer.link)
        {
            self.follow_placement(now);
        }
    }

    /// Stops using a link for new calls, replies and registrations.
    pub fn remove_peer(&mut self, link: LinkId) {
        self.router.peers.retain(|_, peer| peer.link != link);
    }

    /// Whether a call of this shard's clients depends on a link that it has opened.
    pub fn uses_link(&self, link: LinkId) -> bool {
        let route = Route::Link { core: self.router.core, link };
        self.callers.uses(route) || self.workers.uses(route)
    }

    /// Tells all shards that a link of this core has closed.
    pub fn on_link_closed(&mut self, link: LinkId) {
        self.remove_peer(link);
        let route = Route::Link { core: self.router.core, link };
        self.router.post_to_all(|| Input::LinkClosed(route));
    }

    /// Passes a message from a link to the shard that it is for.
    pub fn on_link_message(&mut self, link: LinkId, message: Message) {
        let Router { core, shards, .. } = self.router;
        let shard = match &message {
            Message::Call(call) => call.queue.home(shards),
            Message::Home(queue, _) => queue.home(shards),
            Message::Member(..) | Message::Log(..) => core,
            Message::Caller { shard, .. } => *shard,
            &Message::Census(report) => return self.router.post_to_all(|| Input::Census(report)),
        };
        if shard < shards {
            self.router.post(shard, Input::Message { from: Route::Link { core, link }, message });
        }
    }

    /// Fails the call or reply in a message, or drops its published messages, for a link that has too much unsent data. Returns the
    /// message that must be sent even so, if any.
    pub fn on_congested(&mut self, link: LinkId, mut message: Message) -> Option<Message> {
        let response = match &mut message {
            &mut Message::Log(log, ToLog::Messages { .. }) => {
                let route = Route::Link { core: self.router.core, link };
                self.router.dropped.add(Destination { route, log });
                return None;
            }
            Message::Call(call) => {
                let event = ToCaller::Rejected(Box::new(LINK_CONGESTED.into()));
                Message::Caller { shard: self.router.core, call: call.id, event }
            }
            Message::Home(_, ToHome::Part(part)) => {
                let event = ToCaller::Part(part.part, Outcome::failure(LINK_CONGESTED));
                Message::Caller { shard: self.router.core, call: part.call.id, event }
            }
            &mut Message::Caller { shard, call, event: ToCaller::Moved(ref part) } => {
                let event = ToCaller::Part(part.part, Outcome::failure(LINK_CONGESTED));
                return Some(Message::Caller { shard, call, event });
            }
            Message::Member(_, ToMember::Assign { call, part }) => {
                let job = JobId { call: call.id, part: *part };
                let undelivered = Some(Box::new(Outcome::failure(LINK_CONGESTED)));
                let result = HandlerResult::new(undelivered.as_deref(), None);
                Message::Home(
                    Arc::clone(&call.queue),
                    ToHome::Finished { job, undelivered, result },
                )
            }
            other => {
                if let Some(outcome) = other.outcome_mut().filter(|it| it.body().is_some()) {
                    *outcome = Outcome::failure(RequestError::ReplyDropped);
                }
                return Some(message);
            }
        };
        self.on_link_message(link, response);
        None
    }

    /// Registers the members whose queues have moved with the new owners, and sends the gaps that
    /// follow a move.
    pub fn follow_placement(&mut self, now: MonoTime) {
        self.workers.follow_placement(&mut self.router, now);
        self.subscribers.follow_placement(&mut self.router, now);
        self.reporter.report(&mut self.router, now, &self.workers);
        for queue in self.router.registry.take_topic_gaps() {
            queue.destinations().iter().for_each(|&log| self.router.tell_log(log, ToLog::Gap));
        }
    }
}

/// The event loop.
impl Messaging {
    pub fn new(core: u16, incarnation: Incarnation, registry: Arc<QueueRegistry>) -> Messaging {
        Messaging {
            router: Router::new(core, incarnation.0, registry),
            callers: Callers::default(),
            services: Services::default(),
            workers: Workers::default(),
            subscribers: Subscribers::default(),
            reporter: Reporter::default(),
        }
    }

    /// Accepts the messages of another core.
    pub fn receive(&mut self, batch: Batch) {
        self.router.inbox.extend(batch.inputs);
    }

    /// Accepts an event from this core's shard.
    pub fn on_queue_event(&mut self, event: Box<QueueEvent>, shard: &Shard) {
        if let QueueEvent::Published(logs, messages) = &*event {
            let budget = shard.responses();
            self.router.publish(logs, messages, budget.is_overdrawn_by(messages.payload_bytes));
        } else if let Some(queue) = event.queue() {
            self.router.post(queue.home(self.router.shards), Input::Queue(event));
        }
    }

    /// Accepts the shard's reply to a request whose origin is `Origin::Publish`.
    pub fn on_published(&mut self, request_id: RequestId, reply: Reply) {
        self.services.publishes.finish(&mut self.router, request_id, reply);
    }

    /// Whether [`Self::run`] has inputs left.
    #[inline]
    pub fn has_inputs(&self) -> bool {
        !self.router.inbox.is_empty()
    }

    /// Whether there are inputs, batches or outputs.
    #[inline]
    pub fn has_work(&self) -> bool {
        self.has_inputs() || !self.router.outputs.is_empty() || self.router.has_batches()
    }

    /// Handles a bounded number of inputs.
    pub fn run(&mut self, now: MonoTime, shard: &mut Shard, effects: &mut Vec<Effect>) {
        self.router.steps = 0;
        while self.router.steps < STEPS_MAX
            && let Some(input) = self.router.inbox.pop_front()
        {
            self.router.steps += 1;
            let context = &mut Context { now, router: &mut self.router, shard, effects };
            match input {
                Input::Message { from, message } => match message {
                    Message::Call(call) => self.services.on_call(context, from, call),
                    Message::Home(queue, message) => {
                        self.services.on_message(context, from, &queue, message);
                    }
                    Message::Member(address, message) => {
                        self.workers.on_message(context.router, now, from, address, message);
                    }
                    Message::Census(_) => unreachable!("it arrives as an input of its own"),
                    Message::Log(address, message) => {
                        self.subscribers.on_message(context.router, now, address, message);
                    }
                    Message::Caller { call, event, .. } => {
                        self.callers.on_event(context.router, now, call, event);
                    }
                },
                Input::Forward(link, message) => self.router.emit(Output::Link(link, message)),
                Input::LinkClosed(route) => {
                    self.services.on_link_closed(context, route);
                    self.workers.on_link_closed(context.router, now, route);
                    self.subscribers.on_link_closed(now, route);
                    self.callers.on_link_closed(context.router, route);
                }
                Input::Census(report) => {
                    self.router.census.on_report(now, &self.router.registry.placement(), report);
                }
                Input::Queue(event) => on_queue_event(&mut self.services, context, *event),
            }
        }
    }

    /// Takes a batch, which must be passed to [`Self::receive`] on that core, in order.
    pub fn next_batch(&mut self, shard: &Shard) -> Option<(u16, Batch)> {
        let (core, mut batch) = self.router.next_batch()?;
        batch.charge = shard.responses().charge(batch.bytes);
        Some((core, batch))
    }

    /// Sets the bitmask of the cores whose channels are full. New calls for them are rejected.
    #[inline]
    pub fn set_congested_cores(&mut self, cores: u64) {
        self.router.congested_cores = cores;
    }

    #[inline]
    pub fn next_output(&mut self) -> Option<Output> {
        self.router.next_output()
    }

    /// When [`Self::tick`] and [`Self::run`] must next be called.
    #[inline]
    pub fn next_deadline(&self) -> MonoTime {
        if self.has_work() {
            return MonoTime::ZERO;
        }
        let calls = self.callers.timer.due_at().min(self.workers.timer.due_at());
        let topics = self.subscribers.next_deadline().min(self.router.dropped.due_at());
        calls
            .min(topics)
            .min(self.reporter.due_at)
            .min(self.workers.registrar.retry_at)
            .min(self.services.next_tick())
    }

    pub fn tick(&mut self, now: MonoTime, shard: &mut Shard, effects: &mut Vec<Effect>) {
        self.callers.tick(&mut self.router, now);
        self.workers.tick(&mut self.router, now);
        self.subscribers.tick(&mut self.router, now);
        if self.reporter.due_at <= now {
            self.reporter.report(&mut self.router, now, &self.workers);
        }
        for log in self.router.dropped.take_due(now) {
            self.router.tell_log(log, ToLog::Gap);
        }
        self.services.tick(&mut Context { now, router: &mut self.router, shard, effects });
    }

    /// Fails the waiting calls, because the operator has paused all queues.
    pub fn on_paused(&mut self, now: MonoTime, shard: &mut Shard, effects: &mut Vec<Effect>) {
        self.services.on_paused(&mut Context { now, router: &mut self.router, shard, effects });
    }

    /// Gives up all queues, for shutdown. Running calls continue.
    pub fn stop(&mut self, now: MonoTime, shard: &mut Shard, effects: &mut Vec<Effect>) {
        self.callers.has_no_owner = self.router.registry.placement().peers().next().is_none();
        self.services.stop(&mut Context { now, router: &mut self.router, shard, effects });
    }

    /// Ends a call with an error, if it is in progress.
    pub fn abort(&mut self, caller: Caller, err: RequestError) {
        if let Some(id) = self.callers.find(caller) {
            self.callers.abort(&mut self.router, id, err);
        }
    }

    /// Whether a caller waits for a call of one of this shard's services.
    pub fn has_running_calls(&self) -> bool {
        self.services.has_calls()
    }

    /// The totals of this shard's services.
    pub fn totals(&self) -> CallTotals {
        self.services.totals
    }

    /// The number of calls, services, workers, held calls and logs.
    pub fn entries(&self) -> usize {
        self.callers.len()
            + self.services.len()
            + self.workers.len()
            + self.subscribers.topic_count()
    }
}

fn on_queue_event(services: &mut Services, context: &mut Context<'_>, event: QueueEvent) {
    match event {
        QueueEvent::Pop(pop) => services.on_pop(context, pop),
        QueueEvent::Parked(queue) => services.on_parked(context, &queue),
        QueueEvent::HasCalls(queue) => {
            if let Some(pop) = context.shard.release_consumer(context.now, &queue, context.effects)
            {
                let home = queue.home(context.router.shards);
                context.router.post(home, Input::Queue(Box::new(QueueEvent::Pop(pop))));
            }
        }
        QueueEvent::Reset(queue) => services.on_reset(context, &queue),
        QueueEvent::Removed(queue) => services.on_removed(context, &queue),
        QueueEvent::Members { request_id, queue, range } => {
            services.on_members(context, request_id, &queue, range);
        }
        QueueEvent::Published(..) => unreachable!("it is not for the home shard"),
    }
}
