//! The output of a WebSocket that has not been written yet. JSON items that become ready together are
//! joined into an array, so that they share a message and a system call.

use std::collections::VecDeque;

use bytes::{Buf, BufMut, Bytes, BytesMut};
use tungstenite::protocol::frame::FrameHeader;
use tungstenite::protocol::frame::coding::{Control, Data, OpCode};

use queen_types::{BufferBudget, Charge, TenantId, limits};

/// A message is completed at this size, so that its client can start on it.
const MESSAGE_BYTES: usize = 64 * 1024;
const INITIAL_BYTES: usize = 1024;
/// The longest header of an unmasked frame.
const HEADER_BYTES_MAX: usize = 10;
/// With this many pieces waiting, a pong replaces the one before it (RFC 6455 section 5.5.3).
const REPLACE_PONG_PIECES: usize = 16;

/// `D` identifies delivered messages, which are requeued if none of their bytes gets written.
#[derive(Debug)]
pub(super) struct Outbox<D> {
    pieces: VecDeque<Piece<D>>,
    /// The total size of `pieces`.
    piece_bytes: usize,
    /// The message to which items are being added. It starts with room for its header.
    open: BytesMut,
    open_items: usize,
    open_deliveries: Vec<D>,
    /// Reserves [`MESSAGE_BYTES`] once the open message is too large to be exempt.
    open_charge: Charge,
    shared: SharedPayloads,
    budget: BufferBudget,
}

/// A completed message, or a part of one.
#[derive(Debug)]
pub(super) struct Piece<D> {
    pub(super) bytes: Bytes,
    pub(super) deliveries: Vec<D>,
    /// A message starts here, and none of it has been written.
    pub(super) is_start: bool,
    _charge: Charge,
}

/// The large payloads of the open message and their positions in it. They are not copied, because
/// that would delay the core's other clients.
#[derive(Debug, Default)]
pub struct SharedPayloads(Vec<(usize, Bytes)>);

impl SharedPayloads {
    /// Has the effect of appending `payload` to `out`.
    #[inline]
    pub fn put(&mut self, out: &mut BytesMut, payload: &Bytes) {
        if payload.len() < MESSAGE_BYTES {
            out.put_slice(payload);
        } else {
            self.0.push((out.len(), payload.clone()));
        }
    }
}

impl<D> Outbox<D> {
    pub(super) fn new(budget: BufferBudget) -> Outbox<D> {
        Outbox {
            pieces: VecDeque::new(),
            piece_bytes: 0,
            open: BytesMut::new(),
            open_items: 0,
            open_deliveries: Vec::new(),
            open_charge: Charge::NONE,
            shared: SharedPayloads::default(),
            budget,
        }
    }

    pub(super) fn unsent_bytes(&self) -> usize {
        self.piece_bytes + self.open.len()
    }

    pub(super) fn set_tenant(&mut self, tenant: TenantId) {
        self.budget.set_tenant(tenant);
    }

    pub(super) fn budget(&self) -> &BufferBudget {
        &self.budget
    }

    /// Adds the JSON value that `write` appends.
    #[inline]
    pub(super) fn push_item(
        &mut self,
        write: impl FnOnce(&mut BytesMut, &mut SharedPayloads) -> Option<D>,
    ) {
        if self.open_items == 0 {
            self.open.reserve(INITIAL_BYTES);
            self.open.put_bytes(0, HEADER_BYTES_MAX);
        }
        self.open.put_u8(if self.open_items == 0 { b'[' } else { b',' });
        self.open_items += 1;
        self.open_deliveries.extend(write(&mut self.open, &mut self.shared));
        if self.open.len() >= MESSAGE_BYTES
            || self.open_items == limits::SESSION_FRAMES_MAX
            || !self.shared.0.is_empty()
        {
            self.complete_message();
        } else if self.open.len() > limits::UNBUDGETED_BYTES && self.open_charge.bytes() == 0 {
            self.open_charge = self.budget.charge(MESSAGE_BYTES);
        }
    }

    /// A ping or pong overtakes the open message. Completing that instead would let a client split
    /// its output into pieces that the budget does not count.
    pub(super) fn push_control(&mut self, kind: Control, payload: &[u8]) {
        let mut frame = Vec::new();
        write_header(OpCode::Control(kind), payload.len(), &mut frame);
        frame.extend_from_slice(payload);
        let is_same_kind = |last: &Piece<D>| last.is_start && last.bytes[0] == frame[0];
        if kind == Control::Close {
            self.complete_message();
        } else if self.pieces.len() >= REPLACE_PONG_PIECES
            && self.pieces.back().is_some_and(is_same_kind)
        {
            self.piece_bytes -= self.pieces.pop_back().map_or(0, |last| last.bytes.len());
        }
        self.push_piece(frame.into(), true);
    }

    pub(super) fn push_raw(&mut self, bytes: Bytes) {
        self.complete_message();
        self.push_piece(bytes, true);
    }

    /// Takes the next bytes to write. Return the rest of them with [`Self::put_back`].
    pub(super) fn take(&mut self) -> Option<Piece<D>> {
        if self.pieces.is_empty() {
            self.complete_message();
        }
        let piece = self.pieces.pop_front()?;
        self.piece_bytes -= piece.bytes.len();
        if self.pieces.is_empty() {
            self.pieces.shrink_to(4);
        }
        Some(piece)
    }

    pub(super) fn put_back(&mut self, piece: Piece<D>) {
        self.piece_bytes += piece.bytes.len();
        self.pieces.push_front(piece);
    }

    /// Removes the messages of which nothing has been written, and returns their deliveries.
    pub(super) fn discard(&mut self) -> Vec<D> {
        self.complete_message();
        let started = self.pieces.iter().take_while(|piece| !piece.is_start).count();
        let mut deliveries = Vec::new();
        for piece in self.pieces.drain(started..) {
            self.piece_bytes -= piece.bytes.len();
            deliveries.extend(piece.deliveries);
        }
        deliveries
    }

    fn complete_message(&mut self) {
        if std::mem::take(&mut self.open_items) == 0 {
            return;
        }
        self.open_charge = Charge::NONE;
        self.open.put_u8(b']');
        let mut message = std::mem::take(&mut self.open);
        let shared = std::mem::take(&mut self.shared.0);
        let shared_bytes: usize = shared.iter().map(|(_, payload)| payload.len()).sum();
        let length = message.len() - HEADER_BYTES_MAX + shared_bytes;
        let mut position = HEADER_BYTES_MAX - FrameHeader::default().len(length as u64);
        write_header(OpCode::Data(Data::Text), length, &mut &mut message[position..]);
        let mut rest = message.freeze();
        rest.advance(position);

        let first = self.pieces.len();
        for (end, payload) in shared {
            self.push_piece(rest.split_to(end - position), false);
            self.push_piece(payload, false);
            position = end;
        }
        self.push_piece(rest, false);
        self.pieces[first].is_start = true;
        self.pieces[first].deliveries = std::mem::take(&mut self.open_deliveries);
    }

    fn push_piece(&mut self, bytes: Bytes, is_start: bool) {
        self.piece_bytes += bytes.len();
        let charge = self.budget.charge(bytes.len());
        self.pieces.push_back(Piece { bytes, deliveries: Vec::new(), is_start, _charge: charge });
    }
}

fn write_header(opcode: OpCode, length: usize, out: &mut impl std::io::Write) {
    let header = FrameHeader { opcode, ..FrameHeader::default() };
    header.format(length as u64, out).expect("the buffer has room for the header");
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pings_do_not_hide_output_from_the_budget() {
        let budget = BufferBudget::default();
        let mut outbox = Outbox::<()>::new(budget.clone());
        for _ in 0..1_000 {
            outbox.push_item(|out, _| {
                out.put_bytes(b'1', 1_000);
                None
            });
            (0..10).for_each(|_| outbox.push_control(Control::Pong, b""));
            assert!(outbox.unsent_bytes() < budget.used_bytes() + 2 * limits::UNBUDGETED_BYTES);
        }
        assert!(outbox.pieces.len() < 100, "{} pieces", outbox.pieces.len());
    }
}
