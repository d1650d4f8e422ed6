//! The requests of a session that have no response yet, and the limits on them.

use hashbrown::HashMap;

use queen_net::{ConnectionBudget, ConnectionCharge};
use queen_types::limits::{SESSION_CALLS_MAX, SESSION_REQUESTS_MAX, UNBUDGETED_BYTES};
use queen_types::{BufferCharge, RequestId, RequestTag, TenantId};

/// The estimated memory of a request, apart from its body and its response.
const REQUEST_BYTES: usize = 1_024;

/// What a session may hold without a charge, as a connection may for its one request.
const EXEMPT_BYTES: usize = 2 * UNBUDGETED_BYTES;

/// What a request waits for, and how large its response can be.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Kind {
    /// It ends soon, and its response is about as small as the request.
    Write,
    /// It ends soon, and its response may have up to [`UNBUDGETED_BYTES`] that no budget can refuse.
    Read,
    /// Like `Read`, and it can deliver messages.
    Pop,
    /// It may wait for messages. If the client is not reading by then, they go back to their queue.
    LongPoll,
    /// Like `LongPoll`, but after a push or an ack, so its response must not become an error.
    NextPop,
}

impl Kind {
    #[inline]
    pub(super) fn may_wait(self) -> bool {
        matches!(self, Kind::LongPoll | Kind::NextPop)
    }

    #[inline]
    pub(super) fn may_deliver(self) -> bool {
        self == Kind::Pop || self.may_wait()
    }
}

#[derive(Debug)]
pub(super) struct Pending {
    generation: u64,
    pub(super) tag: RequestTag,
    pub(super) kind: Kind,
    /// Whether it may change something. It then runs to its end, and keeps its charges until then.
    is_write: bool,
    /// It is a write whose client no longer wants the response.
    pub(super) is_abandoned: bool,
    /// Its part of the connection budget.
    bytes: usize,
    /// A large body counts against the request budget instead.
    body_charge: BufferCharge,
}

pub(super) struct PendingRequests {
    by_id: HashMap<u32, Pending>,
    /// Those that [may wait](Kind::may_wait).
    waiting: usize,
    bytes: usize,
    tenant: TenantId,
    budget: ConnectionBudget,
    charge: ConnectionCharge,
}

impl PendingRequests {
    pub(super) fn new(tenant: TenantId, budget: &ConnectionBudget) -> PendingRequests {
        let (budget, charge) = (budget.clone(), budget.charge(Some(tenant), 0));
        PendingRequests { by_id: HashMap::new(), waiting: 0, bytes: 0, tenant, budget, charge }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.by_id.is_empty()
    }

    #[inline]
    pub(super) fn contains(&self, id: u32) -> bool {
        self.by_id.contains_key(&id)
    }

    /// The number of requests that do not wait for messages.
    #[inline]
    pub(super) fn running(&self) -> usize {
        self.by_id.len() - self.waiting
    }

    /// Whether the next request must wait for a response. It never waits for a long poll.
    #[inline]
    pub(super) fn is_full(&self) -> bool {
        let running = self.running();
        running >= SESSION_REQUESTS_MAX
            || (running > 0 && !self.budget.allows_deferrable(Some(self.tenant)))
    }

    /// Whether one more request [may wait](Kind::may_wait), given whether the client may pipeline.
    pub(super) fn has_room_to_wait(&self, allows_pipelining: bool) -> bool {
        self.waiting < SESSION_CALLS_MAX && (self.bytes < EXEMPT_BYTES || allows_pipelining)
    }

    /// Adds a request whose id is free. `body_charge` is empty unless its body is large.
    #[inline]
    pub(super) fn insert(
        &mut self,
        request_id: RequestId,
        tag: RequestTag,
        kind: Kind,
        is_get: bool,
        request_bytes: usize,
        body_charge: BufferCharge,
    ) {
        let response_bytes = match kind {
            Kind::Write | Kind::LongPoll => 0,
            Kind::Read | Kind::Pop | Kind::NextPop => UNBUDGETED_BYTES,
        };
        let bytes =
            REQUEST_BYTES + request_bytes.saturating_sub(body_charge.bytes()) + response_bytes;
        let pending = Pending {
            generation: request_id.generation,
            tag,
            kind,
            is_write: !is_get && !kind.may_wait(),
            is_abandoned: false,
            bytes,
            body_charge,
        };
        self.by_id.insert(request_id.request as u32, pending);
        self.waiting += usize::from(kind.may_wait());
        self.set_bytes(self.bytes + bytes);
    }

    /// Removes a request for its response. Returns `None` if it has been cancelled.
    #[inline]
    pub(super) fn complete(&mut self, request_id: RequestId) -> Option<Pending> {
        self.get_mut(request_id)?;
        self.remove(request_id.request as u32)
    }

    /// Gives up on a response. Returns the request's generation if the caller must cancel it, which
    /// is not so for a write, unless this `is_final`.
    pub(super) fn abandon(&mut self, id: u32, is_final: bool) -> Option<u64> {
        let pending = self.by_id.get_mut(&id)?;
        pending.is_abandoned = true;
        if pending.is_write && !is_final { None } else { Some(self.remove(id)?.generation) }
    }

    /// Calls [`Self::abandon`] for all requests. Returns the id and generation of those to cancel.
    pub(super) fn abandon_all(&mut self, is_final: bool) -> Vec<(u32, u64)> {
        let ids = Vec::from_iter(self.by_id.keys().copied());
        ids.into_iter().filter_map(|id| Some((id, self.abandon(id, is_final)?))).collect()
    }

    pub(super) fn release_body(&mut self, request_id: RequestId) {
        if let Some(pending) = self.get_mut(request_id) {
            pending.body_charge = BufferCharge::NONE;
        }
    }

    /// Frees the table of an earlier burst.
    pub(super) fn shrink(&mut self) {
        self.by_id.shrink_to(SESSION_REQUESTS_MAX.max(2 * self.by_id.len()));
    }

    #[inline]
    fn get_mut(&mut self, request_id: RequestId) -> Option<&mut Pending> {
        let pending = self.by_id.get_mut(&(request_id.request as u32));
        pending.filter(|pending| pending.generation == request_id.generation)
    }

    #[inline]
    fn remove(&mut self, id: u32) -> Option<Pending> {
        let pending = self.by_id.remove(&id)?;
        self.waiting -= usize::from(pending.kind.may_wait());
        self.set_bytes(self.bytes - pending.bytes);
        Some(pending)
    }

    #[inline]
    fn set_bytes(&mut self, bytes: usize) {
        self.bytes = bytes;
        self.charge.set(bytes.saturating_sub(EXEMPT_BYTES));
    }
}
