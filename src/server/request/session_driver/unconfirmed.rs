//! Keeps the messages of a session's responses until the client confirms that it has taken them.
//!
//! A cancellation can cross its response. Over HTTP the messages are then lost to the group until
//! their lease ends, or for good with `autoAck`. Here they go back to their queue.
//!
//! A response that has been written may be forgotten at any time, and then counts as delivered.

use hashlink::LinkedHashMap;

use crate::request::respond::UnsentDelivery;
use queen_messaging::UnsentCall;
use queen_net::websocket::WebSocket;
use queen_types::limits::{SESSION_UNSENT_BYTES_MAX, UNBUDGETED_BYTES};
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
        // The new one does not count yet, so that a response of any size can be cancelled.
        self.forget_while(socket, |it, _| it.lacks_memory());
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
        self.forget_while(socket, |it, oldest| {
            oldest.tick + KEPT_TICKS < ticks || it.lacks_memory()
        });
        self.update_charge(socket);
        if self.responses.is_empty() {
            self.responses.shrink_to_fit();
        }
    }

    /// Removes all responses, and returns the messages of those that were not written, oldest first.
    pub(super) fn take_unwritten(&mut self, socket: &Socket) -> Vec<UnsentDelivery> {
        self.forget_while(socket, |_, _| true);
        (self.bytes, self.charge) = (0, BufferCharge::NONE);
        self.responses.drain().map(|(_, response)| response.delivery).collect()
    }

    fn lacks_memory(&self) -> bool {
        self.bytes > SESSION_UNSENT_BYTES_MAX
            || (self.charge.bytes() > 0 && !self.budget.has_spare_room())
    }

    /// Forgets the oldest response while it has been written and `should_forget` says so.
    fn forget_while(&mut self, socket: &Socket, should_forget: impl Fn(&Self, &Response) -> bool) {
        while let Some((&id, oldest)) = self.responses.front()
            && oldest.mark <= socket.written_mark()
            && should_forget(self, oldest)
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
