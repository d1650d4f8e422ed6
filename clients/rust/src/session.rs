//! The state of one session. Callers append frames to its outbox, and [`crate::connection`] does
//! all I/O.
//!
//! A session is *retired* when it takes no new work, because its broker is stopping or its
//! connection has ended. Calls, members and handlers hold a reference to it, and dropping the last
//! closes it.

use std::mem;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, SystemTime};

use foldhash::HashMap;
use serde_json::{Value, json};
use tokio::sync::{Notify, mpsc, oneshot};
use tokio::time::Instant;

use crate::broker_clock::BrokerClock;
use crate::call_options::{CallOptions, left_ms};
use crate::data::{CALL, CANCEL, CREDIT, Content, FAILURE, Frame, Header, OPTIONS};
use crate::heartbeat::Heartbeat;
use crate::outbox::{Outbox, Outgoing};
use crate::parent::Cancellation;
use crate::waiting_lists::{ServiceKey, Waiting, WaitingLists};
use crate::{DURATION_MAX, Error, control};

/// For control frames. A broker needs up to 5 s to report a frozen peer.
const OPERATION_TIMEOUT: Duration = Duration::from_secs(10);

/// Receives a member's frames. Runs on the connection's task, without the session's lock.
type Deliver = Arc<dyn Fn(Frame) + Send + Sync>;

type Outcome = Result<Content, Error>;

/// A worker or subscriber.
pub(crate) struct Registered {
    pub(crate) deliver: Deliver,
    /// Dropped when the session is retired.
    pub(crate) ended: Option<oneshot::Sender<Error>>,
}

/// The receiver of a frame's outcome. The result of a control frame is a data frame here too.
pub(crate) enum Waiter {
    Single(oneshot::Sender<Result<Frame, Error>>),
    Parts(mpsc::UnboundedSender<Result<Frame, Error>>),
}

impl Waiter {
    fn end(self, last: Result<Frame, Error>) {
        match self {
            Waiter::Single(sender) => _ = sender.send(last),
            Waiter::Parts(sender) => _ = sender.send(last),
        }
    }
}

/// A frame that awaits its outcome.
struct Pending {
    service: ServiceKey,
    position: u64,
    deadline: Instant,
    waiter: Waiter,
}

impl Pending {
    /// Reports `error` only if the broker may have received the frame.
    fn fail(self, outbox: &mut Outbox, error: Error) {
        self.waiter.end(Err(if outbox.withdraw(self.position) { not_sent() } else { error }));
    }
}

fn not_sent() -> Error {
    Error::Unavailable("the connection is closed or not accepting data".to_owned())
}

pub(crate) struct Session(pub(crate) Arc<Shared>);

/// The part of a session that outlives its last user, until the connection has closed.
pub(crate) struct Shared {
    state: Mutex<State>,
    pub(crate) has_output: Notify,
    pub(crate) has_earlier_deadline: Notify,
}

#[derive(Default)]
pub(crate) struct State {
    pub(crate) outbox: Outbox,
    pub(crate) heartbeat: Heartbeat,
    pub(crate) clock: BrokerClock,
    last_id: u32,
    pending: HashMap<u32, Pending>,
    members: HashMap<u32, Registered>,
    /// The handlers that are waiting, by member and call. Dropping a sender cancels its handler.
    handlers: HashMap<(u32, u32), oneshot::Sender<()>>,
    /// The windows of the streams that handlers are sending, by member and call.
    pub(crate) windows: HashMap<(u32, u32), Arc<Window>>,
    /// No deadline in `pending` is earlier, so one timer serves all calls.
    next_expiry: Option<Instant>,
    waiting_lists: WaitingLists,
    pub(crate) is_retired: bool,
    pub(crate) is_closed: bool,
    /// The broker has said that it did not execute the requests that have no response.
    pub(crate) is_drained: bool,
    pub(crate) is_dropped: bool,
}

/// Withdraws or cancels a frame when it is dropped before the outcome.
pub(crate) struct CancelGuard {
    session: Arc<Session>,
    id: Option<u32>,
    is_call: bool,
}

impl CancelGuard {
    /// Reports that this much of the call's stream has been consumed.
    pub(crate) fn give_credit(&self, bytes: usize) {
        if let Some(id) = self.id {
            let header = Header { kind: CREDIT, id, value: bytes as u32, ..Header::default() };
            self.session.0.send(Outgoing::data(header, Arc::default()));
        }
    }

    async fn wait(mut self, outcome: oneshot::Receiver<Result<Frame, Error>>) -> Outcome {
        let outcome = outcome.await.expect("every pending frame gets an outcome");
        self.id = None;
        outcome?.into_outcome()
    }
}

impl Drop for CancelGuard {
    fn drop(&mut self) {
        let Some(id) = self.id else { return };
        let shared = &self.session.0;
        let mut state = shared.state();
        let Some(pending) = state.pending.remove(&id) else { return };
        state.waiting_lists.on_ended(pending.service);
        if !state.outbox.withdraw(pending.position) && self.is_call {
            shared.push(&mut state, Outgoing::empty(CANCEL, id));
        }
    }
}

/// A call or publish, which can be sent more than once.
pub(crate) struct Call {
    pub(crate) kind: u8,
    pub(crate) flags: u8,
    /// A handler has made the call, so a stopping broker still starts it.
    pub(crate) is_nested: bool,
    pub(crate) options: CallOptions,
    pub(crate) content: Arc<Content>,
    pub(crate) deadline: Instant,
    /// When the broker may drop it: the deadline of a call, or the end of a message's TTL.
    pub(crate) expires_at: Instant,
    /// That of the blocking handler which makes the call.
    pub(crate) cancellation: Option<Cancellation>,
}

impl Session {
    pub(crate) async fn call(self: Arc<Self>, call: &Call) -> Outcome {
        let (sender, outcome) = oneshot::channel();
        self.submit_call(call, Waiter::Single(sender))?.wait(outcome).await
    }

    pub(crate) fn submit_call(
        self: Arc<Self>,
        call: &Call,
        waiter: Waiter,
    ) -> Result<CancelGuard, Error> {
        let value = left_ms(call.expires_at);
        let options = call.options.encode();
        let flags = call.flags | if options.is_empty() { 0 } else { OPTIONS };
        let mut state = self.0.state();
        let id = state.next_id();
        let member = call.is_nested.into();
        let header = Header { kind: call.kind, flags, id, member, value };
        let frame = Outgoing::Data { header, options, content: Arc::clone(&call.content) };
        self.0.submit(&mut state, id, frame, call.deadline, waiter)?;
        drop(state);
        Ok(CancelGuard { session: self, id: Some(id), is_call: true })
    }

    /// Returns a future that completes when the call is to be sent again, unless the session is
    /// retired.
    pub(crate) fn add_waiting(&self, call: &Waiting) -> Option<oneshot::Receiver<()>> {
        let state = &mut *self.0.state();
        if state.is_retired {
            return None;
        }
        let next_probe = state.waiting_lists.next_probe;
        let sent = state.pending.values().map(|pending| pending.service);
        let released = state.waiting_lists.add(call, sent, Instant::now());
        if state.waiting_lists.next_probe != next_probe {
            self.0.has_earlier_deadline.notify_one();
        }
        Some(released)
    }

    /// Queues a control frame at once, and returns a future of its result.
    pub(crate) fn execute(self: &Arc<Self>, frame: Value) -> impl Future<Output = Outcome> + use<> {
        let mut state = self.0.state();
        let id = state.next_id();
        let result = self.submit_control(&mut state, id, frame);
        async { result?.await }
    }

    fn submit_control(
        self: &Arc<Self>,
        state: &mut State,
        id: u32,
        mut frame: Value,
    ) -> Result<impl Future<Output = Outcome> + use<>, Error> {
        frame["id"] = id.into();
        let deadline = Instant::now() + OPERATION_TIMEOUT;
        let (sender, result) = oneshot::channel();
        self.0.submit(state, id, Outgoing::control(&frame), deadline, Waiter::Single(sender))?;
        Ok(CancelGuard { session: Arc::clone(self), id: Some(id), is_call: false }.wait(result))
    }

    /// Queues a member's first frame at once. Returns its id and a future of the result.
    pub(crate) fn add_member(
        self: &Arc<Self>,
        frame: Value,
        member: Registered,
    ) -> Result<(u32, impl Future<Output = Outcome> + use<>), Error> {
        let mut state = self.0.state();
        if state.is_retired {
            return Err(not_sent());
        }
        let id = state.next_id();
        let result = self.submit_control(&mut state, id, frame)?;
        state.members.insert(id, member);
        Ok((id, result))
    }

    /// Queues `unserve` or `unsubscribe` at once. The task ends after the member's last delivery.
    pub(crate) fn remove_member(
        self: Arc<Self>,
        op: &str,
        id: u32,
    ) -> Option<tokio::task::JoinHandle<()>> {
        self.0.deliver_for(id)?;
        let result = self.execute(json!({"op": op, "member": id}));
        Some(tokio::spawn(async move {
            let _ = result.await;
            self.0.take_member(id);
        }))
    }

    /// Returns a future that completes when the broker cancels a call, or the session ends.
    pub(crate) fn cancellation(&self, call: Header) -> oneshot::Receiver<()> {
        let (sender, cancelled) = oneshot::channel();
        self.0.state().handlers.insert((call.member, call.id), sender);
        cancelled
    }

    /// Waits until the broker has received all earlier frames, or the connection has failed.
    pub(crate) async fn flush(self: &Arc<Self>) {
        let _ = self.execute(json!({"op": "ping"})).await;
    }
}

impl Drop for Session {
    fn drop(&mut self) {
        self.0.state().is_dropped = true;
        self.0.has_output.notify_one();
    }
}

impl Shared {
    pub(crate) fn new() -> Shared {
        Shared {
            state: Mutex::default(),
            has_output: Notify::new(),
            has_earlier_deadline: Notify::new(),
        }
    }

    pub(crate) fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().expect("not poisoned")
    }

    /// Queues a frame, and returns its position in the outbox.
    pub(crate) fn push(&self, state: &mut State, frame: Outgoing) -> u64 {
        // The connection's task waits only when it has emptied the outbox.
        if state.outbox.is_empty() {
            self.has_output.notify_one();
        }
        state.outbox.push(frame)
    }

    /// Queues a small frame that has no outcome.
    pub(crate) fn send(&self, frame: Outgoing) {
        self.push(&mut self.state(), frame);
    }

    /// Queues a data frame that has no outcome, unless it is too large.
    pub(crate) fn send_checked(&self, header: Header, content: Content) -> Result<(), Error> {
        let frame = Outgoing::data(header, Arc::new(content));
        let mut state = self.state();
        state.outbox.check(&frame)?;
        self.push(&mut state, frame);
        Ok(())
    }

    /// Queues the answer to a worker's call, unless it is too large.
    pub(crate) fn answer(&self, call: Header, kind: u8, content: Content) -> Result<(), Error> {
        let header = Header { kind, id: call.id, member: call.member, ..Header::default() };
        let frame = Outgoing::data(header, Arc::new(content));
        let mut state = self.state();
        state.outbox.check(&frame)?;
        if !state.handlers.is_empty() {
            state.handlers.remove(&(call.member, call.id));
        }
        self.push(&mut state, frame);
        Ok(())
    }

    fn submit(
        &self,
        state: &mut State,
        id: u32,
        frame: Outgoing,
        deadline: Instant,
        waiter: Waiter,
    ) -> Result<(), Error> {
        if state.is_closed {
            return Err(not_sent());
        }
        state.outbox.check(&frame)?;
        let service = match &frame {
            Outgoing::Data { content, .. } => ServiceKey::new(&content.name),
            _ => ServiceKey::default(),
        };
        let position = self.push(state, frame);
        state.waiting_lists.on_sent(service);
        state.pending.insert(id, Pending { service, position, deadline, waiter });
        if state.next_expiry.is_none_or(|next_expiry| deadline < next_expiry) {
            state.next_expiry = Some(deadline);
            self.has_earlier_deadline.notify_one();
        }
        Ok(())
    }

    pub(crate) fn on_caller_frame(&self, frame: Frame) {
        let mut state = self.state();
        if !frame.ends_call() {
            if let Some(Pending { waiter: Waiter::Parts(sender), .. }) =
                state.pending.get(&frame.header.id)
            {
                let _ = sender.send(Ok(frame));
            }
            return;
        }
        let Some(pending) = state.pending.remove(&frame.header.id) else { return };
        if frame.header.kind == FAILURE && frame.content.name == "overloaded" {
            state.waiting_lists.on_rejected(pending.service);
        } else {
            state.waiting_lists.on_ended(pending.service);
        }
        drop(state);
        pending.waiter.end(Ok(frame));
    }

    pub(crate) fn read_clock(&self, result: &control::Frame<'_>) {
        if let Some((id, clock_ms)) = result.id.zip(result.clock_ms) {
            self.state().clock.on_result(id, clock_ms, Instant::now());
        }
    }

    pub(crate) fn on_member_frame(&self, frame: Frame) {
        if let Some(deliver) = self.deliver_for(frame.header.member) {
            deliver(frame);
        } else if frame.header.kind == CALL {
            let _ = self.answer(frame.header, FAILURE, Content::default());
        }
    }

    pub(crate) fn on_cancel(&self, call: Header) {
        self.state().handlers.remove(&(call.member, call.id));
    }

    pub(crate) fn on_credit(&self, credit: Header) {
        if let Some(window) = self.state().windows.get(&(credit.member, credit.id)) {
            window.add_credit(credit.value);
        }
    }

    fn deliver_for(&self, member: u32) -> Option<Deliver> {
        Some(Arc::clone(&self.state().members.get(&member)?.deliver))
    }

    /// The member refers to its session, so it must be dropped without the lock.
    pub(crate) fn take_member(&self, id: u32) -> Option<Registered> {
        self.state().members.remove(&id)
    }

    /// Returns false if the session was already retired.
    pub(crate) fn retire(&self) -> bool {
        !mem::replace(&mut self.state().is_retired, true)
    }

    /// For a retired session, because its windows say nothing about the next broker.
    pub(crate) fn release_waiting_calls(&self) {
        self.state().waiting_lists = WaitingLists::default();
    }

    /// Tells the members to move. They remain, because their last deliveries may still arrive.
    pub(crate) fn notify_members(&self) {
        for member in self.state().members.values_mut() {
            member.ended = None;
        }
    }

    /// Fails the frames whose deadline has passed, probes full services, and returns when to call
    /// it again.
    pub(crate) fn expire(&self, now: Instant) -> Instant {
        let state = &mut *self.state();
        if state.next_expiry.is_some_and(|next_expiry| next_expiry <= now) {
            for (_, pending) in state.pending.extract_if(|_, pending| pending.deadline <= now) {
                state.waiting_lists.on_ended(pending.service);
                pending.fail(&mut state.outbox, Error::Timeout);
            }
            state.next_expiry = state.pending.values().map(|pending| pending.deadline).min();
        }
        state.waiting_lists.probe(now);
        let times = state.next_expiry.into_iter().chain(state.waiting_lists.next_probe);
        times.min().unwrap_or(now + DURATION_MAX)
    }

    /// Fails the pending frames of a closed session, cancels its handlers and removes its members.
    pub(crate) fn clear(&self, reason: &str) {
        let mut state = self.state();
        for pending in mem::take(&mut state.pending).into_values() {
            pending.fail(&mut state.outbox, Error::OutcomeUnknown(reason.to_owned()));
        }
        state.handlers.clear();
        let members = mem::take(&mut state.members);
        drop(state);
        drop(members);
    }
}

impl State {
    pub(crate) fn tick(&mut self) {
        let id = self.next_id();
        self.heartbeat.tick(id);
    }

    /// Moves the frames of the next message into an empty batch.
    pub(crate) fn take_output(&mut self, batch: &mut Vec<Outgoing>) {
        if self.heartbeat.has_paused(SystemTime::now()) {
            let id = self.next_id();
            self.heartbeat.start_probe(id);
        }
        let ping = self.heartbeat.take_ping();
        if ping.is_some() || !self.outbox.is_empty() || self.is_dropped {
            self.outbox.release_receipts();
        }
        if let Some(id) = ping {
            self.clock.on_request(id, Instant::now());
            batch.push(Outgoing::control(&json!({"op": "ping", "id": id})));
        } else if !self.heartbeat.is_probing() {
            self.outbox.take(batch);
        }
    }

    /// Frames for a call can arrive after its end, so an id recurs only after 2^32 others.
    fn next_id(&mut self) -> u32 {
        loop {
            self.last_id = self.last_id.wrapping_add(1);
            let id = self.last_id;
            if id != 0 && !self.pending.contains_key(&id) && !self.members.contains_key(&id) {
                return id;
            }
        }
    }
}

/// The size of a worker's parts for which there has been no credit.
#[derive(Default)]
pub(crate) struct Window {
    pub(crate) used_bytes: AtomicUsize,
    pub(crate) has_credit: Notify,
}

impl Window {
    fn add_credit(&self, bytes: u32) {
        self.used_bytes.fetch_sub(self.used_bytes.load(Relaxed).min(bytes as usize), Relaxed);
        self.has_credit.notify_one();
    }
}
