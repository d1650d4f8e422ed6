//! The logic of one shard core: runs an ephemeral command on the local shard (this core's share of
//! the partitions) or sends it to the owning core, and matches the replies to their requests.
//!
//! A long poll is *parked* while it waits for messages. A queue's *home shard* owns its default
//! partition, and coordinates whole-queue commands and pops that name no partition.
//!
//! It uses no sockets, clock or async runtime, so the seeded simulation runs this same code. After
//! each input, the caller drains the completions and calls [`ShardCore::flush`].

mod batch;
pub mod durable;
pub(super) mod engine_handle;
pub mod exchange;
pub mod frame;
mod in_flight;
mod policies;
mod response;

use std::collections::VecDeque;
use std::sync::Arc;

use batch::Batches;
use durable::PendingNotifications;
use engine_handle::EngineHandle;
use exchange::Exchanges;
use frame::{Frame, ReplyFrame, ShardRequest};
use in_flight::{InFlightRequests, LongPoll, PendingRequest, SplitAcks};
use queen_catalog::CatalogOp;
use queen_channel::MeshEndpoint;
use queen_ephemeral::api::Response as EphemeralResponse;
use queen_ephemeral::registry::QueueRegistry;
use queen_ephemeral::routing;
use queen_ephemeral::routing::ShardTarget;
use queen_ephemeral::shard::{Effect, Shard, Statistics};
use queen_ephemeral::types::{Command, Pop, Popped, Pushed, Reply, ShardMessage};
use queen_types::{LogGroups, MonoTime, PauseTarget, RequestError, RequestId, TenantId, cores_of};
pub use response::{Completion, Delivery, Outcome, Response};

/// A shard, its channels to the other threads, and the unfinished requests of its connections.
#[derive(Debug)]
pub struct ShardCore {
    core: u16,
    shards: u16,
    shard: Shard,
    mesh: MeshEndpoint<Frame>,
    registry: Arc<QueueRegistry>,
    exchanges: Exchanges,
    batches: Batches,
    /// Number of durable pushes in `in_flight`, indexed by log group.
    durable_pushes: Vec<usize>,
    /// `None` if the broker has no database.
    engine: Option<EngineHandle>,
    notifications: PendingNotifications,
    in_flight: InFlightRequests,
    /// Long polls that found the other shards empty and must be parked again.
    missed: VecDeque<RequestId>,
    /// Scratch buffer, reused to avoid allocation.
    effects: Vec<Effect>,
    completions: VecDeque<Completion>,
    stopping: bool,
}

const SHARD_OVERLOADED: RequestError =
    RequestError::Overloaded { text: "shard overloaded; retry shortly" };

fn rejected<'a>(err: RequestError) -> Outcome<EphemeralResponse<'a>> {
    Outcome::Ready(EphemeralResponse::Rejected(err))
}

impl ShardCore {
    /// Creates a core without a database; see [`ShardCore::with_engine`].
    pub fn new(mesh: MeshEndpoint<Frame>, shard: Shard, registry: Arc<QueueRegistry>) -> ShardCore {
        ShardCore {
            core: mesh.core(),
            batches: Batches::new(mesh.cores()),
            shards: registry.config().shards,
            shard,
            mesh,
            registry,
            exchanges: Exchanges::default(),
            durable_pushes: vec![0; LogGroups::MAX as usize],
            engine: None,
            notifications: PendingNotifications::default(),
            in_flight: InFlightRequests::default(),
            missed: VecDeque::new(),
            effects: Vec::new(),
            completions: VecDeque::new(),
            stopping: false,
        }
    }

    /// Enables durable requests and persistent declarations.
    pub fn with_engine(mut self, engine: EngineHandle) -> ShardCore {
        self.shard.use_catalog();
        ShardCore { engine: Some(engine), ..self }
    }

    /// Like [`ShardCore::command`], but first charges a push to the tenant's rate limit, and
    /// disables long polling during shutdown.
    #[inline]
    pub fn submit<'a>(
        &mut self,
        now: MonoTime,
        request_id: RequestId,
        tenant: TenantId,
        mut command: Command<'a>,
    ) -> Outcome<EphemeralResponse<'a>> {
        match &mut command {
            Command::Push(push) if push.payloads.is_empty() => {
                return Outcome::Ready(EphemeralResponse::Pushed(Pushed::without_ttl(0)));
            }
            Command::Push(push) => {
                if let Err(err) = self.shard.charge(now, tenant, push.payloads.len() as u64) {
                    return rejected(err);
                }
            }
            Command::Pop(pop) if self.stopping => pop.wait_ms = None,
            _ => {}
        }
        self.command(now, request_id, tenant, command)
    }

    /// Runs a command from one of this core's connections, or sends it to the core that owns it.
    ///
    /// This may also complete other requests, such as a long poll that a push satisfies.
    pub fn command<'a>(
        &mut self,
        now: MonoTime,
        request_id: RequestId,
        tenant: TenantId,
        command: Command<'a>,
    ) -> Outcome<EphemeralResponse<'a>> {
        if self.needs_catalog(tenant, &command) {
            if let Command::Configure(configure) = &command
                && let Some(queue) = self.registry.peek(tenant, configure.queue.as_str())
            {
                // The queue must not expire while the declaration is being committed.
                queue.renew(now);
            }
            return self.run_through_catalog(request_id, tenant, command);
        }
        match routing::route(tenant, &command, self.shards) {
            ShardTarget::Shard(owner) if owner != self.core => {
                self.send_to_owner(now, owner, request_id, tenant, command)
            }
            ShardTarget::Split => self.split_acks(now, request_id, tenant, command),
            ShardTarget::Shard(_) | ShardTarget::Any => {
                self.run_local(now, request_id, tenant, command)
            }
        }
    }

    fn needs_catalog(&self, tenant: TenantId, command: &Command<'_>) -> bool {
        let engine = self.engine.as_ref();
        engine.is_some_and(|engine| engine.needs_catalog(&self.registry, tenant, command))
    }

    /// The catalog commits the change and then sends the command to the queue's home shard,
    /// which replies.
    fn run_through_catalog<'a>(
        &mut self,
        request_id: RequestId,
        tenant: TenantId,
        command: Command<'a>,
    ) -> Outcome<EphemeralResponse<'a>> {
        let op = match command.clone().into_owned() {
            Command::Configure(configure) => CatalogOp::Declare(configure),
            Command::Delete(queue) => CatalogOp::Remove(queue),
            _ => unreachable!("not a catalog command"),
        };
        if let Err(err) = self.send_to_catalog(request_id, tenant, op) {
            return rejected(err);
        }
        let before =
            self.in_flight.insert(request_id, PendingRequest::Command(command.into_owned()));
        assert!(before.is_none(), "duplicate request id");
        Outcome::Pending
    }

    fn send_to_catalog(
        &self,
        request_id: RequestId,
        tenant: TenantId,
        op: CatalogOp,
    ) -> Result<(), RequestError> {
        let engine = self.engine.as_ref().expect("the caller checked for an engine");
        engine.send_to_catalog(request_id, tenant, op)
    }

    /// Sends changes of pause switches to the catalog. Only the last change gets a reply. Returns
    /// `None` if the broker has no database.
    pub fn set_enabled(
        &self,
        request_id: RequestId,
        switches: &[(PauseTarget, bool)],
    ) -> Option<Result<(), RequestError>> {
        self.engine.as_ref()?;
        let request_ids =
            std::iter::repeat_n(RequestId::NONE, switches.len() - 1).chain([request_id]);
        Some(request_ids.zip(switches).try_for_each(|(request_id, &(target, enabled))| {
            self.send_to_catalog(
                request_id,
                TenantId::DEFAULT,
                CatalogOp::SetEnabled { target, enabled },
            )
        }))
    }

    fn run_local<'a>(
        &mut self,
        now: MonoTime,
        request_id: RequestId,
        tenant: TenantId,
        mut command: Command<'a>,
    ) -> Outcome<EphemeralResponse<'a>> {
        if self.any_channel_full(tenant, &command) {
            return rejected(SHARD_OVERLOADED);
        }
        self.shard.apply(now, request_id, tenant, &mut command, &mut self.effects);
        let current_reply = self.dispatch_effects(Some(request_id));
        self.run_deferred(now);
        if let Some(reply) = current_reply {
            return Outcome::Ready(EphemeralResponse::new(command, reply));
        }
        // A pop on one partition never leaves this shard, so it needs no in-flight entry.
        let stays_local = matches!(&command, Command::Pop(pop) if pop.partition.is_some());
        if (self.shards > 1 && !stays_local) || routing::whole_queue(&command).is_some() {
            self.track_in_flight(now, self.core, request_id, tenant, command);
        }
        if self.shard.is_parked(request_id) { Outcome::Parked } else { Outcome::Pending }
    }

    /// Backpressure for whole-queue commands, which start only if every shard of the queue can
    /// accept a frame.
    fn any_channel_full(&self, tenant: TenantId, command: &Command<'_>) -> bool {
        let queue = routing::whole_queue(command).filter(|_| self.shards > 1);
        let shared = queue.and_then(|queue| self.registry.peek(tenant, queue));
        let others = shared.map_or(0, |shared| shared.shards() & !(1 << self.core));
        cores_of(others).any(|core| !self.mesh.has_capacity(core))
    }

    fn send_to_owner<'a>(
        &mut self,
        now: MonoTime,
        owner: u16,
        request_id: RequestId,
        tenant: TenantId,
        command: Command<'a>,
    ) -> Outcome<EphemeralResponse<'a>> {
        if !self.mesh.has_capacity(owner) {
            return rejected(SHARD_OVERLOADED);
        }
        let owned = command.into_owned();
        if !matches!(owned, Command::Push(_)) {
            self.track_in_flight(now, owner, request_id, tenant, owned.clone());
        }
        self.send_request(owner, request_id, tenant, owned);
        Outcome::Pending
    }

    /// Saves the state needed to encode a deferred reply, or to cancel or repeat a long poll.
    fn track_in_flight(
        &mut self,
        now: MonoTime,
        core: u16,
        request_id: RequestId,
        tenant: TenantId,
        command: Command<'_>,
    ) {
        let pending = match command {
            Command::Push(_) | Command::Queues(_) => return,
            Command::Pop(pop) => {
                let Some(wait_ms) = pop.wait_ms else {
                    return;
                };
                PendingRequest::LongPoll(LongPoll {
                    core,
                    pop: pop.partition.is_none().then(|| (tenant, pop.into_owned())),
                    since: now,
                    deadline: now.after_ms(wait_ms),
                    half_closed: false,
                })
            }
            other => PendingRequest::Command(other.into_owned()),
        };
        let before = self.in_flight.insert(request_id, pending);
        assert!(before.is_none(), "duplicate request id");
    }

    /// Sends each owning shard its share of the acks. Sends nothing if any of the channels is full.
    fn split_acks<'a>(
        &mut self,
        now: MonoTime,
        request_id: RequestId,
        tenant: TenantId,
        command: Command<'a>,
    ) -> Outcome<EphemeralResponse<'a>> {
        let Command::Ack(ack) = command else {
            unreachable!("only acks can be split");
        };
        let core = self.core;
        let shards = self.shards;
        let queue = ack.queue.as_str().to_owned();
        let owner = |id: &str| routing::owner_of_id(tenant, &queue, id, shards);
        let full = |id: &str| owner(id) != core && !self.mesh.has_capacity(owner(id));
        if ack.acks.iter().any(|item| full(&item.id)) {
            return rejected(SHARD_OVERLOADED);
        }
        let (pending, parts) = SplitAcks::split(ack.into_owned(), owner);
        self.in_flight.insert(request_id, PendingRequest::Acks(pending));
        for (owner, part) in parts {
            let mut part = Command::Ack(part);
            if owner == core {
                self.shard.apply(now, request_id, tenant, &mut part, &mut self.effects);
                self.dispatch_effects(None);
            } else {
                self.send_request(owner, request_id, tenant, part);
            }
        }
        Outcome::Pending
    }

    /// Processes a frame from another thread.
    pub fn receive(&mut self, now: MonoTime, from: u16, frame: Frame) {
        match frame {
            Frame::Request(request) => self.run_received(now, from, *request),
            Frame::Requests(requests) => {
                self.open_batches();
                for request in requests {
                    self.run_received(now, from, request);
                }
                self.send_batches();
            }
            Frame::Replies(replies) => {
                for ReplyFrame { request_id, reply } in replies {
                    self.on_reply(from, request_id, reply);
                }
            }
            Frame::Cancel(request_id) => {
                self.run(|shard, effects| shard.cancel(now, request_id, effects))
            }
            Frame::HalfClose(request_id) => {
                self.run(|shard, effects| shard.on_half_close(now, request_id, effects))
            }
            Frame::Requeue(popped) => {
                self.run(|shard, effects| shard.requeue(now, *popped, effects));
            }
            Frame::Reply(frame) => self.on_reply(from, frame.request_id, frame.reply),
            Frame::WorkerReply(frame) => self.on_worker_reply(frame.request_id, frame.reply),
            Frame::Shard(message) => {
                self.run(|shard, effects| shard.on_message(now, from, *message, effects));
            }
            Frame::Pause => self.run(|shard, effects| shard.reject_all_waiters(now, effects)),
        }
        self.run_deferred(now);
    }

    /// Processes the next incoming frame. Returns `false` if there is none.
    pub fn receive_next(&mut self, now: MonoTime) -> bool {
        let Some((from, frame)) = self.mesh.receive() else {
            return false;
        };
        self.receive(now, from, frame);
        true
    }

    /// Runs a command from another thread. Senders numbered above the shards are worker threads; their
    /// commands are already committed and must not be rejected.
    fn run_received(&mut self, now: MonoTime, from: u16, request: ShardRequest) {
        let ShardRequest { request_id, tenant, mut command } = request;
        if let Command::Pop(pop) = &mut command
            && self.stopping
        {
            pop.wait_ms = None;
        }
        let rejection = if from >= self.shards {
            None
        } else if self.registry.paused() {
            // The sender admitted the request before the pause began.
            Some(Reply::Rejected(RequestError::Paused))
        } else if let Command::Delete(queue) = &command
            && self.needs_catalog(tenant, &command)
        {
            // The queue was declared after the sender checked.
            let Err(err) =
                self.send_to_catalog(request_id, tenant, CatalogOp::Remove(queue.clone()))
            else {
                return;
            };
            Some(Reply::Rejected(err))
        } else {
            self.any_channel_full(tenant, &command).then_some(Reply::Rejected(SHARD_OVERLOADED))
        };
        match rejection {
            Some(reply) => self.effects.push(Effect::Reply { request_id, reply }),
            None => self.shard.apply(now, request_id, tenant, &mut command, &mut self.effects),
        }
        self.dispatch_effects(None);
    }

    /// Routes the shard's effects to their destinations. The reply to `current` is returned
    /// instead.
    fn dispatch_effects(&mut self, current: Option<RequestId>) -> Option<Reply> {
        // Most commands produce only their own reply.
        if let [Effect::Reply { request_id, reply }] = &self.effects[..]
            && Some(*request_id) == current
            && !matches!(reply, Reply::Missed)
            && let Some(Effect::Reply { reply, .. }) = self.effects.pop()
        {
            return Some(reply);
        }
        let mut current_reply = None;
        let mut effects = std::mem::take(&mut self.effects);
        for effect in effects.drain(..) {
            match effect {
                Effect::Reply { request_id, reply } if Some(request_id) == current => match reply {
                    Reply::Missed => self.missed.push_back(request_id),
                    reply => {
                        assert!(current_reply.is_none(), "duplicate reply");
                        current_reply = Some(reply);
                    }
                },
                Effect::Reply { request_id, .. } if request_id == RequestId::NONE => {}
                Effect::Reply { request_id, reply } if request_id.core == self.core => {
                    self.on_reply(self.core, request_id, reply);
                }
                Effect::Reply { request_id, reply } => self.send_reply(request_id, reply),
                Effect::Send { shard, message } => self.send_message(shard, message),
            }
        }
        self.effects = effects;
        current_reply
    }

    fn send_message(&mut self, shard: u16, message: ShardMessage) {
        let is_reply =
            matches!(message, ShardMessage::EvictDone { .. } | ShardMessage::OpDone { .. });
        let frame = Frame::Shard(Box::new(message));
        if is_reply {
            self.mesh.reply(shard, frame);
        } else {
            self.mesh.send(shard, frame);
        }
    }

    /// Handles a reply to one of this core's requests. Split acks complete with their last part.
    fn on_reply(&mut self, from: u16, request_id: RequestId, reply: Reply) {
        if matches!(reply, Reply::Missed) {
            self.missed.push_back(request_id);
            return;
        }
        let response = match self.in_flight.remove(&request_id) {
            Some(PendingRequest::Acks(mut parts)) => {
                if !parts.join(from, reply) {
                    self.in_flight.insert(request_id, PendingRequest::Acks(parts));
                    return;
                }
                parts.finish()
            }
            Some(PendingRequest::Command(command)) => EphemeralResponse::new(command, reply),
            // If the reply needs a command that is no longer kept, the request has been cancelled.
            _ => EphemeralResponse::standalone(reply).unwrap_or(EphemeralResponse::Gone),
        };
        self.complete(request_id, response);
    }

    /// Queues a completion, or adds the response to the exchange that it belongs to.
    fn complete(&mut self, request_id: RequestId, response: EphemeralResponse<'static>) {
        if let Some((request_id, response)) = self.exchanges.gather(request_id, response) {
            self.completions
                .push_back(Completion { request_id, response: Response::Ephemeral(response) });
        }
    }

    /// Runs follow-up work that cannot start while effects are being dispatched.
    #[inline]
    fn run_deferred(&mut self, now: MonoTime) {
        while !self.missed.is_empty() || !self.exchanges.ready_pops.is_empty() {
            self.retry_missed(now);
            self.run_ready_pops(now);
        }
    }

    /// Parks missed long polls again on their home shard, unless they have timed out or their
    /// client has left.
    fn retry_missed(&mut self, now: MonoTime) {
        while let Some(request_id) = self.missed.pop_front() {
            let Some(PendingRequest::LongPoll(wait)) = self.in_flight.get(&request_id) else {
                continue;
            };
            let core = wait.core;
            let half_closed = wait.half_closed;
            let expired = self.stopping || wait.deadline <= now;
            let (tenant, pop) = wait.to_retry(now).expect("only pops without a partition can miss");
            if half_closed || expired {
                let reply = if half_closed {
                    Reply::Gone
                } else {
                    Reply::Popped(self.shard.empty_pop(tenant, &pop))
                };
                self.on_reply(self.core, request_id, reply);
            } else if core == self.core {
                self.park_again(now, request_id, tenant, pop);
            } else {
                self.send_request(core, request_id, tenant, Command::Pop(pop));
            }
        }
    }

    fn park_again(
        &mut self,
        now: MonoTime,
        request_id: RequestId,
        tenant: TenantId,
        pop: Pop<'static>,
    ) {
        if self.registry.paused() {
            self.on_reply(self.core, request_id, Reply::Rejected(RequestError::Paused));
            return;
        }
        let mut command = Command::Pop(pop);
        self.run(|shard, effects| shard.apply(now, request_id, tenant, &mut command, effects));
    }

    /// Frees some of the queues that have moved between brokers. Returns `false` if none is left.
    pub(crate) fn discard_moved_queues(&mut self, now: MonoTime) -> bool {
        for _ in 0..queen_types::limits::DUE_STEP_MAX {
            let Some(queue) = self.registry.next_wiped(self.core) else {
                return false;
            };
            self.receive(now, self.core, Frame::Shard(Box::new(ShardMessage::Reload(queue))));
        }
        true
    }

    /// Processes expired deadlines.
    pub fn tick(&mut self, now: MonoTime) {
        self.run(|shard, effects| shard.run_due(now, effects));
        self.run_deferred(now);
        if self.notifications.next_deadline().is_some_and(|at| at <= now) {
            self.retry_notifications(now);
        }
    }

    /// When [`ShardCore::tick`] must next be called.
    pub fn next_deadline(&self) -> Option<MonoTime> {
        let notifications = self.notifications.next_deadline();
        notifications.into_iter().chain(self.shard.next_deadline()).min()
    }

    /// Cancels an unfinished request whose client has disconnected. Work that has started continues,
    /// and may still produce a completion, whose messages the caller must requeue.
    pub fn cancel(&mut self, now: MonoTime, request_id: RequestId) {
        if self.cancel_exchange(now, request_id) {
            return;
        }
        match self.in_flight.remove(&request_id) {
            Some(PendingRequest::LongPoll(wait)) if wait.core != self.core => {
                self.mesh.send(wait.core, Frame::Cancel(request_id));
            }
            Some(PendingRequest::Durable(pending)) => {
                self.cancel_durable(now, request_id, &pending)
            }
            _ => self.run(|shard, effects| shard.cancel(now, request_id, effects)),
        }
        self.run_deferred(now);
    }

    /// Ends a long poll early because its client has sent FIN. Other requests continue.
    pub fn on_half_close(&mut self, now: MonoTime, request_id: RequestId) {
        if self.half_close_exchange(now, request_id) {
            return;
        }
        let mut core = self.core;
        if let Some(PendingRequest::LongPoll(wait)) = self.in_flight.get_mut(&request_id) {
            wait.half_closed = true;
            core = wait.core;
        }
        if core == self.core {
            self.run(|shard, effects| shard.on_half_close(now, request_id, effects));
        } else {
            self.mesh.send(core, Frame::HalfClose(request_id));
        }
        self.run_deferred(now);
    }

    /// Returns undelivered messages to their owning shards, without charging a delivery attempt.
    pub fn requeue(&mut self, now: MonoTime, mut popped: Popped) {
        while let Some(first) = popped.messages.first() {
            let tenant = popped.tenant;
            let queue = Arc::clone(&popped.queue);
            let owner = |partition: &str| routing::owner(tenant, &queue, partition, self.shards);
            let owner_of_first = owner(&first.partition);
            let (current, rest) = popped
                .messages
                .into_iter()
                .partition(|message| owner(&message.partition) == owner_of_first);
            let part = Popped {
                charge: Default::default(),
                queue: Arc::clone(&queue),
                messages: current,
                ..popped
            };
            if owner_of_first == self.core {
                self.run(|shard, effects| shard.requeue(now, part, effects));
            } else {
                self.mesh.send(owner_of_first, Frame::Requeue(Box::new(part)));
            }
            popped.messages = rest;
            popped.queue = queue;
        }
        self.run_deferred(now);
    }

    /// Rejects the ephemeral long polls of all shards after a pause.
    pub fn reject_all_waiters(&mut self, now: MonoTime) {
        for core in (0..self.shards).filter(|&core| core != self.core) {
            self.mesh.send(core, Frame::Pause);
        }
        self.run(|shard, effects| shard.reject_all_waiters(now, effects));
    }

    /// Begins shutdown: parked long polls return empty, and new ones do not wait.
    pub fn stop(&mut self, now: MonoTime) {
        self.stopping = true;
        self.run(|shard, effects| shard.drain_waiters(now, effects));
        self.end_durable_long_polls(now);
        self.run_deferred(now);
    }

    /// Takes the oldest completed request, whether a shard or a worker thread executed it.
    pub fn next_completion(&mut self) -> Option<Completion> {
        self.completions.pop_front()
    }

    /// Retries frames whose channel was full. Returns the mask of cores that the caller must wake.
    pub fn flush(&mut self) -> u64 {
        self.mesh.flush();
        self.mesh.take_wakeups()
    }

    /// Marks the core as sleeping, so that senders wake it. Fails if a frame is waiting.
    pub fn try_sleep(&mut self) -> bool {
        self.mesh.try_sleep()
    }

    pub fn wake(&mut self) {
        self.mesh.wake();
    }

    pub fn shards(&self) -> u16 {
        self.shards
    }

    pub fn mesh(&self) -> &MeshEndpoint<Frame> {
        &self.mesh
    }

    pub fn mesh_mut(&mut self) -> &mut MeshEndpoint<Frame> {
        &mut self.mesh
    }

    pub fn statistics(&self) -> Statistics {
        self.shard.statistics()
    }

    /// Number of long polls parked on this shard.
    pub fn parked(&self) -> usize {
        self.shard.parked()
    }

    /// Number of unfinished requests and exchanges that this core is tracking.
    pub fn in_flight_count(&self) -> usize {
        self.in_flight.len() + self.exchanges.len()
    }

    fn is_in_flight(&self, request_id: RequestId) -> bool {
        self.in_flight.contains_key(&request_id)
    }

    pub fn shard(&self) -> &Shard {
        &self.shard
    }

    fn run(&mut self, operation: impl FnOnce(&mut Shard, &mut Vec<Effect>)) {
        operation(&mut self.shard, &mut self.effects);
        self.dispatch_effects(None);
    }
}
