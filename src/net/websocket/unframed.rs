//! Output without frames, for an endless HTTP response. It has the same buffers, budgets and limit on
//! stalled writes. The server's event streams call these methods.

use bytes::{Bytes, BytesMut};

use super::{CloseReason, WebSocket};
use queen_types::BufferCharge;

impl<D> WebSocket<D> {
    /// Queues the bytes that `write` appends. The caller must flush them or wake the writing task.
    pub fn queue_unframed(&self, write: impl FnOnce(&mut BytesMut)) {
        self.outbox.borrow_mut().push_unframed(write);
    }

    /// Counts bytes for [`Self::queue_shared`] against the response budget.
    pub fn charge_shared(&self, bytes: usize) -> BufferCharge {
        self.outbox.borrow().budget().charge(bytes)
    }

    /// Like [`Self::queue_unframed`], but neither copies nor charges the bytes, which other sockets
    /// may also hold.
    pub fn queue_shared(&self, bytes: Bytes) {
        self.outbox.borrow_mut().push_shared(bytes);
    }

    /// Like [`Self::close`], without a close frame.
    pub fn close_unframed(&self) {
        self.closing_ticks.update(|ticks| ticks.or(Some(0)));
        self.output.notify();
    }

    /// Like [`Self::tick`], but it sends no pings and expects no input.
    pub fn tick_unframed(&self) -> Result<(), CloseReason> {
        self.silent_ticks.set(0);
        self.receiving_ticks.set(0);
        self.tick(false)
    }
}
