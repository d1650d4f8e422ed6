//! One end of an authenticated peer connection, driven by the shard core that owns it.
//!
//! Frames queued during one event-loop iteration leave in a single write. Both ends send pings,
//! so a frozen or unreachable peer is detected even if only long polls are in flight.

use std::cell::{Cell, OnceCell, RefCell};
use std::collections::VecDeque;
use std::rc::Rc;
use std::sync::{Arc, LazyLock};
use std::time::Duration;
use std::{io, mem};

use bytes::buf::Chain;
use bytes::{Buf, Bytes, BytesMut};
use uuid::Uuid;

use super::Cluster;
use super::backlog::LinkCharge;
use super::credits::Credits;
use super::frame::{self, Decoder, Frame};
use super::timing::{PING_INTERVAL, SILENCE_TIMEOUT, SLOW_MS, STALL_MS, UNRESPONSIVE_MS};
use queen_runtime::{self as runtime, Notify, Stream};
use queen_types::limits::UNBUDGETED_BYTES;
use queen_types::{
    Bucket, BufferBudget, BufferBudgets, BufferCharge, MonoTime, PeerSlot, RateLimit, TenantId,
    TenantLedger,
};

/// Size of reads and of fragments.
pub(super) const CHUNK_BYTES: usize = 64 * 1024;

/// Unsent bytes in one lane of the [`SendQueue`] above which new requests for that lane are
/// rejected.
const CONGESTED_BYTES: usize = 64 << 20;
/// Unsent bytes above which small requests are rejected too, although they overtake large frames.
const SATURATED_BYTES: usize = 320 << 20;

/// Unsent bytes above which the link closes. Responses to admitted requests cannot be rejected.
const UNSENT_BYTES_MAX: usize = 512 << 20;

pub(super) struct Link {
    /// A [`Stream`] runs one operation at a time, so each direction has its own descriptor.
    reader: Stream,
    writer: Stream,
    queue: RefCell<SendQueue>,
    backlog: LinkCharge,
    credits: RefCell<Credits>,
    /// The peer's share of this counts the unsent requests on the links of all cores to it.
    requests: BufferBudget,
    /// Counts the unsent replies to calls.
    responses: BufferBudget,
    peer: PeerSlot,
    wake_writer: Notify,
    /// Time since the last input. It is advanced per ping rather than by the clock, so a pause of
    /// this process does not count.
    silence: Cell<Duration>,
    pub(super) last_input: Cell<MonoTime>,
    /// If set, pings carry the state of this broker's links.
    pub(super) reports_on: OnceCell<Arc<Cluster>>,
    /// Called at each ping while the peer has been silent for longer than [`UNRESPONSIVE_MS`].
    pub(super) on_unresponsive: OnceCell<Box<dyn Fn()>>,
    closes_after_flush: Cell<bool>,
    close_reason: RefCell<Option<String>>,
}

impl Link {
    /// Creates the link and starts its pings, which also enforce [`SILENCE_TIMEOUT`].
    pub(super) fn new(
        stream: Stream,
        budgets: BufferBudgets,
        peer: PeerSlot,
    ) -> io::Result<Rc<Link>> {
        // Small frames cannot overtake the megabytes that a socket would otherwise buffer.
        stream.limit_unsent(2 * CHUNK_BYTES as u32);
        let link = Rc::new(Link {
            reader: stream.try_clone()?,
            writer: stream,
            queue: RefCell::default(),
            backlog: LinkCharge::new(budgets.link_bytes, budgets.link_bytes_max),
            credits: RefCell::new(Credits::new(budgets.responses.clone(), peer)),
            requests: budgets.requests,
            responses: budgets.responses,
            peer,
            wake_writer: Notify::new(),
            silence: Cell::default(),
            last_input: Cell::new(runtime::now()),
            reports_on: OnceCell::new(),
            on_unresponsive: OnceCell::new(),
            closes_after_flush: Cell::new(false),
            close_reason: RefCell::default(),
        });
        let weak = Rc::downgrade(&link);
        runtime::spawn(async move {
            loop {
                runtime::sleep(PING_INTERVAL).await;
                let Some(link) = weak.upgrade() else { return };
                link.ping();
            }
        });
        Ok(link)
    }

    /// The raw socket, for completing the handshake before [`Self::run`].
    pub(super) fn stream(&self) -> &Stream {
        &self.reader
    }

    /// Queues a frame that may overtake larger ones.
    pub(super) fn send(&self, frame: &Frame) {
        self.enqueue(None, None, frame, BufferCharge::NONE);
    }

    /// Like [`Self::send`], for the outcome of a tenant's request.
    pub(super) fn respond(&self, tenant: Option<TenantId>, frame: &Frame) {
        self.enqueue(None, tenant, frame, BufferCharge::NONE);
    }

    /// Arranges the credit for a received frame, if it needs one.
    pub(super) fn owe_credit(&self, tenant: Option<TenantId>, frame: &Frame) {
        self.credits.borrow_mut().on_receive(frame, tenant);
    }

    /// Queues a frame without waking the writer. It is written with the next frame or ping.
    pub(super) fn send_later(&self, frame: &Frame) {
        self.queue.borrow_mut().push(None, None, frame, BufferCharge::NONE);
    }

    /// Queues a frame behind all earlier frames for the same client connection.
    pub(super) fn send_ordered(&self, connection: u32, tenant: Option<TenantId>, frame: &Frame) {
        let charge = self.requests.for_tenant(tenant).share(self.peer).charge(frame.body().len());
        self.enqueue(Some(connection), tenant, frame, charge);
    }

    /// Like [`Self::send_ordered`], for the reply to a call.
    pub(super) fn send_reply(&self, connection: u32, tenant: Option<TenantId>, frame: &Frame) {
        let charge =
            self.responses.for_tenant(tenant).charge_for(Some(self.peer), frame.body().len());
        self.enqueue(Some(connection), tenant, frame, charge);
    }

    fn enqueue(
        &self,
        connection: Option<u32>,
        tenant: Option<TenantId>,
        frame: &Frame,
        charge: BufferCharge,
    ) {
        let mut queue = self.queue.borrow_mut();
        if queue.bytes() > UNSENT_BYTES_MAX || self.backlog.is_overdrawn() {
            self.close("the peer reads too slowly");
        }
        queue.push(connection, tenant, frame, charge);
        self.backlog.set(queue.unbudgeted_bytes());
        self.credits.borrow_mut().on_send(frame, tenant);
        self.wake_writer.notify();
    }

    /// Whether to reject a request that would add a frame of `bytes`.
    pub(super) fn is_congested(&self, tenant: Option<TenantId>, bytes: usize) -> bool {
        self.is_lane_full(tenant, bytes)
            || !self.requests.for_tenant(tenant).share(self.peer).allows(bytes)
    }

    fn is_lane_full(&self, tenant: Option<TenantId>, bytes: usize) -> bool {
        let queue = self.queue.borrow();
        queue.is_congested(tenant, bytes)
            || self.backlog.free_bytes().is_some_and(|free| queue.exceeds_share(tenant, free))
    }

    /// A refused reply is lost, so replies may overdraw the response budget, like those for the
    /// broker's own clients. A slow link gets only the peer's share, which leaves room for others.
    pub(super) fn has_room_for_reply(
        &self,
        tenant: Option<TenantId>,
        bytes: usize,
        now: MonoTime,
    ) -> bool {
        let (queue, budget) = (self.queue.borrow(), self.responses.for_tenant(tenant));
        let is_full = if bytes > CHUNK_BYTES {
            queue.bytes() > SATURATED_BYTES
        } else {
            self.is_lane_full(tenant, bytes)
        };
        let exceeds_share = queue.is_slow(now) && !budget.share(self.peer).allows(bytes);
        !(is_full || exceeds_share || budget.is_overdrawn_by(bytes))
    }

    /// Whether the source of a reply should pause, because that is unsent and memory is getting
    /// short. This ends within [`SLOW_MS`].
    pub(super) fn has_backpressure(&self, connection: u32, now: MonoTime) -> bool {
        !self.responses.share(self.peer).has_spare_room()
            && self.is_open()
            && !self.is_unresponsive(now)
            && !self.queue.borrow().is_slow(now)
            && self.is_sending(connection)
    }

    /// Whether a large frame for this client connection has not been written completely.
    pub(super) fn is_sending(&self, connection: u32) -> bool {
        self.queue.borrow().has_bulk(connection)
    }

    pub(super) fn is_stalled(&self, now: MonoTime) -> bool {
        self.last_input.get().after_ms(STALL_MS) < now
    }

    pub(super) fn is_unresponsive(&self, now: MonoTime) -> bool {
        self.last_input.get().after_ms(UNRESPONSIVE_MS) < now
    }

    pub(super) fn is_open(&self) -> bool {
        self.close_reason.borrow().is_none()
    }

    /// Closes the link without flushing it, which ends [`Self::run`].
    pub(super) fn close(&self, reason: impl ToString) {
        if self.is_open() {
            self.close_reason.replace(Some(reason.to_string()));
            self.reader.shutdown_both();
            self.wake_writer.notify();
        }
    }

    /// Closes the link once the queued frames have been written.
    pub(super) fn close_after_flush(&self) {
        self.closes_after_flush.set(true);
        self.wake_writer.notify();
    }

    /// Empties the send queue of a closed link. Returns the leases the peer cannot have received.
    pub(super) fn take_unsent_leases(&self) -> impl Iterator<Item = Uuid> + use<> {
        let queue = self.queue.take();
        self.backlog.set(0);
        if !queue.bulk.is_empty() {
            let (frames, reason) = (queue.bulk.len(), self.close_reason.borrow().clone());
            tracing::warn!(frames, reason, "a peer link has closed with unsent large frames");
        }
        let bulk = queue.bulk.into_iter().filter_map(|frame| frame.lease_id);
        bulk.chain(queue.small_leases)
    }

    /// Exchanges frames until the link closes, and returns the reason.
    pub(super) async fn run(
        self: &Rc<Self>,
        on_frame: impl FnMut(Frame) -> io::Result<()>,
    ) -> String {
        runtime::spawn(Rc::clone(self).write_frames());
        if let Err(error) = self.read_frames(on_frame).await {
            // A peer that keeps reconnecting could otherwise flood the log.
            static WARNINGS: LazyLock<Bucket> = LazyLock::new(Bucket::default);
            if error.kind() == io::ErrorKind::InvalidData
                && WARNINGS.charge(RateLimit { per_second: 1, burst: 1 }, 1, runtime::now()).is_ok()
            {
                let peer = self.reader.peer_address().map(tracing::field::display);
                tracing::warn!(peer, %error, "closing a peer link; check both brokers' versions");
            }
            self.close(error);
        }
        self.close_reason.borrow().clone().unwrap_or_default()
    }

    async fn read_frames(
        &self,
        mut on_frame: impl FnMut(Frame) -> io::Result<()>,
    ) -> io::Result<()> {
        let mut decoder = Decoder::default();
        let mut input = BytesMut::new();
        let mut bytes_since_yield = 0;
        while self.is_open() {
            input.reserve(CHUNK_BYTES);
            let result;
            (result, input) = self.reader.read(input, CHUNK_BYTES).await;
            match result {
                Ok(0) => self.close("the peer closed the connection"),
                Ok(count) => bytes_since_yield += count,
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => return Err(error),
            }
            self.silence.take();
            self.last_input.set(runtime::now());
            while let Some(frame) = decoder.next(&mut input).map_err(|_| frame::protocol_error())? {
                match frame {
                    Frame::Credit { id } => self.credits.borrow_mut().on_credit(id),
                    frame => on_frame(frame)?,
                }
            }
            let credits = self.credits.borrow_mut().take_due();
            credits.iter().for_each(|credit| self.send(credit));
            // On epoll, I/O on a ready socket never suspends the task.
            if bytes_since_yield >= CHUNK_BYTES {
                bytes_since_yield = 0;
                runtime::yield_now().await;
            }
        }
        Ok(())
    }

    async fn write_frames(self: Rc<Self>) {
        let mut output = BytesMut::new();
        while self.is_open() {
            self.queue.borrow_mut().next_write(&mut output);
            self.backlog.set(self.queue.borrow().unbudgeted_bytes());
            if output.is_empty() {
                if self.closes_after_flush.get() {
                    return self.close("the link was retired");
                }
                self.wake_writer.notified().await;
                continue;
            }
            let result;
            (result, output) = self.writer.write_all(output).await;
            if let Err(error) = result {
                self.close(error);
            }
            if output.len() >= CHUNK_BYTES {
                output = BytesMut::new();
                runtime::yield_now().await;
            }
        }
    }

    fn ping(&self) {
        self.silence.set(self.silence.get() + PING_INTERVAL);
        if self.silence.get() > Duration::from_millis(UNRESPONSIVE_MS)
            && let Some(on_unresponsive) = self.on_unresponsive.get()
        {
            on_unresponsive();
        }
        if self.silence.get() >= SILENCE_TIMEOUT {
            self.close("the peer stopped responding");
        } else {
            let report = self.reports_on.get().map(|cluster| cluster.exclusion().report());
            let json = report.map(|it| serde_json::to_vec(&it).expect("it has only numbers"));
            self.send(&Frame::Ping(json.unwrap_or_default().into()));
        }
    }
}

/// Unsent frames in two lanes, small and bulk. Each write takes all small frames and one chunk of
/// the bulk lane.
#[derive(Default)]
struct SendQueue {
    small: BytesMut,
    small_bytes: TenantLedger,
    /// The leases of the responses in `small`, to release if the link closes first.
    small_leases: Vec<Uuid>,
    /// The budget charges of the requests in `small`.
    small_charges: Vec<BufferCharge>,
    /// Large frames, and small ones that must not overtake them.
    bulk: VecDeque<BulkFrame>,
    bulk_bytes: TenantLedger,
    /// The sum of the `unbudgeted_bytes` in `bulk`.
    bulk_unbudgeted_bytes: usize,
    /// The size of the small frames in the latest write.
    writing_bytes: usize,
}

struct BulkFrame {
    unsent: Chain<BytesMut, Bytes>,
    connection: Option<u32>,
    tenant: Option<TenantId>,
    lease_id: Option<Uuid>,
    queued_at: MonoTime,
    /// The size of the frame if no budget counts it, otherwise 0.
    unbudgeted_bytes: usize,
    _charge: BufferCharge,
}

impl SendQueue {
    fn bytes(&self) -> usize {
        self.small_bytes.total() + self.bulk_bytes.total()
    }

    fn is_congested(&self, tenant: Option<TenantId>, bytes: usize) -> bool {
        let lane = if bytes > CHUNK_BYTES { &self.bulk_bytes } else { &self.small_bytes };
        !lane.fits(tenant, 1, CONGESTED_BYTES) || self.bytes() > SATURATED_BYTES
    }

    /// The bytes that count towards the [`LinkCharge`].
    fn unbudgeted_bytes(&self) -> usize {
        self.small.len() + self.writing_bytes + self.bulk_unbudgeted_bytes
    }

    /// Whether the tenant has its fair share of a lane that can grow by only `free_bytes`.
    fn exceeds_share(&self, tenant: Option<TenantId>, free_bytes: usize) -> bool {
        let lanes = [&self.small_bytes, &self.bulk_bytes];
        lanes.iter().any(|lane| !lane.fits(tenant, 1, lane.total() + free_bytes))
    }

    fn is_slow(&self, now: MonoTime) -> bool {
        self.bulk.front().is_some_and(|frame| frame.queued_at.after_ms(SLOW_MS) < now)
    }

    fn has_bulk(&self, connection: u32) -> bool {
        self.bulk.iter().any(|frame| frame.connection == Some(connection))
    }

    fn push(
        &mut self,
        connection: Option<u32>,
        tenant: Option<TenantId>,
        frame: &Frame,
        charge: BufferCharge,
    ) {
        let lease_id = match frame {
            Frame::Response { response, .. } => response.lease_id,
            _ => None,
        };
        let follows_bulk = connection.is_some_and(|connection| self.has_bulk(connection));
        if frame.body().len() > CHUNK_BYTES || follows_bulk {
            let mut head = BytesMut::new();
            frame.encode_head(&mut head);
            let unsent = head.chain(frame.body().clone());
            self.bulk_bytes.add(tenant, unsent.remaining());
            let is_budgeted = frame.body().len() > UNBUDGETED_BYTES;
            let unbudgeted_bytes = if is_budgeted { 0 } else { unsent.remaining() };
            self.bulk_unbudgeted_bytes += unbudgeted_bytes;
            self.bulk.push_back(BulkFrame {
                unsent,
                connection,
                tenant,
                lease_id,
                queued_at: runtime::now(),
                unbudgeted_bytes,
                _charge: charge,
            });
        } else {
            let start = self.small.len();
            frame.encode(&mut self.small);
            self.small_bytes.add(tenant, self.small.len() - start);
            self.small_leases.extend(lease_id);
            self.small_charges.extend((charge.bytes() > 0).then_some(charge));
        }
    }

    /// Replaces the contents of `output` with the bytes to write next.
    fn next_write(&mut self, output: &mut BytesMut) {
        output.clear();
        mem::swap(output, &mut self.small);
        self.writing_bytes = output.len();
        self.small_bytes.clear();
        self.small_leases.clear();
        self.small_charges.clear();
        let mut budget = CHUNK_BYTES;
        while budget > 0
            && let Some(BulkFrame { unsent, tenant, unbudgeted_bytes, .. }) = self.bulk.front_mut()
        {
            let count = unsent.remaining().min(budget);
            frame::encode_fragment(unsent.take(count), output);
            budget -= count;
            self.bulk_bytes.subtract(*tenant, count);
            if !unsent.has_remaining() {
                self.bulk_unbudgeted_bytes -= *unbudgeted_bytes;
                self.bulk.pop_front();
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::PeerRequest;

    #[test]
    fn large_frames_leave_room_for_small_ones() {
        let request =
            PeerRequest { payload: vec![0; CONGESTED_BYTES].into(), waited_ms: 0, connection: 1 };
        let frame = Frame::Request { id: 1, request };
        let mut queue = SendQueue::default();
        for rejects_small in [false, false, false, false, true] {
            queue.push(Some(1), None, &frame, BufferCharge::NONE);
            assert!(queue.is_congested(None, CHUNK_BYTES + 1));
            assert_eq!(queue.is_congested(None, CHUNK_BYTES), rejects_small);
        }
    }

    #[test]
    fn one_tenant_leaves_room_in_each_lane() {
        let [greedy, other] = [1, 2].map(|number| Some(TenantId::from_u128(number)));
        for bytes in [CHUNK_BYTES, 2 * CHUNK_BYTES] {
            let payload = vec![0; bytes].into();
            let request = PeerRequest { payload, waited_ms: 0, connection: 1 };
            let frame = Frame::Request { id: 1, request };
            let mut queue = SendQueue::default();
            while !queue.is_congested(greedy, bytes) {
                queue.push(None, greedy, &frame, BufferCharge::NONE);
            }
            assert!(!queue.is_congested(other, bytes));
            while queue.bytes() > 0 {
                queue.next_write(&mut BytesMut::new());
            }
            assert!(!queue.is_congested(greedy, bytes));
        }
    }

    #[test]
    fn large_frame_delays_only_its_own_connection() {
        let request =
            PeerRequest { payload: vec![7; 20 * CHUNK_BYTES].into(), waited_ms: 0, connection: 1 };
        let large = Frame::Request { id: 1, request };
        let same = Frame::Cancel { id: 1 };
        let other = Frame::Cancel { id: 2 };
        let mut queue = SendQueue::default();
        let mut input = BytesMut::new();
        let mut output = BytesMut::new();
        queue.push(Some(1), None, &large, BufferCharge::NONE);
        queue.next_write(&mut input);
        queue.push(Some(1), None, &same, BufferCharge::NONE);
        queue.push(Some(2), None, &other, BufferCharge::NONE);
        assert!(queue.unbudgeted_bytes() > queue.small.len());
        while queue.bytes() > 0 {
            queue.next_write(&mut output);
            input.extend_from_slice(&output);
        }
        assert_eq!(queue.unbudgeted_bytes(), 0);
        let mut decoder = Decoder::default();
        let received = std::iter::from_fn(|| decoder.next(&mut input).unwrap());
        assert!(received.eq([other, large, same]));
    }
}
