//! The task that serves one connection. Each iteration reads once, dispatches the complete requests
//! that need not wait for earlier ones, and sends all ready responses in a single write.

mod admission;
mod hangup;
mod large_body;
mod memory;
mod order;
mod run;

use std::future::poll_fn;
use std::io;
use std::pin::pin;
use std::rc::Rc;

use bytes::BytesMut;

use super::body::PendingBody;
use super::deadline::TimeoutKind;
use super::handle::WaitReason;
use super::input::Input;
use super::pace::Pace;
use super::registry::{HandleOf, Shared};
use super::staged_close::close_in_stages;
use super::{Body, Deferral, Disposition, HttpService, Request};
use memory::NO_ROOM_FOR_HEAD;
use order::RequestOrder;
use queen_http::{
    self as http, FieldSlots, Framing, Head, HeadScan, ParseError, ParsedHead, ResponseStyle,
};
use queen_runtime::{self as runtime, AcceptError};
use queen_types::MonoTime;
use queen_types::limits;
pub use run::Run;

/// Consecutive reads that may complete without waiting before the task yields.
const IMMEDIATE_READS_MAX: u32 = 8;

/// Largest request, head plus body, assembled in the read buffer rather than a [`PendingBody`].
const INLINE_REQUEST_BYTES_MAX: usize = 16 * 1024;

const TLS_REQUIRED: ParseError = ParseError {
    status: 400,
    code: "tls_required",
    text: "this port requires TLS; use an https:// URL",
};

pub(super) async fn run<S: HttpService>(core: Rc<Shared<S>>, handle: Rc<HandleOf<S>>) {
    let mut task = ConnectionTask {
        largest_request_bytes: 0,
        core: Rc::clone(&core),
        handle: Rc::clone(&handle),
        input: Input::default(),
        scan: HeadScan::default(),
        head_started_at: None,
        request_len: 0,
        body: None,
        body_pace: None,
        undecoded: None,
        order: RequestOrder::default(),
        deferral: None,
        was_deferred: false,
        continue_due: false,
        half_closed: false,
        half_closed_requests: 0,
        discarded_bytes: 0,
        immediate_reads: 0,
    };
    let is_established = handle.stream.tls().is_none() || Box::pin(task.accept_tls()).await.is_ok();
    if is_established && task.serve().await.is_ok() {
        task.close().await;
    }
    // The requests are cancelled at once, and only the socket waits for its turn.
    core.add_aux_tasks(1);
    drop(task);
    core.socket_turns.take_turn().await;
    drop(handle);
    core.add_aux_tasks(-1);
}

/// Connection state private to the task. `Drop` requeues the messages of unsent responses and
/// cancels pending requests, so every exit path cleans up.
struct ConnectionTask<S: HttpService> {
    core: Rc<Shared<S>>,
    handle: Rc<HandleOf<S>>,
    input: Input,
    scan: HeadScan,
    /// Arrival time of the first byte of an incomplete head.
    head_started_at: Option<MonoTime>,
    /// Total size, head plus body, of the partial request in `input`; 0 if not yet known.
    request_len: usize,
    /// A body being received outside `input`.
    body: Option<Box<PendingBody>>,
    /// The minimum-rate deadline of a partial body, and the bytes received when it was last
    /// updated. Cleared after the broker itself has paused reading, so that the client gets a new
    /// grace period.
    body_pace: Option<(Pace, usize)>,
    /// A complete body that needs [`HttpService::decode`].
    undecoded: Option<Box<PendingBody>>,
    order: RequestOrder,
    /// The future from [`HttpService::defer`] that must complete before the next request is dispatched.
    deferral: Option<Deferral>,
    /// The next request has already been deferred, and must not be deferred again.
    was_deferred: bool,
    /// The client is waiting for `100 Continue`.
    continue_due: bool,
    /// The client has sent FIN.
    half_closed: bool,
    /// Requests with lower numbers have had their [`HttpService::on_half_close`].
    half_closed_requests: u64,
    /// Bytes received after the connection stopped accepting requests.
    discarded_bytes: usize,
    /// Consecutive reads that completed without waiting.
    immediate_reads: u32,
    /// The size of the largest request that may be pending, without what the request budget counts.
    largest_request_bytes: usize,
}

/// The connection was lost or is unusable, and is closed at once, not in stages.
struct Disconnected;

/// The reason request dispatch stopped.
#[derive(Clone, Copy, PartialEq, Eq)]
enum BlockedOn {
    /// More input is needed.
    Input,
    /// Backpressure: responses must be written first.
    Output,
    /// The next request is held behind the pending ones.
    Order,
}

/// Whether an attempt to dispatch the next request advanced, or has to wait.
enum Dispatch {
    Progress,
    Incomplete,
}

impl<S: HttpService> ConnectionTask<S> {
    /// Runs the TLS handshake, which has the same time limit as a request head.
    async fn accept_tls(&self) -> Result<(), Disconnected> {
        let core = &self.core;
        let handle = &self.handle;
        let tls = handle.stream.tls().ok_or(Disconnected)?;
        let end = handle.accepted_at.after_ms(core.settings.head_timeout_ms);
        handle.waiting.set(WaitReason::Handshake);
        core.set_deadline(handle, TimeoutKind::Request, end.min(core.drain_deadline(handle)));
        match tls.accept(&core.handshakes).await {
            Ok(()) => {
                handle.waiting.set(WaitReason::Reading);
                return Ok(());
            }
            Err(AcceptError::Io(error)) => tracing::debug!(%error, "TLS handshake failed"),
            Err(AcceptError::Plaintext) => {
                let mut response = BytesMut::new();
                core.service().write_error(&TLS_REQUIRED, ResponseStyle::CLOSING, &mut response);
                if tls.plain().write_all(response).await.0.is_ok() {
                    close_in_stages(tls.plain(), core.pool.take(), || {
                        handle.expired.get().is_some()
                    })
                    .await;
                }
            }
        }
        Err(Disconnected)
    }

    async fn serve(&mut self) -> Result<(), Disconnected> {
        loop {
            let blocked_on = self.dispatch_requests();
            self.flush().await?;
            if let Some(deferral) = self.deferral.take() {
                self.wait_for(deferral).await;
                self.was_deferred = true;
                continue;
            }
            if let Some(pending) = self.undecoded.take() {
                Box::pin(self.decode_and_call(pending)).await;
                continue;
            }
            if let Some(bytes) = self.bytes_to_admit() {
                Box::pin(self.admit_body(bytes)).await?;
                continue;
            }
            let (accepts_requests, has_pending, is_aborted) = {
                let outbox = self.handle.outbox.borrow();
                if outbox.is_finished() {
                    return Ok(());
                }
                (outbox.accepts_requests(), outbox.has_pending(), outbox.is_aborted())
            };
            if blocked_on == BlockedOn::Output && accepts_requests && self.may_start_request() {
                continue;
            }
            if is_aborted {
                self.abandon_responses()?;
            } else if has_pending {
                self.wait_for_response(blocked_on).await?;
            } else if blocked_on != BlockedOn::Order {
                self.wait_for_request().await?;
            }
        }
    }

    /// Awaits `event` with the connection's timeout suspended.
    async fn wait_for<T>(&self, event: impl Future<Output = T>) -> T {
        self.handle.waiting.set(WaitReason::Response);
        self.handle.deadline.clear();
        let paused = self.pause_grace();
        let output = event.await;
        if let (Some(paused), Some(entry)) = (paused, &*self.handle.limit_entry.borrow()) {
            entry.resume_grace(runtime::now(), paused);
        }
        self.handle.waiting.set(WaitReason::Reading);
        output
    }

    /// Dispatches buffered requests until input runs out, one is held or a pipeline limit is reached.
    fn dispatch_requests(&mut self) -> BlockedOn {
        let core = Rc::clone(&self.core);
        let mut slots = core.slots.borrow_mut();
        let blocked_on = loop {
            let outbox = self.handle.outbox.borrow();
            if self.order.is_held() {
                if outbox.has_pending() {
                    break BlockedOn::Order;
                }
                self.order.release();
            }
            if outbox.is_sealed() {
                self.discarded_bytes += self.input.unread().len();
                self.input.discard();
                self.body = None;
                self.head_started_at = None;
                break if self.discarded_bytes > limits::HEAD_BYTES_MAX {
                    BlockedOn::Output
                } else {
                    BlockedOn::Input
                };
            }
            if !outbox.accepts_requests() || !self.may_start_request() {
                self.body_pace = None;
                break BlockedOn::Output;
            }
            drop(outbox);
            match self.dispatch_next(&mut slots) {
                Dispatch::Progress => {
                    self.head_started_at = None;
                    self.body_pace = None;
                }
                Dispatch::Incomplete => break BlockedOn::Input,
            }
        };
        core.service().after_dispatch();
        let partial = !self.input.is_empty() || self.body.is_some() || self.undecoded.is_some();
        self.handle.partial.set(partial);
        if partial
            && self.body.is_none()
            && blocked_on == BlockedOn::Input
            && self.head_started_at.is_none()
        {
            self.head_started_at = Some(runtime::now());
        }
        self.send_continue();
        // The reservation for responses that have just arrived lasts until they are written.
        let excess_bytes = self.excess_bytes(self.input.capacity());
        if excess_bytes > self.handle.charge.bytes() {
            self.handle.charge.set(excess_bytes);
        }
        blocked_on
    }

    /// Parses the next buffered request and dispatches it if it is complete.
    fn dispatch_next(&mut self, slots: &mut FieldSlots) -> Dispatch {
        if self.body.is_some() {
            return self.continue_body(slots);
        }
        let unread = self.input.unread();
        if unread.is_empty() || unread.len() < self.request_len {
            return Dispatch::Incomplete;
        }
        let (head, length) = match http::parse_head(unread, &mut self.scan, slots) {
            ParsedHead::Partial if self.may_extend_head() => return Dispatch::Incomplete,
            ParsedHead::Partial => return self.reject(&NO_ROOM_FOR_HEAD, ResponseStyle::CLOSING),
            ParsedHead::Bad(err) => return self.reject(&err, ResponseStyle::CLOSING),
            ParsedHead::Complete { head, length } => (head, length),
        };
        let is_admitted = self.handle.is_admitted.get();
        if !std::mem::take(&mut self.was_deferred)
            && let Some(deferral) = self.core.service().defer(&head, is_admitted)
        {
            self.deferral = Some(deferral);
            return Dispatch::Incomplete;
        }
        if !is_admitted && let Err(outcome) = self.admit(&head) {
            self.deferral = outcome.retry;
            return outcome.dispatch;
        }
        let max_body_bytes = self.core.settings.max_body_bytes;
        let body_bytes = match head.framing {
            Framing::None => 0,
            Framing::Length(bytes) if bytes > max_body_bytes => {
                let style = ResponseStyle::of(&head);
                return self.reject(&ParseError::BODY_TOO_LARGE, style);
            }
            Framing::Length(bytes) => bytes as usize,
            Framing::Chunked => {
                if self.rejected_before_body(&head, false) {
                    return Dispatch::Progress;
                }
                self.continue_due = head.expect_continue;
                self.body = Some(PendingBody::chunked(&unread[..length], max_body_bytes));
                self.input.consume(length);
                return Dispatch::Progress;
            }
        };
        let total = length + body_bytes;
        if let Some(body) = unread.get(length..total)
            && !self.core.service().is_expensive(&head, body)
        {
            if self.order.hold(self.core.service(), &self.handle, &head) {
                return Dispatch::Progress;
            }
            let (taken_bytes, largest_bytes) = self.call_buffered(&head, length..total);
            self.request_len = 0;
            self.continue_due = false;
            self.largest_request_bytes = self.largest_request_bytes.max(largest_bytes);
            self.input.consume(taken_bytes);
            return Dispatch::Progress;
        }
        if self.request_len == 0 {
            if self.rejected_before_body(&head, false) {
                return Dispatch::Progress;
            }
            self.continue_due = head.expect_continue;
        }
        if unread.len() < total && total <= INLINE_REQUEST_BYTES_MAX {
            self.request_len = total;
            return Dispatch::Incomplete;
        }
        self.request_len = 0;
        self.body = Some(PendingBody::sized(&unread[..length], body_bytes));
        self.input.consume(length);
        Dispatch::Progress
    }

    /// Passes a request to the service. `is_last` means that no further input is buffered.
    fn call(&self, head: &Head<'_>, body: Body<'_>, decoded: Option<S::Decoded>, is_last: bool) {
        let mut style = ResponseStyle::of(head);
        let closing = self.core.is_stopping() || self.handle.expired.get().is_some();
        style.keep_alive &= !(closing && (is_last || !self.handle.is_admitted.get()));
        let mut buffer = {
            let mut outbox = self.handle.outbox.borrow_mut();
            if !style.keep_alive {
                outbox.seal();
            }
            outbox.begin_call(style)
        };
        let request_id = self.handle.request_id(buffer.request);
        let request = Request { head, body, style };
        let outcome = if self.order.skips(head) {
            self.core.service().write_error(&order::SKIPPED, style, &mut buffer.bytes);
            Disposition::Responded(None)
        } else {
            self.core.service().call(&request, decoded, request_id, &mut buffer.bytes)
        };
        self.handle.outbox.borrow_mut().end_call(buffer, outcome);
    }

    /// Queues an error as the connection's final response.
    fn reject(&self, err: &ParseError, style: ResponseStyle) -> Dispatch {
        let style = ResponseStyle { keep_alive: false, ..style };
        self.queue_final_response(style, |out| self.core.service().write_error(err, style, out))
    }

    /// Asks the service to check the head before the body is read. Returns `true` if it rejected
    /// the request, in which case the connection's final response has been queued.
    /// Runs before any wait for a body, so it also lets an anonymous request be evicted meanwhile.
    fn rejected_before_body(&self, head: &Head<'_>, is_large: bool) -> bool {
        self.core.revoke_if_anonymous(&self.handle, head);
        let style = ResponseStyle { keep_alive: false, ..ResponseStyle::of(head) };
        let mut response = BytesMut::new();
        let rejected = self.core.service().reject_before_body(head, is_large, style, &mut response);
        if rejected {
            self.queue_final_response(style, |out| out.extend_from_slice(&response));
        }
        rejected
    }

    fn queue_final_response(
        &self,
        style: ResponseStyle,
        write: impl FnOnce(&mut BytesMut),
    ) -> Dispatch {
        let mut outbox = self.handle.outbox.borrow_mut();
        outbox.seal();
        let mut buffer = outbox.begin_call(style);
        drop(outbox);
        write(&mut buffer.bytes);
        self.handle.outbox.borrow_mut().end_call(buffer, Disposition::Responded(None));
        Dispatch::Progress
    }

    /// Queues `100 Continue` once all earlier responses are queued. It is omitted if the body has
    /// already started to arrive (RFC 9110 section 10.1.1).
    fn send_continue(&mut self) {
        if !self.continue_due || self.bytes_to_admit().is_some() {
            return;
        }
        let mut outbox = self.handle.outbox.borrow_mut();
        let started = self.body.as_ref().is_some_and(|body| body.has_started());
        if started || outbox.is_sealed() {
            self.continue_due = false;
        } else if outbox.all_responded() {
            outbox.push_interim(http::CONTINUE);
            self.continue_due = false;
        }
    }

    /// Writes all ready responses, running a streamed response to completion.
    async fn flush(&mut self) -> Result<(), Disconnected> {
        loop {
            let bytes = self.handle.outbox.borrow_mut().take_output();
            if let Some(bytes) = bytes {
                if !self.order.is_muted() {
                    self.write(bytes).await?;
                }
                continue;
            }
            let chunk = self.handle.outbox.borrow_mut().begin_chunk();
            let Some((mut stream_state, mut bytes)) = chunk else {
                return Ok(());
            };
            let before = bytes.len();
            let more = self.core.service().write_next_chunk(&mut stream_state, &mut bytes);
            let stream_state = more.then_some(stream_state);
            self.handle.outbox.borrow_mut().end_chunk(stream_state, before, bytes);
            // Yield between chunks so that a fast reader cannot monopolise the core.
            self.handle.waiting.set(WaitReason::Writing);
            runtime::yield_now().await;
            self.handle.waiting.set(WaitReason::Reading);
        }
    }

    async fn write(&mut self, mut bytes: bytes::BytesMut) -> Result<(), Disconnected> {
        let mut sent = 0;
        self.handle.waiting.set(WaitReason::Writing);
        let mut now = runtime::turn_start();
        let mut pace =
            Pace::start(now, limits::WRITE_STALL_MS, self.core.settings.min_transfer_bytes_per_s);
        loop {
            let end = self.core.write_deadline(&self.handle, now).min(pace.deadline);
            self.core.set_deadline(&self.handle, TimeoutKind::Write, end);
            let (result, returned) = self.handle.stream.write(bytes, sent).await;
            bytes = returned;
            match result {
                Ok(0) => return Err(Disconnected),
                Ok(count) => {
                    sent += count;
                    self.handle.outbox.borrow_mut().mark_written(count);
                    if sent == bytes.len() {
                        if !self.handle.outbox.borrow().has_segments() {
                            break;
                        }
                        // Continue with the next piece of a large response, under the same
                        // minimum-rate deadline.
                        runtime::yield_now().await;
                        let piece = self.handle.outbox.borrow_mut().take_output();
                        bytes = piece.expect("checked above");
                        sent = 0;
                    }
                    now = runtime::now();
                    pace.record(now, count);
                }
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => {
                    self.handle_socket_error(&error)?;
                    break;
                }
            }
        }
        self.handle.waiting.set(WaitReason::Reading);
        self.handle.deadline.clear();
        if bytes.capacity() > limits::UNBUDGETED_BYTES && !self.allows_large_buffers() {
            bytes = BytesMut::new();
        }
        self.handle.outbox.borrow_mut().recycle(bytes);
        self.body_pace = None;
        Ok(())
    }

    /// Reads while no request is pending. EOF ends the connection, after an error response if a
    /// partial request timed out or is malformed.
    async fn wait_for_request(&mut self) -> Result<(), Disconnected> {
        self.largest_request_bytes = 0;
        self.handle.waiting.set(WaitReason::Reading);
        let (kind, at) = self.read_deadline();
        self.core.set_deadline(&self.handle, kind, at);
        if self.receive_fairly().await? > 0 {
            return Ok(());
        }
        match self.handle.expired.get() {
            Some(TimeoutKind::Request) if self.handle.partial.get() => {
                self.time_out();
                Ok(())
            }
            None if self.reject_if_malformed() => Ok(()),
            _ => {
                if let Some(tls) = self.handle.stream.tls() {
                    tls.notify_close();
                }
                Err(Disconnected)
            }
        }
    }

    /// Reads, yielding periodically so that an always-ready socket cannot starve other tasks.
    async fn receive_fairly(&mut self) -> Result<usize, Disconnected> {
        let mut waited = false;
        let received = {
            let mut receive = pin!(self.receive());
            poll_fn(|context| {
                let polled = receive.as_mut().poll(context);
                waited |= polled.is_pending();
                polled
            })
            .await
        };
        self.immediate_reads = if waited { 0 } else { self.immediate_reads + 1 };
        if self.immediate_reads == IMMEDIATE_READS_MAX {
            self.immediate_reads = 0;
            runtime::yield_now().await;
        }
        received
    }

    /// Returns the timeout that applies to the next read.
    fn read_deadline(&mut self) -> (TimeoutKind, MonoTime) {
        let settings = &self.core.settings;
        let (kind, at) = if self.in_body() {
            let now = runtime::now();
            let received =
                self.body.as_ref().map_or(self.input.unread(), |body| body.bytes()).len();
            let start =
                Pace::start(now, settings.head_timeout_ms, settings.min_transfer_bytes_per_s);
            let (mut pace, before) = self.body_pace.unwrap_or((start, received));
            pace.record(now, received.saturating_sub(before));
            self.body_pace = Some((pace, received));
            (TimeoutKind::Request, pace.deadline)
        } else if self.handle.partial.get() {
            let since = self.head_started_at.unwrap_or_else(runtime::now);
            (TimeoutKind::Request, since.after_ms(settings.head_timeout_ms))
        } else {
            (TimeoutKind::Idle, runtime::turn_start().after_ms(settings.idle_timeout_ms))
        };
        let drain_deadline = self.core.drain_deadline(&self.handle);
        if drain_deadline < at { (TimeoutKind::Drain, drain_deadline) } else { (kind, at) }
    }

    /// Whether the partial request has a complete head.
    fn in_body(&self) -> bool {
        self.body.is_some() || self.request_len > 0
    }

    /// Waits for the response to a pending request or for more input. Only readiness is polled, so
    /// a long poll ties up no read buffer.
    ///
    /// Even a [brief](Disposition::Brief) wait polls, because the other thread may be stalled. A FIN
    /// cannot overtake unread input, so responses would then go to a client that has left.
    ///
    /// EOF counts as a disconnect if a request is parked (a long poll). Otherwise it is a
    /// half-close, and the pending requests still receive their responses.
    async fn wait_for_response(&mut self, blocked_on: BlockedOn) -> Result<(), Disconnected> {
        self.handle.wake_flush_waiters();
        let may_read = self.may_read(blocked_on);
        if !may_read && !self.half_closed && self.check_hangup()? {
            return Ok(());
        }
        if blocked_on == BlockedOn::Output || !self.should_keep_buffers() {
            self.input.release(&self.core.pool);
            self.handle.outbox.borrow_mut().release();
        }
        self.handle.charge.set(self.excess_bytes(self.input.capacity()));
        self.handle.waiting.set(WaitReason::Response);
        self.handle.deadline.clear();
        // `100 Continue` follows the pending responses, so its client is not the one that is late.
        if self.handle.partial.get() && blocked_on == BlockedOn::Input && !self.continue_due {
            let (kind, at) = self.read_deadline();
            self.core.set_deadline(&self.handle, kind, at);
        }
        let readable = if may_read {
            let readable = pin!(self.handle.stream.readable());
            self.handle
                .wake
                .unless_notified(readable)
                .await
                .transpose()
                .map(|ready| ready.is_some())
        } else {
            self.handle.wake.notified().await;
            Ok(false)
        };
        match readable {
            Ok(true) => {
                // Sample before the read: a response queued meanwhile must not turn a disconnect
                // into a half-close.
                let has_parked = self.handle.outbox.borrow().has_parked();
                // A second read, for the rest of a TLS record, could delay the response.
                match self.receive_once().await {
                    Ok(0) => self.handle_eof(has_parked)?,
                    Err(error) if error.kind() != io::ErrorKind::Interrupted => {
                        self.handle_socket_error(&error)?;
                    }
                    _ => {}
                }
            }
            Ok(false) => self.handle_expired_deadline(),
            // A driver that waits with an empty read takes the socket's error.
            Err(error) => self.handle_socket_error(&error)?,
        }
        self.handle.waiting.set(WaitReason::Reading);
        Ok(())
    }

    /// Handles the timeout of a partial request pipelined after a pending one.
    fn handle_expired_deadline(&mut self) {
        match self.handle.expired.take() {
            Some(TimeoutKind::Request) if self.handle.outbox.borrow().accepts_requests() => {
                self.time_out()
            }
            Some(_) => self.handle.outbox.borrow_mut().seal(),
            None => {}
        }
    }

    fn time_out(&mut self) {
        if self.reject_if_malformed() {
            return;
        }
        self.reject(&ParseError::REQUEST_TIMEOUT, ResponseStyle::CLOSING);
        self.input.discard();
        self.body = None;
    }

    /// Reparses a head that will never be completed, and rejects it if it is malformed. The
    /// incremental parser skips some passes, so it may not have reported the error yet.
    fn reject_if_malformed(&mut self) -> bool {
        if self.in_body() || self.handle.outbox.borrow().is_sealed() {
            return false;
        }
        let core = Rc::clone(&self.core);
        let mut slots = core.slots.borrow_mut();
        let mut scan = HeadScan::default();
        let ParsedHead::Bad(err) = http::parse_head(self.input.unread(), &mut scan, &mut slots)
        else {
            return false;
        };
        self.reject(&err, ResponseStyle::CLOSING);
        self.input.discard();
        true
    }

    /// Reads into the pending body or the input buffer. Returns 0 at EOF.
    async fn receive(&mut self) -> Result<usize, Disconnected> {
        loop {
            match self.receive_once().await {
                Ok(count) => return Ok(count),
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(_) => return Err(Disconnected),
            }
        }
    }

    async fn receive_once(&mut self) -> io::Result<usize> {
        let sealed = self.handle.outbox.borrow().is_sealed();
        let direct = match &mut self.body {
            Some(body) if self.input.is_empty() && !sealed => body.lend(),
            _ => None,
        };
        if let Some((bytes, bytes_max)) = direct {
            self.input.release(&self.core.pool);
            self.handle.charge.set(self.excess_bytes(0));
            let (result, bytes) = self.handle.stream.read(bytes, bytes_max).await;
            if let Some(body) = &mut self.body {
                body.restore(bytes);
            }
            result
        } else {
            if self.input.wants_large_buffer() && !self.allows_large_buffers() {
                self.input.avoid_large_buffer();
            }
            let bytes = self.input.lend(&self.core.pool, self.request_len);
            self.handle.charge.set(self.excess_bytes(bytes.capacity()));
            let (result, bytes) = self.handle.stream.read(bytes, usize::MAX).await;
            self.input.restore(bytes, *result.as_ref().unwrap_or(&0), runtime::now);
            result
        }
    }

    /// Closes gracefully after the last response has been written.
    async fn close(&mut self) {
        self.handle.waiting.set(WaitReason::Closing);
        self.handle.expired.set(None);
        let end = runtime::now().after_ms(limits::STAGED_CLOSE_MS);
        self.core.set_deadline(&self.handle, TimeoutKind::StagedClose, end);
        let buffer = self.core.pool.take();
        let handle = &self.handle;
        let buffer =
            close_in_stages(&handle.stream, buffer, || handle.expired.get().is_some()).await;
        self.core.pool.put(buffer);
    }
}

/// Parses a head that is known to be valid.
pub fn parse_again<'a>(bytes: &'a [u8], slots: &'a mut FieldSlots) -> Head<'a> {
    match http::parse_head(bytes, &mut HeadScan::default(), slots) {
        ParsedHead::Complete { head, .. } => head,
        _ => unreachable!("the same head already parsed successfully"),
    }
}

impl<S: HttpService> Drop for ConnectionTask<S> {
    fn drop(&mut self) {
        self.core.unregister(self.handle.key);
        self.handle.limit_entry.take();
        self.handle.wake_flush_waiters();
        self.input.discard();
        self.input.release(&self.core.pool);
        self.cancel_unfinished();
    }
}
