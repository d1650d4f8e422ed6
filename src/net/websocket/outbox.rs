//! The output of a WebSocket that has not been written yet.
//!
//! Frames that become ready together share a WebSocket message and a system call. JSON frames are
//! joined into an array in a text message, and binary frames follow each other in a binary one.
//! Small frames are copied into a buffer, which is normally written at once and returns to a pool.
//! Large bodies, and output that the socket has not accepted, wait in *pieces*.
//!
//! A frame can get a *mark*, a rising number by which its sender later learns whether it was written.

use std::cell::RefCell;
use std::collections::VecDeque;
use std::io::IoSlice;

use bytes::{Buf, BufMut, Bytes, BytesMut};
use tungstenite::protocol::frame::FrameHeader;
use tungstenite::protocol::frame::coding::{Control, Data, OpCode};

use queen_types::limits::{SESSION_FRAMES_MAX, UNBUDGETED_BYTES};
use queen_types::{BufferBudget, BufferCharge, TenantId};

/// The buffer becomes a piece at this size, which also completes its message. A larger message would
/// keep a client on a slow link waiting for its first frame.
const PIECE_BYTES: usize = 48 * 1024;

/// A buffer holds a piece and one more frame without growing.
const BUFFER_BYTES_MAX: usize = 128 * 1024;
const BUFFER_BYTES_MIN: usize = 1024;
const POOL_BUFFERS_MAX: usize = 128;

/// The header of a message of 126 to 65,535 bytes. Others are moved when they are complete.
const HEADER_BYTES: usize = 4;

/// With this many pieces waiting, a pong replaces the one before it (RFC 6455 section 5.5.3).
const REPLACE_PONG_PIECES: usize = 16;

const BINARY: OpCode = OpCode::Data(Data::Binary);

thread_local! {
    static POOL: RefCell<Vec<BytesMut>> = const { RefCell::new(Vec::new()) };
}

/// `D` identifies a frame, and is returned if none of that gets written.
#[derive(Debug)]
pub(super) struct Outbox<D> {
    pieces: VecDeque<Piece<D>>,
    /// The total size of `pieces`.
    piece_bytes: usize,
    /// The messages after the pieces. The last one may be open.
    buffer: BytesMut,
    /// Whether `buffer` goes to the pool afterwards. One that stands in for a pooled buffer does not,
    /// or the pool would gain a buffer whenever a write waits.
    is_pooled: bool,
    open: Option<OpenMessage>,
    buffer_deliveries: Vec<D>,
    /// The last mark that has been given out, that is in `buffer`, and that has been written.
    last_mark: u64,
    buffer_mark: u64,
    written_mark: u64,
    /// Reserved once the buffer is too large to be exempt.
    buffer_charge: BufferCharge,
    /// The size of the piece that has been taken. The socket is then full, so new output will wait.
    taken_bytes: usize,
    taken_charged_bytes: usize,
    /// Large binary frames are split into messages of [`PIECE_BYTES`].
    pub(super) is_for_browser: bool,
    budget: BufferBudget,
}

/// The message to which frames are being added.
#[derive(Clone, Copy, Debug)]
struct OpenMessage {
    kind: Data,
    /// The position of its header in the buffer.
    start: usize,
    frames: usize,
}

/// Complete messages, or a part of one.
#[derive(Debug)]
pub(super) struct Piece<D> {
    pub(super) bytes: Bytes,
    deliveries: Vec<D>,
    /// A message starts here that does not continue a frame, and none of it has been written.
    is_start: bool,
    /// The mark of the last frame that ends here, or 0.
    mark: u64,
    charge: BufferCharge,
}

impl<D> Piece<D> {
    /// Returns the mark that the client may now have received, or 0. Small frames count from the first
    /// byte of their piece, because that can have several messages, and a large one from its last.
    fn advance(&mut self, count: usize) -> u64 {
        self.bytes.advance(count);
        self.deliveries.clear();
        let was_start = std::mem::take(&mut self.is_start);
        if was_start || self.bytes.is_empty() { self.mark } else { 0 }
    }
}

impl<D> Outbox<D> {
    pub(super) fn new(budget: BufferBudget) -> Outbox<D> {
        Outbox {
            pieces: VecDeque::new(),
            piece_bytes: 0,
            buffer: BytesMut::new(),
            is_pooled: false,
            open: None,
            buffer_deliveries: Vec::new(),
            last_mark: 0,
            buffer_mark: 0,
            written_mark: 0,
            buffer_charge: BufferCharge::NONE,
            taken_bytes: 0,
            taken_charged_bytes: 0,
            is_for_browser: false,
            budget,
        }
    }

    pub(super) fn unsent_bytes(&self) -> usize {
        self.piece_bytes + self.buffer.len()
    }

    /// Whether a piece has been taken, so that nothing else may be written.
    pub(super) fn is_blocked(&self) -> bool {
        self.taken_bytes > 0
    }

    /// Like [`Self::unsent_bytes`], including the piece that has been taken.
    pub(super) fn held_bytes(&self) -> usize {
        self.unsent_bytes() + self.taken_bytes
    }

    /// The bytes that count against the budget. A piece counts in full until its last byte is written.
    pub(super) fn charged_bytes(&self) -> usize {
        let pieces: usize = self.pieces.iter().map(|piece| piece.charge.bytes()).sum();
        pieces + self.taken_charged_bytes + self.buffer_charge.bytes()
    }

    pub(super) fn set_tenant(&mut self, tenant: TenantId) {
        self.budget.set_tenant(tenant);
    }

    pub(super) fn set_end_user(&mut self) {
        self.budget.set_end_user();
    }

    pub(super) fn budget(&self) -> &BufferBudget {
        &self.budget
    }

    /// Adds the JSON value that `write` appends, and returns its size.
    pub(super) fn push_json(&mut self, write: impl FnOnce(&mut BytesMut)) -> usize {
        let frames = self.add_frame(Data::Text);
        let start = self.buffer.len();
        self.buffer.put_u8(if frames == 1 { b'[' } else { b',' });
        write(&mut self.buffer);
        let bytes = self.buffer.len() - start;
        if frames == SESSION_FRAMES_MAX {
            self.complete_message();
        }
        self.limit_buffer();
        bytes
    }

    /// Adds a binary frame. A large `body` is not copied.
    #[inline]
    pub(super) fn push_binary(
        &mut self,
        header: &[u8],
        name: &[u8],
        body: &Bytes,
        delivery: Option<D>,
    ) {
        if body.len() > UNBUDGETED_BYTES {
            return self.push_large(header, name, body, delivery);
        }
        self.add_frame(Data::Binary);
        self.buffer.extend_from_slice(header);
        self.buffer.extend_from_slice(name);
        self.buffer.extend_from_slice(body);
        self.buffer_deliveries.extend(delivery);
        self.limit_buffer();
    }

    /// Like [`Self::push_binary`], and returns the frame's mark.
    #[inline]
    pub(super) fn push_marked(&mut self, header: &[u8], start: &[u8], body: &Bytes) -> u64 {
        self.push_binary(header, start, body, None);
        self.last_mark += 1;
        match self.pieces.back_mut() {
            Some(last) if self.buffer.is_empty() => last.mark = self.last_mark,
            _ => self.buffer_mark = self.last_mark,
        }
        self.last_mark
    }

    pub(super) fn written_mark(&self) -> u64 {
        self.written_mark
    }

    fn push_large(&mut self, header: &[u8], name: &[u8], body: &Bytes, delivery: Option<D>) {
        self.complete_piece();
        let part_bytes = if self.is_for_browser { PIECE_BYTES } else { usize::MAX };
        let mut rest = body.clone();
        let first = rest.split_to(part_bytes.min(rest.len()));
        let mut start = Vec::with_capacity(16 + header.len() + name.len());
        write_header(BINARY, header.len() + name.len() + first.len(), &mut start);
        start.extend_from_slice(header);
        start.extend_from_slice(name);
        self.push_piece(start.into(), true, Vec::from_iter(delivery));
        self.push_piece(first, false, Vec::new());
        while !rest.is_empty() {
            let part = rest.split_to(part_bytes.min(rest.len()));
            let mut start = Vec::new();
            write_header(BINARY, part.len(), &mut start);
            self.push_piece(start.into(), false, Vec::new());
            self.push_piece(part, false, Vec::new());
        }
    }

    /// Makes room for a frame in a message of this kind. Returns that message's number of frames.
    #[inline]
    fn add_frame(&mut self, kind: Data) -> usize {
        if let Some(open) = self.open.as_mut().filter(|open| open.kind == kind) {
            open.frames += 1;
            return open.frames;
        }
        self.complete_message();
        self.acquire_buffer();
        self.open = Some(OpenMessage { kind, start: self.buffer.len(), frames: 1 });
        self.buffer.put_u32(0);
        1
    }

    #[inline(always)]
    fn acquire_buffer(&mut self) {
        if self.buffer.capacity() == 0 {
            // A large buffer could stay here for long, without being charged.
            self.is_pooled = !self.is_blocked();
            let pooled = POOL.with_borrow_mut(|pool| pool.pop_if(|_| self.is_pooled));
            self.buffer = pooled.unwrap_or_else(|| BytesMut::with_capacity(BUFFER_BYTES_MIN));
        }
    }

    #[inline]
    fn limit_buffer(&mut self) {
        if self.buffer.len() <= UNBUDGETED_BYTES {
            return;
        }
        if self.buffer.len() >= PIECE_BYTES {
            self.complete_piece();
        } else if self.buffer_charge.bytes() == 0 {
            self.buffer_charge = self.budget.charge(PIECE_BYTES + UNBUDGETED_BYTES);
        }
    }

    /// A ping or pong overtakes the buffer. Completing that instead would let a client split its
    /// output into pieces that the budget does not count.
    pub(super) fn push_control(&mut self, kind: Control, payload: &[u8]) {
        let mut frame = Vec::new();
        write_header(OpCode::Control(kind), payload.len(), &mut frame);
        frame.extend_from_slice(payload);
        let is_same_kind = |last: &Piece<D>| last.is_start && last.bytes[0] == frame[0];
        if kind == Control::Close {
            self.complete_piece();
        } else if self.pieces.len() >= REPLACE_PONG_PIECES
            && self.pieces.back().is_some_and(is_same_kind)
        {
            self.piece_bytes -= self.pieces.pop_back().map_or(0, |last| last.bytes.len());
        }
        self.push_raw(frame.into());
    }

    pub(super) fn push_unframed(&mut self, write: impl FnOnce(&mut BytesMut)) {
        self.acquire_buffer();
        write(&mut self.buffer);
        self.limit_buffer();
    }

    pub(super) fn push_shared(&mut self, bytes: Bytes) {
        self.complete_piece();
        self.piece_bytes += bytes.len();
        let charge = BufferCharge::NONE;
        let deliveries = Vec::new();
        self.pieces.push_back(Piece { bytes, deliveries, is_start: false, mark: 0, charge });
    }

    pub(super) fn push_raw(&mut self, bytes: Bytes) {
        self.push_piece(bytes, true, Vec::new());
    }

    /// Passes the start of the output, up to about `bytes_max`, to a `write` that does not block.
    /// Returns the number of bytes that it has accepted, or `None` if there were none.
    #[inline]
    pub(super) fn write_with(
        &mut self,
        bytes_max: usize,
        write: impl FnOnce(&[IoSlice<'_>]) -> Option<usize>,
    ) -> Option<usize> {
        if !self.pieces.is_empty() {
            return self.write_pieces(bytes_max, write);
        }
        self.complete_message();
        let count = write(&[IoSlice::new(&self.buffer)])?;
        if count == self.buffer.len() {
            self.buffer_deliveries.clear();
            self.written_mark = self.written_mark.max(std::mem::take(&mut self.buffer_mark));
            self.release_buffer();
        } else {
            self.complete_piece();
            self.advance(count);
        }
        Some(count)
    }

    fn write_pieces(
        &mut self,
        bytes_max: usize,
        write: impl FnOnce(&[IoSlice<'_>]) -> Option<usize>,
    ) -> Option<usize> {
        let mut slices = [IoSlice::new(&[]); 32];
        let mut count = 0;
        let mut bytes_left = bytes_max;
        for (slice, piece) in slices.iter_mut().zip(&self.pieces) {
            if bytes_left == 0 {
                break;
            }
            *slice = IoSlice::new(&piece.bytes[..piece.bytes.len().min(bytes_left)]);
            bytes_left -= slice.len();
            count += 1;
        }
        let written_bytes = write(&slices[..count])?;
        self.advance(written_bytes);
        Some(written_bytes)
    }

    fn advance(&mut self, mut count: usize) {
        self.piece_bytes -= count;
        while count > 0 {
            let piece = self.pieces.front_mut().expect("the bytes were queued");
            let part = count.min(piece.bytes.len());
            self.written_mark = self.written_mark.max(piece.advance(part));
            count -= part;
            if piece.bytes.is_empty() {
                self.pieces.pop_front();
            }
        }
        self.shrink();
    }

    fn shrink(&mut self) {
        if self.pieces.is_empty() {
            self.pieces.shrink_to(4);
        }
    }

    /// Takes the next bytes for a write that may wait. [`Self::put_back`] must follow.
    pub(super) fn take(&mut self) -> Option<Piece<D>> {
        if self.pieces.is_empty() {
            self.complete_piece();
        } else if self.buffer.capacity() > 2 * self.buffer.len().max(BUFFER_BYTES_MIN) {
            self.replace_buffer(BytesMut::from(&self.buffer[..]));
        }
        let piece = self.pieces.pop_front()?;
        self.piece_bytes -= piece.bytes.len();
        self.taken_bytes = piece.bytes.len();
        self.taken_charged_bytes = piece.charge.bytes();
        Some(piece)
    }

    pub(super) fn put_back(&mut self, mut piece: Piece<D>, written_bytes: usize) {
        if written_bytes > 0 {
            self.written_mark = self.written_mark.max(piece.advance(written_bytes));
        }
        self.taken_bytes = 0;
        self.taken_charged_bytes = 0;
        if !piece.bytes.is_empty() {
            self.piece_bytes += piece.bytes.len();
            self.pieces.push_front(piece);
        }
        self.shrink();
    }

    /// Removes the messages of which nothing has been written, and returns their deliveries.
    pub(super) fn discard(&mut self) -> Vec<D> {
        self.complete_piece();
        let started = self.pieces.iter().take_while(|piece| !piece.is_start).count();
        let mut deliveries = Vec::new();
        for piece in self.pieces.drain(started..) {
            self.piece_bytes -= piece.bytes.len();
            deliveries.extend(piece.deliveries);
        }
        deliveries
    }

    #[inline]
    fn complete_message(&mut self) {
        let Some(OpenMessage { kind, start, .. }) = self.open.take() else {
            return;
        };
        if kind == Data::Text {
            self.buffer.put_u8(b']');
        }
        let end = self.buffer.len();
        let length = end - start - HEADER_BYTES;
        let header_bytes = FrameHeader::default().len(length as u64);
        if header_bytes != HEADER_BYTES {
            self.buffer.resize(end.max(start + header_bytes + length), 0);
            self.buffer.copy_within(start + HEADER_BYTES..end, start + header_bytes);
            self.buffer.truncate(start + header_bytes + length);
        }
        write_header(OpCode::Data(kind), length, &mut &mut self.buffer[start..]);
    }

    /// Moves the contents of the buffer into a piece of their exact size.
    fn complete_piece(&mut self) {
        self.complete_message();
        if !self.buffer.is_empty() {
            let deliveries = std::mem::take(&mut self.buffer_deliveries);
            let mark = std::mem::take(&mut self.buffer_mark);
            self.push_piece(Bytes::copy_from_slice(&self.buffer), true, deliveries).mark = mark;
            self.release_buffer();
        }
    }

    #[inline]
    fn release_buffer(&mut self) {
        self.buffer_charge = BufferCharge::NONE;
        self.replace_buffer(BytesMut::new());
    }

    #[inline]
    fn replace_buffer(&mut self, unpooled: BytesMut) {
        let previous = std::mem::replace(&mut self.buffer, unpooled);
        if std::mem::take(&mut self.is_pooled) {
            return_to_pool(previous);
        }
    }

    fn push_piece(&mut self, bytes: Bytes, is_start: bool, deliveries: Vec<D>) -> &mut Piece<D> {
        self.piece_bytes += bytes.len();
        let charge = self.budget.charge(bytes.len());
        self.pieces.push_back_mut(Piece { bytes, deliveries, is_start, mark: 0, charge })
    }
}

#[inline]
fn return_to_pool(mut buffer: BytesMut) {
    buffer.clear();
    POOL.with_borrow_mut(|pool| {
        let is_useful = (BUFFER_BYTES_MIN..=BUFFER_BYTES_MAX).contains(&buffer.capacity());
        if is_useful && pool.len() < POOL_BUFFERS_MAX {
            pool.push(buffer);
        }
    });
}

fn write_header(opcode: OpCode, length: usize, out: &mut impl std::io::Write) {
    let header = FrameHeader { opcode, ..FrameHeader::default() };
    header.format(length as u64, out).expect("the buffer has room for the header");
}

#[cfg(test)]
mod tests {
    use std::io::Cursor;

    use super::*;

    const TEXT: OpCode = OpCode::Data(Data::Text);

    /// Queues a frame of `bytes` copies of `number`, which is also its delivery.
    fn push(outbox: &mut Outbox<u8>, number: u8, bytes: usize) {
        outbox.push_binary(&[number], &[], &vec![number; bytes - 1].into(), Some(number));
    }

    /// Writes to a socket that accepts `bytes_max`.
    fn write(outbox: &mut Outbox<u8>, bytes_max: usize) -> Vec<u8> {
        let mut written = Vec::new();
        outbox.write_with(usize::MAX, |slices| {
            slices.iter().for_each(|slice| written.extend_from_slice(slice));
            written.truncate(bytes_max);
            Some(written.len())
        });
        written
    }

    fn write_all(outbox: &mut Outbox<u8>, bytes_per_write: usize) -> Vec<u8> {
        let mut written = Vec::new();
        while outbox.unsent_bytes() > 0 {
            written.extend(write(outbox, bytes_per_write));
        }
        written
    }

    fn messages(mut bytes: &[u8]) -> Vec<(OpCode, Vec<u8>)> {
        let mut messages = Vec::new();
        while !bytes.is_empty() {
            let mut cursor = Cursor::new(bytes);
            let (header, length) = FrameHeader::parse(&mut cursor).unwrap().unwrap();
            // RFC 6455 requires the shortest encoding of the length.
            assert_eq!(cursor.position() as usize, header.len(length));
            let (payload, rest) = bytes[header.len(length)..].split_at(length as usize);
            messages.push((header.opcode, payload.to_vec()));
            bytes = rest;
        }
        messages
    }

    #[test]
    fn adjacent_frames_of_one_kind_share_a_message() {
        let mut outbox = Outbox::new(BufferBudget::default());
        outbox.push_json(|out| out.put_u8(b'1'));
        outbox.push_json(|out| out.put_u8(b'2'));
        push(&mut outbox, 3, 2);
        push(&mut outbox, 4, 1);
        (0..=SESSION_FRAMES_MAX).for_each(|_| _ = outbox.push_json(|out| out.put_u8(b'5')));
        let full = format!("[{}]", ["5"; SESSION_FRAMES_MAX].join(","));
        let expected =
            [(TEXT, &b"[1,2]"[..]), (BINARY, &[3, 3, 4]), (TEXT, full.as_bytes()), (TEXT, b"[5]")];
        assert_eq!(
            messages(&write(&mut outbox, usize::MAX)),
            expected.map(|(kind, it)| (kind, it.to_vec()))
        );
    }

    #[test]
    fn messages_of_any_length_survive_partial_writes() {
        let lengths = [3, 125, 126, UNBUDGETED_BYTES + 1, UNBUDGETED_BYTES + 2, 65_535, 65_536, 4];
        for bytes_per_write in [997, 20_000, usize::MAX] {
            let budget = BufferBudget::default();
            let mut outbox = Outbox::new(budget.clone());
            let mut written = Vec::new();
            let mut expected = Vec::new();
            for (number, length) in (0..).zip(lengths) {
                push(&mut outbox, number, length);
                outbox.push_json(|out| out.put_bytes(b'1', length - 2));
                expected.push((BINARY, vec![number; length]));
                expected.push((TEXT, format!("[{}]", "1".repeat(length - 2)).into_bytes()));
                written.extend(write(&mut outbox, bytes_per_write));
            }
            written.extend(write_all(&mut outbox, bytes_per_write));
            assert!(messages(&written) == expected, "{bytes_per_write}");
            assert_eq!(budget.used_bytes(), 0);
            assert!(outbox.discard().is_empty());
        }
    }

    #[test]
    fn frame_for_a_browser_is_split_and_discarded_only_as_a_whole() {
        let mut outbox = Outbox::new(BufferBudget::default());
        outbox.is_for_browser = true;
        push(&mut outbox, 0, 2 * PIECE_BYTES + 8);
        push(&mut outbox, 1, 2 * PIECE_BYTES);
        let mut written = write(&mut outbox, 1);
        assert_eq!(outbox.discard(), [1]);
        written.extend(write_all(&mut outbox, usize::MAX));
        let expected = [PIECE_BYTES + 1, PIECE_BYTES, 7].map(|bytes| (BINARY, vec![0; bytes]));
        assert!(messages(&written) == expected);
    }

    #[test]
    fn large_body_is_not_copied() {
        let mut outbox = Outbox::<()>::new(BufferBudget::default());
        let body = Bytes::from(vec![0; UNBUDGETED_BYTES + 1]);
        outbox.push_binary(b"header", b"name", &body, None);
        outbox.write_with(usize::MAX, |slices| {
            assert_eq!(slices[1].as_ptr(), body.as_ptr());
            None
        });
        assert!(!body.is_unique());
    }

    #[test]
    fn discard_completes_a_started_message_and_returns_the_later_deliveries() {
        const LARGE: usize = 20_000;
        // The messages have 12, 20,004 and 12 bytes.
        for (written_bytes, kept) in
            [(0, 0), (1, 1), (12, 1), (13, 2), (17, 2), (20_015, 2), (20_017, 3)]
        {
            let budget = BufferBudget::default();
            let mut outbox = Outbox::new(budget.clone());
            for (number, bytes) in [(0, 10), (1, LARGE), (2, 10)] {
                push(&mut outbox, number, bytes);
            }
            outbox.complete_piece();
            let mut written = write(&mut outbox, written_bytes);
            assert_eq!(outbox.discard(), Vec::from_iter(kept..3), "{written_bytes}");
            written.extend(write_all(&mut outbox, usize::MAX));
            assert_eq!(messages(&written).len(), usize::from(kept));
            assert_eq!(budget.used_bytes(), 0);
        }
    }

    #[test]
    fn small_frame_is_written_with_its_first_byte_and_large_one_with_its_last() {
        let mut outbox = Outbox::new(BufferBudget::default());
        let marks = [10, 20_000, 10].map(|it| outbox.push_marked(b"h", b"", &vec![0; it].into()));
        // The messages have 13, 20,005 and 13 bytes.
        for (bytes, mark) in [(1, marks[0]), (20_016, marks[0]), (1, marks[1]), (13, marks[2])] {
            assert_eq!(write(&mut outbox, bytes).len(), bytes);
            assert_eq!(outbox.written_mark(), mark);
        }
        let mark = outbox.push_marked(b"h", b"", &Bytes::new());
        for (bytes, expected) in [(0, marks[2]), (1, mark)] {
            let piece = outbox.take().unwrap();
            outbox.put_back(piece, bytes);
            assert_eq!(outbox.written_mark(), expected);
        }
    }

    #[test]
    fn partly_written_buffer_returns_no_deliveries() {
        let mut outbox = Outbox::new(BufferBudget::default());
        push(&mut outbox, 0, 10);
        write(&mut outbox, 1);
        push(&mut outbox, 1, 10);
        assert_eq!(outbox.discard(), [1]);
    }

    #[test]
    fn output_keeps_its_order_around_a_write_that_waits() {
        let mut outbox = Outbox::new(BufferBudget::default());
        push(&mut outbox, 0, 20_000);
        push(&mut outbox, 1, 1);
        let piece = outbox.take().unwrap();
        push(&mut outbox, 2, 1);
        outbox.push_control(Control::Ping, b"");
        outbox.push_control(Control::Close, b"");
        let mut written = piece.bytes[..3].to_vec();
        outbox.put_back(piece, 3);
        written.extend(write_all(&mut outbox, usize::MAX));
        let [ping, close] =
            [Control::Ping, Control::Close].map(|kind| (OpCode::Control(kind), vec![]));
        assert!(
            messages(&written) == [(BINARY, vec![0; 20_000]), ping, (BINARY, vec![1, 2]), close]
        );
    }

    #[test]
    fn pings_do_not_hide_output_from_the_budget() {
        let budget = BufferBudget::default();
        let mut outbox = Outbox::new(budget.clone());
        for number in 0..1_000 {
            if number % 3 == 0 {
                outbox.push_json(|out| out.put_bytes(b'1', 1_000));
            } else {
                push(&mut outbox, 0, 1_000);
            }
            (0..10).for_each(|_| outbox.push_control(Control::Pong, b""));
            assert!(outbox.unsent_bytes() < budget.used_bytes() + 2 * UNBUDGETED_BYTES);
        }
        assert!(outbox.pieces.len() < 100, "{} pieces", outbox.pieces.len());
    }

    #[test]
    fn waiting_writes_do_not_add_buffers_to_the_pool() {
        let mut outbox = Outbox::new(BufferBudget::default());
        for _ in 0..10 {
            // The second frame is in a pooled buffer when the first one has to wait.
            push(&mut outbox, 1, 10_000);
            outbox.complete_piece();
            push(&mut outbox, 1, 10);
            for _ in 0..3 {
                let piece = outbox.take().unwrap();
                push(&mut outbox, 1, 2_000);
                let written_bytes = piece.bytes.len();
                outbox.put_back(piece, written_bytes);
            }
            write_all(&mut outbox, usize::MAX);
        }
        assert_eq!(POOL.with_borrow(Vec::len), 1);
    }
}
