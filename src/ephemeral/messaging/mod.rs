//! Calls between the clients of sessions, and HTTP clients that take part in them.
//!
//! ```text
//! caller's shard          the queue's home shard            worker's shard
//! Callers --- call -----> Service: waiting -> running ----> Workers
//!         <------------------------------------------------ reply
//!                         frees the slot <----------------- finished
//! ```
//!
//! The three shards can be on different cores and brokers. Each shard has one [`Messaging`], which
//! plays all three roles. Like a [`Shard`], it performs no I/O and reads no clock. The server passes
//! it the frames of clients and the messages of other shards, calls [`Messaging::run`], and then
//! takes its batches for other cores and its [`Output`]s.
//!
//! A caller's or worker's shard reaches another broker through a link that it has opened, and the
//! home shard responds on the same link. When the link closes, both ends therefore know which
//! registrations and calls are affected.
//!
//! # Invariants
//!
//! - A call is written to at most one worker, or to each broadcast worker at most once.
//! - A call that is not cancelled has exactly one outcome.
//! - A worker never holds more calls than it has slots, also across moves of its queue.
//! - A call is rejected with a temporary error only if no worker has received it.
//!
//! # Modules
//!
//! | Role | Modules |
//! |---|---|
//! | Caller's shard | `callers` |
//! | Home shard | `services`, `service`, `pool`, `capacity` |
//! | Worker's shard | `workers`, `registrar` |
//! | All | `message`, `router`, `scan_timer` |

mod callers;
mod capacity;
mod message;
mod pool;
mod registrar;
mod router;
mod scan_timer;
mod service;
mod services;
mod workers;

use std::sync::Arc;

use callers::Callers;
pub use message::{Departure, Message, SessionMember};
use message::{JobId, ToCaller, ToHome, ToMember};
pub use router::{Batch, Caller, Output, Peer, WorkerEvent};
use router::{Input, Router};
pub use services::CallTotals;
use services::{Context, Services};
use workers::Workers;
pub use workers::{NewWorker, UnsentCall};

use crate::registry::QueueRegistry;
use crate::shard::{Effect, Shard};
use crate::types::{
    Call, CallId, Incarnation, LinkId, MemberId, NewCall, Outcome, Pushed, QueueAddress,
    QueueEvent, Reply, ReplyPush, Route,
};
use queen_api::Failure;
use queen_types::{MemberNumber, MonoTime, RequestError, TenantId};

/// The messages and events that one call of [`Messaging::run`] produces before it stops. A single
/// broadcast can exceed it.
const STEPS_MAX: usize = 8_192;

const LINK_CONGESTED: RequestError =
    RequestError::Overloaded { text: "too much data is in transit between brokers; retry shortly" };

/// One shard's part in all calls.
#[derive(Debug)]
pub struct Messaging {
    router: Router,
    callers: Callers,
    services: Services,
    workers: Workers,
}

/// The entries that a [`Messaging`] has for one session.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SessionUsage {
    pub workers: usize,
    /// The calls that it has made, and those that its workers hold.
    pub calls: usize,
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

    /// Adds a worker with an unused id, which then gets [`WorkerEvent::Started`] or [`WorkerEvent::Ended`].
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

    /// Ends a worker after its last call. Returns whether [`WorkerEvent::Ended`] follows.
    pub fn unserve(&mut self, member: SessionMember) -> bool {
        self.workers.unserve(&mut self.router, member)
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

    /// Frees slots that [`NewWorker::busy`] has reported.
    pub fn add_credit(&mut self, member: SessionMember, slots: u32) {
        self.workers.add_credit(&mut self.router, member, slots);
    }

    /// Ends all workers of a session at once. They still answer the calls that they hold.
    pub fn expel_workers(&mut self, session: u32, failure: &Failure) {
        for id in Vec::from_iter(self.workers.of_session(session).map(|(id, _)| id)) {
            self.workers.expel(&mut self.router, SessionMember { session, id }, failure.clone());
        }
    }

    /// Cancels the calls of a session that has ended, and removes its workers. No further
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
            Output::Worker(member, WorkerEvent::Call(number, ref call))
                if member.session == session =>
            {
                unsent.push(UnsentCall { worker: member.id, number, call: Arc::clone(call) });
                false
            }
            Output::Worker(SessionMember { session: other, .. }, _)
            | Output::Caller(Caller::Session { session: other, .. }, _) => other != session,
            Output::Caller(..) | Output::Link(..) => true,
        });
        self.workers.close_session(&mut self.router, session, departure, unsent);
    }

    pub fn has_call(&self, caller: Caller) -> bool {
        self.callers.find(caller).is_some()
    }

    pub fn has_member(&self, member: SessionMember) -> bool {
        self.workers.contains(member)
    }

    /// The queues of a session's workers.
    pub fn queues_of(&self, session: u32) -> impl Iterator<Item = &QueueAddress> {
        self.workers.of_session(session).map(|(_, queue)| queue)
    }

    #[inline]
    pub fn usage_of(&self, session: u32) -> SessionUsage {
        let (workers, held_calls) = self.workers.count_of(session);
        SessionUsage { workers, calls: held_calls + self.callers.count_of(session) }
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
        let event = ToCaller::Rejected(Box::new(err.into()));
        self.router.tell_caller(caller, call.origin.shard, call.id, event);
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
        for core in 0..self.router.shards {
            self.router.post(core, Input::LinkClosed(route));
        }
    }

    /// Passes a message from a link to the shard that it is for.
    pub fn on_link_message(&mut self, link: LinkId, message: Message) {
        let Router { core, shards, .. } = self.router;
        let shard = match &message {
            Message::Call(call) => call.queue.home(shards),
            Message::Home(queue, _) => queue.home(shards),
            Message::Member(..) => core,
            Message::Caller { shard, .. } => *shard,
        };
        if shard < shards {
            self.router.post(shard, Input::Message { from: Route::Link { core, link }, message });
        }
    }

    /// Fails the call or reply in a message for a link that has too much unsent data. Returns the
    /// message that must be sent even so, if any.
    pub fn on_congested(&mut self, link: LinkId, mut message: Message) -> Option<Message> {
        let dropped = || Outcome::failure(RequestError::ReplyDropped);
        let response = match &mut message {
            Message::Call(call) => {
                let event = ToCaller::Rejected(Box::new(LINK_CONGESTED.into()));
                Message::Caller { shard: self.router.core, call: call.id, event }
            }
            Message::Member(_, ToMember::Assign { call, part }) => {
                let job = JobId { call: call.id, part: *part };
                let undelivered = Some(Box::new(Outcome::failure(LINK_CONGESTED)));
                Message::Home(Arc::clone(&call.queue), ToHome::Finished { job, undelivered })
            }
            Message::Caller { event: ToCaller::Part(_, outcome), .. }
                if outcome.body().is_some() =>
            {
                *outcome = dropped();
                return Some(message);
            }
            Message::Home(_, ToHome::Finished { undelivered: Some(outcome), .. })
                if outcome.body().is_some() =>
            {
                **outcome = dropped();
                return Some(message);
            }
            _ => return Some(message),
        };
        self.on_link_message(link, response);
        None
    }

    /// Registers the workers whose queues have moved with the new owners.
    pub fn follow_placement(&mut self, now: MonoTime) {
        self.workers.follow_placement(&mut self.router, now);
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
        }
    }

    /// Accepts the messages of another core.
    pub fn receive(&mut self, batch: Batch) {
        self.router.inbox.extend(batch.inputs);
    }

    /// Accepts an event from this core's shard.
    pub fn on_queue_event(&mut self, event: Box<QueueEvent>) {
        let home = event.queue().home(self.router.shards);
        self.router.post(home, Input::Queue(event));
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
                    Message::Caller { call, event, .. } => {
                        self.callers.on_event(context.router, now, call, event);
                    }
                },
                Input::Forward(link, message) => self.router.emit(Output::Link(link, message)),
                Input::LinkClosed(route) => {
                    self.services.on_link_closed(context, route);
                    self.workers.on_link_closed(context.router, now, route);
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
        self.router.outputs.pop_front()
    }

    /// When [`Self::tick`] and [`Self::run`] must next be called.
    #[inline]
    pub fn next_deadline(&self) -> MonoTime {
        if self.has_work() {
            return MonoTime::ZERO;
        }
        let calls = self.callers.timer.due_at().min(self.workers.timer.due_at());
        calls.min(self.workers.registrar.retry_at).min(self.services.next_tick())
    }

    pub fn tick(&mut self, now: MonoTime, shard: &mut Shard, effects: &mut Vec<Effect>) {
        self.callers.tick(&mut self.router, now);
        self.workers.tick(&mut self.router, now);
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

    /// The number of calls, services, workers and held calls.
    pub fn entries(&self) -> usize {
        self.callers.len() + self.services.len() + self.workers.len()
    }
}

fn on_queue_event(services: &mut Services, context: &mut Context<'_>, event: QueueEvent) {
    match event {
        QueueEvent::Pop(pop) => services.on_pop(context, pop),
        QueueEvent::HasCalls(queue) => {
            if let Some(pop) = context.shard.release_consumer(context.now, &queue, context.effects)
            {
                let home = queue.home(context.router.shards);
                context.router.post(home, Input::Queue(Box::new(QueueEvent::Pop(pop))));
            }
        }
        QueueEvent::Reset(queue) => services.on_reset(context, &queue),
        QueueEvent::Removed(queue) => services.on_removed(context, &queue),
        QueueEvent::Members { request_id, queue, after, limit } => {
            let first = after.map_or(MemberId::MIN, MemberId::successor);
            let workers = services.members(&queue, first);
            let page = context.shard.list_members(&queue, first, limit, workers, request_id.peer());
            context
                .effects
                .push(Effect::Reply { request_id, reply: Reply::Members(Box::new(page)) });
        }
    }
}
