//! Executes an exchange: several ephemeral acks, pushes and a pop that share one HTTP request and
//! response. `request::execute` calls this, and the last sub-request to finish completes the
//! exchange.
//!
//! Each sub-request runs as an ordinary command under a synthetic [`RequestId`], so shards need no
//! knowledge of exchanges. This module intercepts their completions and combines them.

use std::ops::Range;

use hashbrown::HashMap;
use slab::Slab;

use super::{Outcome, ShardCore};
use queen_ephemeral::api::{Exchanged, Response};
use queen_ephemeral::routing;
use queen_ephemeral::types::{Ack, Command, Exchange, Pop};
use queen_types::{DEFAULT_PARTITION, MonoTime, Origin, RequestError, RequestId, TenantId};

/// A response, and the request that it belongs to.
type Addressed = (RequestId, Response<'static>);

/// The position of a sub-request's reply in the response.
#[derive(Clone, Copy, Debug)]
enum SubRequestIndex {
    Ack(usize),
    Push(usize),
    Pop,
}

#[derive(Debug)]
enum PopState {
    /// The exchange has no pop, or the pop has completed.
    Done,
    /// Starts after the other sub-requests, because they may change its result.
    Deferred(Pop<'static>),
    /// Waiting for messages or for another core, under this id.
    Running(RequestId),
}

/// An exchange with unfinished sub-requests. Replies that have not arrived are `None`.
#[derive(Debug)]
struct PendingExchange {
    request_id: RequestId,
    tenant: TenantId,
    acks: Vec<Option<Response<'static>>>,
    pushes: Vec<Option<Response<'static>>>,
    pop: Option<Response<'static>>,
    pop_state: PopState,
    /// Sequence numbers of the sub-requests, excluding a deferred pop.
    sub_requests: Range<u64>,
    /// Unfinished sub-requests, including a deferred pop.
    remaining: usize,
    /// The client has sent FIN, so the pop must not wait.
    half_closed: bool,
}

/// The unfinished exchanges of one core.
#[derive(Debug, Default)]
pub(crate) struct Exchanges {
    pending: Slab<PendingExchange>,
    by_request: HashMap<RequestId, usize>,
    /// Maps an unfinished sub-request's sequence number to its exchange and position.
    sub_requests: HashMap<u64, (usize, SubRequestIndex)>,
    last_sequence: u64,
    /// While an exchange is starting, the last sequence number issued before it.
    starting_after: Option<u64>,
    /// Completions for the starting exchange, buffered until it is registered. Starting one
    /// sub-request can complete an earlier one.
    early: Vec<Addressed>,
    /// Exchanges whose deferred pop can now start.
    pub(crate) ready_pops: Vec<usize>,
}

impl Exchanges {
    fn next_id(&mut self, core: u16) -> RequestId {
        self.last_sequence += 1;
        RequestId::sub_request(core, self.last_sequence)
    }

    /// Records a sub-request's completion, and returns the exchange's completion if it was the
    /// last.
    ///
    /// Other completions pass through. That includes those of a cancelled exchange: the caller
    /// requeues their messages.
    pub(crate) fn gather(
        &mut self,
        request_id: RequestId,
        response: Response<'static>,
    ) -> Option<Addressed> {
        let Origin::SubRequest(id) = request_id.origin() else {
            return Some((request_id, response));
        };
        if self.starting_after.is_some_and(|before| id > before) {
            self.early.push((request_id, response));
            return None;
        }
        let Some((key, position)) = self.sub_requests.remove(&id) else {
            return Some((request_id, response));
        };
        let exchange = &mut self.pending[key];
        match position {
            SubRequestIndex::Ack(index) => exchange.acks[index] = Some(response),
            SubRequestIndex::Push(index) => exchange.pushes[index] = Some(response),
            SubRequestIndex::Pop => {
                exchange.pop_state = PopState::Done;
                exchange.pop = Some(response);
            }
        }
        exchange.remaining -= 1;
        match exchange.remaining {
            0 => Some(self.finish(key)),
            1 if matches!(exchange.pop_state, PopState::Deferred(_)) => {
                self.ready_pops.push(key);
                None
            }
            _ => None,
        }
    }

    fn finish(&mut self, key: usize) -> Addressed {
        let exchange = self.pending.remove(key);
        self.by_request.remove(&exchange.request_id);
        let response = match exchange.pop {
            // As for a standalone pop, a half-closed client gets no response.
            Some(Response::Gone) => Response::Gone,
            pop => {
                let acks = exchange.acks.into_iter();
                let pushes = exchange.pushes.into_iter();
                Response::Exchanged(Box::new(Exchanged {
                    acks: acks.map(|ack| ack.expect("all acks completed")).collect(),
                    pushes: pushes.map(|push| push.expect("all pushes completed")).collect(),
                    pop,
                }))
            }
        };
        (exchange.request_id, response)
    }

    fn running_pop(&self, request_id: RequestId) -> Option<RequestId> {
        let key = self.by_request.get(&request_id)?;
        match self.pending[*key].pop_state {
            PopState::Running(id) => Some(id),
            PopState::Done | PopState::Deferred(_) => None,
        }
    }

    pub(crate) fn len(&self) -> usize {
        self.pending.len()
    }
}

/// An exchange whose sub-requests are being started. It still borrows from the HTTP request.
struct StartingExchange<'a> {
    acks: Vec<Option<Response<'a>>>,
    pushes: Vec<Option<Response<'static>>>,
    pop: Option<Response<'static>>,
    pop_state: PopState,
    /// Sub-requests that did not complete immediately.
    pending: Vec<(RequestId, SubRequestIndex)>,
    is_parked: bool,
}

impl StartingExchange<'_> {
    fn is_done(&self) -> bool {
        self.pending.is_empty() && matches!(self.pop_state, PopState::Done)
    }
}

impl ShardCore {
    /// Runs the acks, then the pushes, then the pop. Every partition sees them in that order.
    ///
    /// `rejection` is the result of a failed admission check; it is returned for each sub-request.
    pub fn exchange<'a>(
        &mut self,
        now: MonoTime,
        request_id: RequestId,
        tenant: TenantId,
        exchange: Exchange<'a>,
        rejection: Option<&RequestError>,
    ) -> Outcome<Response<'a>> {
        let mut starting = StartingExchange {
            acks: Vec::with_capacity(exchange.acks.len()),
            pushes: Vec::with_capacity(exchange.pushes.len()),
            pop: None,
            pop_state: PopState::Done,
            pending: Vec::new(),
            is_parked: false,
        };
        self.exchanges.starting_after = Some(self.exchanges.last_sequence);
        self.open_batches();
        // Defer the pop while a sub-request for its queue is unfinished. A pop without a partition
        // goes through the queue's home shard and could overtake a command sent directly to the
        // partition. A pop with a partition could overtake a push that is blocked on eviction.
        let mut defer_pop = false;
        let is_pop_queue = |queue: &str| {
            let pop = exchange.pop.as_ref();
            pop.is_some_and(|pop| pop.queue.as_str() == queue)
        };
        for (index, ack) in exchange.acks.into_iter().enumerate() {
            let may_be_overtaken = is_pop_queue(ack.queue.as_str())
                && !self.shares_channel(tenant, &ack, exchange.pop.as_ref());
            let id = self.exchanges.next_id(self.core);
            let done = self.run_sub_request(now, id, tenant, Command::Ack(ack), rejection).ready();
            if done.is_none() {
                starting.pending.push((id, SubRequestIndex::Ack(index)));
                defer_pop |= may_be_overtaken;
            }
            starting.acks.push(done);
        }
        for (index, push) in exchange.pushes.into_iter().enumerate() {
            let is_pop_queue = is_pop_queue(push.queue.as_str());
            let id = self.exchanges.next_id(self.core);
            let reply = self.run_sub_request(now, id, tenant, Command::Push(push), rejection);
            let reply = reply.ready().map(Response::into_owned);
            if reply.is_none() {
                starting.pending.push((id, SubRequestIndex::Push(index)));
                defer_pop |= is_pop_queue;
            }
            starting.pushes.push(reply);
        }
        match exchange.pop {
            None => {}
            Some(pop) if defer_pop => starting.pop_state = PopState::Deferred(pop.into_owned()),
            Some(pop) => self.begin_pop(now, request_id, tenant, pop, rejection, &mut starting),
        }
        self.send_batches();
        self.finish_or_register(request_id, tenant, starting)
    }

    /// Whether the pop starts on the shard that gets all of the acks, so that it cannot overtake
    /// them.
    fn shares_channel(&self, tenant: TenantId, ack: &Ack<'_>, pop: Option<&Pop<'_>>) -> bool {
        let partition = pop
            .and_then(|pop| pop.partition.as_ref())
            .map_or(DEFAULT_PARTITION, |name| name.as_str());
        let owner = routing::owner(tenant, ack.queue.as_str(), partition, self.shards);
        routing::route_acks(tenant, ack, self.shards) == routing::ShardTarget::Shard(owner)
    }

    fn begin_pop(
        &mut self,
        now: MonoTime,
        request_id: RequestId,
        tenant: TenantId,
        pop: Pop<'_>,
        rejection: Option<&RequestError>,
        starting: &mut StartingExchange<'_>,
    ) {
        let id = self.exchanges.next_id(self.core).with_client_of(request_id);
        match self.run_sub_request(now, id, tenant, Command::Pop(pop), rejection) {
            Outcome::Ready(response) => starting.pop = Some(response.into_owned()),
            outcome => {
                starting.is_parked =
                    matches!(outcome, Outcome::Parked) && starting.pending.is_empty();
                starting.pop_state = PopState::Running(id);
                starting.pending.push((id, SubRequestIndex::Pop));
            }
        }
    }

    fn run_sub_request<'a>(
        &mut self,
        now: MonoTime,
        id: RequestId,
        tenant: TenantId,
        command: Command<'a>,
        rejection: Option<&RequestError>,
    ) -> Outcome<Response<'a>> {
        // Empty pushes skip admission, as on the push route.
        let is_empty_push = matches!(&command, Command::Push(push) if push.payloads.is_empty());
        if let Some(err) = rejection.filter(|_| !is_empty_push) {
            return Outcome::Ready(Response::Rejected(err.clone()));
        }
        self.submit(now, id, tenant, command)
    }

    fn finish_or_register<'a>(
        &mut self,
        request_id: RequestId,
        tenant: TenantId,
        starting: StartingExchange<'a>,
    ) -> Outcome<Response<'a>> {
        let before = self.exchanges.starting_after.take();
        if starting.is_done() {
            return Outcome::Ready(Response::Exchanged(Box::new(Exchanged {
                acks: starting.acks.into_iter().flatten().collect(),
                pushes: starting.pushes.into_iter().flatten().collect(),
                pop: starting.pop,
            })));
        }
        let deferred = usize::from(matches!(starting.pop_state, PopState::Deferred(_)));
        let is_parked = starting.is_parked;
        let key = self.exchanges.pending.insert(PendingExchange {
            request_id,
            tenant,
            acks: starting.acks.into_iter().map(|ack| ack.map(Response::into_owned)).collect(),
            pushes: starting.pushes,
            pop: starting.pop,
            pop_state: starting.pop_state,
            sub_requests: before.expect("set by `exchange`") + 1..self.exchanges.last_sequence + 1,
            remaining: starting.pending.len() + deferred,
            half_closed: false,
        });
        for (id, position) in starting.pending {
            self.exchanges.sub_requests.insert(id.request, (key, position));
        }
        let before = self.exchanges.by_request.insert(request_id, key);
        assert!(before.is_none(), "duplicate request id");
        for (id, response) in std::mem::take(&mut self.exchanges.early) {
            self.complete(id, response);
        }
        if is_parked { Outcome::Parked } else { Outcome::Pending }
    }

    pub(crate) fn run_ready_pops(&mut self, now: MonoTime) {
        while let Some(key) = self.exchanges.ready_pops.pop() {
            let Some(exchange) = self.exchanges.pending.get_mut(key) else {
                continue;
            };
            let PopState::Deferred(pop) =
                std::mem::replace(&mut exchange.pop_state, PopState::Done)
            else {
                continue;
            };
            let request_id = exchange.request_id;
            let tenant = exchange.tenant;
            let half_closed = exchange.half_closed;
            let id = self.exchanges.next_id(self.core).with_client_of(request_id);
            self.exchanges.pending[key].pop_state = PopState::Running(id);
            self.exchanges.sub_requests.insert(id.request, (key, SubRequestIndex::Pop));
            // Ephemeral queues may have been paused since the exchange started.
            let rejection = self.registry.admits(tenant).err();
            let outcome =
                self.run_sub_request(now, id, tenant, Command::Pop(pop), rejection.as_ref());
            if let Outcome::Ready(response) = outcome {
                self.complete(id, response);
            } else if half_closed {
                self.half_close_exchange(now, request_id);
            }
        }
    }

    /// Cancels an exchange and requeues the messages of its pop. Returns `false` if `request_id` is not
    /// a pending exchange.
    pub(crate) fn cancel_exchange(&mut self, now: MonoTime, request_id: RequestId) -> bool {
        let Some(key) = self.exchanges.by_request.remove(&request_id) else {
            return false;
        };
        let exchange = self.exchanges.pending.remove(key);
        for id in exchange.sub_requests {
            self.exchanges.sub_requests.remove(&id);
        }
        self.exchanges.ready_pops.retain(|next| *next != key);
        match exchange.pop_state {
            PopState::Running(id) => {
                self.exchanges.sub_requests.remove(&id.request);
                self.cancel(now, id);
            }
            PopState::Done | PopState::Deferred(_) => {}
        }
        if let Some(popped) = exchange.pop.and_then(Response::into_popped) {
            self.requeue(now, popped);
        }
        true
    }

    /// Stops the exchange's pop from waiting. Returns `false` if `request_id` is not a pending
    /// exchange.
    pub(crate) fn half_close_exchange(&mut self, now: MonoTime, request_id: RequestId) -> bool {
        let Some(&key) = self.exchanges.by_request.get(&request_id) else {
            return false;
        };
        self.exchanges.pending[key].half_closed = true;
        if let Some(id) = self.exchanges.running_pop(request_id) {
            if self.is_in_flight(id) {
                self.on_half_close(now, id);
            } else if self.shard().is_parked(id) {
                self.cancel(now, id);
                self.complete(id, Response::Gone);
            }
        }
        true
    }
}
