//! Keeps the messages of a session's responses until the client confirms that it has taken them.
//!
//! A cancellation can cross its response. Over HTTP the messages are then lost to the group until
//! their lease ends, or for good with `autoAck`. Here they go back to their queue.

use hashlink::LinkedHashMap;

use crate::request::respond::UnsentDelivery;
use queen_messaging::UnsentCall;
use queen_net::websocket::WebSocket;
use queen_types::limits::{
    PIPELINE_RESPONSE_BYTES_MAX, SESSION_UNSENT_BYTES_MAX, UNBUDGETED_BYTES,
};
use queen_types::{BufferBudget, BufferCharge};

/// How long a written response is kept, in ticks of one second. A client that reads nothing for
/// longer counts as frozen.
const KEPT_TICKS: u64 = 11;

/// The estimated memory of an entry, apart from its messages.
const ENTRY_BYTES: usize = 512;

type Socket = WebSocket<UnsentCall>;

struct Response {
    delivery: UnsentDelivery,
    bytes: usize,
    /// See [`WebSocket::written_mark`].
    mark: u64,
    /// The last tick before it was written.
    tick: u64,
}

pub(super) struct Unconfirmed {
    /// By the id of the request, oldest first.
    responses: LinkedHashMap<u32, Response>,
    bytes: usize,
    ticks: u64,
    budget: BufferBudget,
    charge: BufferCharge,
}

impl Unconfirmed {
    pub(super) fn new(budget: BufferBudget) -> Unconfirmed {
        let (responses, charge) = (LinkedHashMap::new(), BufferCharge::NONE);
        Unconfirmed { responses, bytes: 0, ticks: 0, budget, charge }
    }

    /// Adds a response of `bytes` that has just been queued.
    pub(super) fn insert(
        &mut self,
        socket: &Socket,
        id: u32,
        delivery: UnsentDelivery,
        bytes: usize,
        mark: u64,
    ) {
        let response = Response { delivery, bytes: ENTRY_BYTES + bytes, mark, tick: self.ticks };
        self.bytes += response.bytes;
        self.responses.insert(id, response);
        self.update_charge(socket);
    }

    /// Removes a response. Its messages count as delivered, unless the caller requeues them.
    #[inline]
    pub(super) fn remove(&mut self, socket: &Socket, id: u32) -> Option<UnsentDelivery> {
        if self.responses.is_empty() {
            return None;
        }
        let response = self.responses.remove(&id)?;
        self.bytes -= response.bytes;
        self.update_charge(socket);
        Some(response.delivery)
    }

    pub(super) fn tick(&mut self, socket: &Socket) {
        self.ticks += 1;
        let (ticks, written_mark) = (self.ticks, socket.written_mark());
        let unwritten = self.responses.values_mut().rev().take_while(|it| it.mark > written_mark);
        unwritten.for_each(|response| response.tick = ticks);
        self.forget_before(socket, ticks.saturating_sub(KEPT_TICKS));
        self.update_charge(socket);
        if self.responses.is_empty() {
            self.responses.shrink_to_fit();
        }
    }

    /// Removes all responses, and returns the messages of those that were not written, oldest first.
    pub(super) fn take_unwritten(&mut self, socket: &Socket) -> Vec<UnsentDelivery> {
        self.forget_before(socket, u64::MAX);
        (self.bytes, self.charge) = (0, BufferCharge::NONE);
        self.responses.drain().map(|(_, response)| response.delivery).collect()
    }

    /// Whether the session may pop no more until it has sent receipts. Forgetting responses instead
    /// would lose the messages of those that it cancels.
    #[inline]
    pub(super) fn is_full(&self) -> bool {
        self.bytes > PIPELINE_RESPONSE_BYTES_MAX
            && (self.bytes > SESSION_UNSENT_BYTES_MAX || !self.budget.has_spare_room())
    }

    /// Forgets the responses that were written before `tick`, which then count as delivered.
    fn forget_before(&mut self, socket: &Socket, tick: u64) {
        while let Some((&id, oldest)) = self.responses.front()
            && oldest.mark <= socket.written_mark()
            && oldest.tick < tick
        {
            self.remove(socket, id);
        }
    }

    /// The socket charges for what it still holds. Rounding avoids a new charge for each response.
    #[inline]
    fn update_charge(&mut self, socket: &Socket) {
        let steps = self.bytes.saturating_sub(socket.held_bytes()) / UNBUDGETED_BYTES;
        let bytes = if steps == 0 { 0 } else { (steps + 1) * UNBUDGETED_BYTES };
        if bytes != self.charge.bytes() {
            self.charge = self.budget.charge(bytes);
        }
    }
}
