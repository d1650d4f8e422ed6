//! Per-core connection registry: routes deferred responses, enforces timeouts and drains
//! connections at shutdown.

use std::cell::{Cell, OnceCell, RefCell};
use std::io;
use std::pin::pin;
use std::rc::Rc;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use hashbrown::HashMap;
use slab::Slab;

use super::balancer::SocketCharge;
use super::connection;
use super::deadline::{ConnectionKey, Deadlines, TimeoutKind};
use super::handle::{ConnectionHandle, Hangup, WaitReason};
use super::input::BufferPool;
use super::limit::{ConnectionLimit, Evict, LimitEntry};
use super::shared_limit::Counted;
use super::websocket::WebSocket;
use super::{AdmissionPolicy, ConnectionBudget, HttpService, Settings};
use queen_http::{FieldSlots, Head, ResponseStyle};
use queen_runtime::{self as runtime, HangupWatcher, Notify, PeerState, Stream, TurnQueue};
use queen_types::limits;
use queen_types::{
    BufferBudgets, BufferCharge, ClientAddress, MonoTime, RequestId, RequestTag, TenantId,
};

/// How long shutdown waits for the first request of a new connection.
const DRAIN_FIRST_REQUEST_MS: u64 = 250;

/// How long the client of the last call has to read its response during shutdown.
const DRAIN_LAST_RESPONSE_MS: u64 = 1_500;

/// How long a write to an anonymous connection may stall during shutdown.
const DRAIN_ANONYMOUS_WRITE_MS: u64 = 500;

/// How long the body of a cancelled request stays charged to the budget if no response arrives.
const CANCELLED_BODY_TIMEOUT: Duration = Duration::from_secs(5);

pub(super) type HandleOf<S> =
    ConnectionHandle<<S as HttpService>::Delivery, <S as HttpService>::StreamState>;

/// Accepting or closing a socket takes about as long as two writes.
const SOCKETS_PER_TURN: u8 = 8;

/// The connections of one core and their service. Clones share the same registry.
pub struct Connections<S: HttpService> {
    pub(super) core: Rc<Shared<S>>,
}

/// State shared by all connection tasks of a core.
pub(super) struct Shared<S: HttpService> {
    core_id: u16,
    service: OnceCell<S>,
    pub(super) settings: Settings,
    pub(super) budgets: BufferBudgets,
    pub(super) connection_budget: ConnectionBudget,
    /// The budget reserved for the large bodies of requests that another thread is serving. Those
    /// bodies stay in memory until the requests have been executed.
    pub(super) body_charges: RefCell<HashMap<RequestId, BufferCharge>>,
    pub(super) handles: RefCell<Slab<Rc<HandleOf<S>>>>,
    next_generation: Cell<u64>,
    pub(super) deadlines: Deadlines,
    timer_running: Cell<bool>,
    /// Created when a connection first stops reading.
    pub(super) hangups: OnceCell<Rc<HangupWatcher>>,
    /// Header scratch space. One per core is enough because dispatch never awaits.
    pub(super) slots: RefCell<FieldSlots>,
    pub(super) pool: BufferPool,
    /// Limits TLS handshakes to one step per event-loop iteration.
    pub(super) handshakes: TurnQueue,
    /// See [`Connections::take_socket_turn`].
    pub(super) socket_turns: TurnQueue,
    stopped_at: Cell<Option<MonoTime>>,
    /// See [`Connections::limit_writes`].
    writes_end: Cell<MonoTime>,
    pub(super) is_listening: Cell<bool>,
    /// Wakes the acceptor when it must close the listener.
    pub(super) stop_signal: Notify,
    /// Running tasks that have no registered connection: the acceptor and closes.
    pub(super) aux_tasks: Cell<usize>,
    /// Notified when the last connection or auxiliary task ends.
    drained: Notify,
}

impl<S: HttpService> Clone for Connections<S> {
    fn clone(&self) -> Connections<S> {
        Connections { core: Rc::clone(&self.core) }
    }
}

impl<S: HttpService> Connections<S> {
    /// Creates the registry for core `core_id`, calling `build` to construct its service.
    ///
    /// The service may keep a clone of the registry to send deferred responses. That forms an `Rc`
    /// cycle, so neither is ever dropped.
    pub fn new(
        core_id: u16,
        settings: Settings,
        budgets: BufferBudgets,
        build: impl FnOnce(&Connections<S>) -> S,
    ) -> Connections<S> {
        let has_tenancy = budgets.requests.has_tenancy();
        let core = Shared {
            core_id,
            service: OnceCell::new(),
            settings,
            budgets,
            connection_budget: ConnectionBudget::new(settings.connection_buffer_bytes, has_tenancy),
            body_charges: RefCell::default(),
            handles: RefCell::new(Slab::new()),
            next_generation: Cell::new(0),
            deadlines: Deadlines::default(),
            timer_running: Cell::new(false),
            hangups: OnceCell::new(),
            slots: RefCell::new(FieldSlots::default()),
            pool: BufferPool::default(),
            handshakes: TurnQueue::default(),
            socket_turns: TurnQueue::with_tasks_per_turn(SOCKETS_PER_TURN),
            stopped_at: Cell::new(None),
            writes_end: Cell::new(MonoTime::NEVER),
            is_listening: Cell::new(true),
            stop_signal: Notify::new(),
            aux_tasks: Cell::new(0),
            drained: Notify::new(),
        };
        let connections = Connections { core: Rc::new(core) };
        let service = build(&connections);
        assert!(connections.core.service.set(service).is_ok());
        connections
    }

    pub fn service(&self) -> &S {
        self.core.service()
    }

    pub fn settings(&self) -> &Settings {
        &self.core.settings
    }

    pub fn budgets(&self) -> &BufferBudgets {
        &self.core.budgets
    }

    pub fn connection_budget(&self) -> &ConnectionBudget {
        &self.core.connection_budget
    }

    /// Charges the buffers and unsent responses of a request's connection to `tenant` from now on.
    pub fn set_tenant(&self, request_id: RequestId, tenant: TenantId) {
        if let Some(handle) = self.handle_for(request_id)
            && handle.charge.tenant() != Some(tenant)
        {
            handle.charge.set_tenant(tenant);
            handle.outbox.borrow_mut().set_tenant(tenant);
        }
    }

    /// The tenant from the connection's latest [`Self::set_tenant`].
    pub fn tenant(&self, request_id: RequestId) -> Option<TenantId> {
        self.handle_for(request_id)?.charge.tenant()
    }

    /// The address of a request's client, until its connection is closed or upgraded.
    pub fn client_address(&self, request_id: RequestId) -> Option<ClientAddress> {
        Some(self.handle_for(request_id)?.socket_charge.borrow().as_ref()?.peer)
    }

    /// Paces the accepting and closing of sockets, so that a burst of either does not delay other
    /// clients. Both use one queue, so accepting cannot outrun closing. Not cancel-safe.
    pub async fn take_socket_turn(&self) {
        self.core.socket_turns.take_turn().await;
    }

    /// Registers a socket and spawns its task, which holds `socket_charge` until the connection closes.
    pub(super) fn serve(
        &self,
        stream: Stream,
        socket_charge: SocketCharge,
        limit: Rc<ConnectionLimit>,
    ) {
        let handle = self.core.register(stream, socket_charge);
        let entry = LimitEntry::new(limit);
        entry.start_grace(handle.accepted_at, Rc::<HandleOf<S>>::downgrade(&handle));
        handle.limit_entry.replace(Some(entry));
        runtime::spawn(connection::run(Rc::clone(&self.core), handle));
    }

    /// Closes the connection of a request at once, unless it is admitted. Returns whether it did.
    pub fn evict(&self, request_id: RequestId) -> bool {
        let anonymous = self.handle_for(request_id).filter(|handle| !handle.is_admitted.get());
        anonymous.inspect(|handle| handle.evict()).is_some()
    }

    /// Completes a parked or pending request.
    ///
    /// `write` appends the whole response and returns the delivery to requeue if sending fails.
    /// Returns `false`, without calling `write`, if the request is no longer pending.
    pub fn respond(
        &self,
        request_id: RequestId,
        write: impl FnOnce(ResponseStyle, &mut BytesMut) -> Option<S::Delivery>,
    ) -> bool {
        self.respond_shared(request_id, None, write)
    }

    /// Like [`Self::respond`], but `write` appends only what precedes `body`. The body is sent in
    /// pieces, so that a large one does not delay other connections.
    pub fn respond_shared(
        &self,
        request_id: RequestId,
        body: Option<Bytes>,
        write: impl FnOnce(ResponseStyle, &mut BytesMut) -> Option<S::Delivery>,
    ) -> bool {
        self.core.release_body(request_id);
        let Some(handle) = self.handle_for(request_id) else {
            return false;
        };
        self.respond_on(&handle, request_id, body, write)
    }

    /// Whether the client of a request is known to have closed at least its sending side.
    pub fn has_hung_up(&self, request_id: RequestId) -> bool {
        // The connection reads nothing while a large body is decoded, so only the socket can tell.
        let is_large = || self.core.body_charges.borrow().contains_key(&request_id);
        self.handle_for(request_id).is_none_or(|handle| {
            handle.hangup.get() == Hangup::Received
                || (is_large() && handle.stream.peer_state() != PeerState::Open)
        })
    }

    /// Returns a request's share of the request budget before its response, once its body is not needed.
    pub fn release_body(&self, request_id: RequestId) {
        self.core.release_body(request_id);
    }

    /// Like [`Self::respond`], for a request and its followers, whose responses deliver nothing.
    /// `write` is called again only if the style changes.
    pub fn respond_to_all(
        &self,
        request_id: RequestId,
        write: impl Fn(ResponseStyle, &mut BytesMut),
    ) {
        let Some(handle) = self.handle_for(request_id) else {
            return;
        };
        let (mut encoded, mut encoded_style) = (BytesMut::new(), None);
        for index in 0..request_id.requests() {
            self.respond_on(&handle, request_id.nth(index), None, |style, out| {
                if encoded_style.replace(style) != Some(style) {
                    encoded.clear();
                    write(style, &mut encoded);
                }
                out.extend_from_slice(&encoded);
                None
            });
        }
    }

    #[inline]
    fn respond_on(
        &self,
        handle: &HandleOf<S>,
        request_id: RequestId,
        body: Option<Bytes>,
        write: impl FnOnce(ResponseStyle, &mut BytesMut) -> Option<S::Delivery>,
    ) -> bool {
        let buffer = handle.outbox.borrow_mut().begin_response(request_id.request);
        let Some(mut buffer) = buffer else {
            return false;
        };
        buffer.shared_body = body.filter(|_| !buffer.style.head_only);
        let start = buffer.bytes.len();
        let delivery = write(buffer.style, &mut buffer.bytes);
        if let Some(tag) = handle.outbox.borrow_mut().tag(request_id.request) {
            self.service().on_deferred_response(request_id, *tag, &buffer.bytes[start..]);
        }
        handle.outbox.borrow_mut().end_response(buffer, delivery);
        handle.wake.notify();
        true
    }

    /// Stores a tag with a pending request, for [`HttpService::on_deferred_response`] and
    /// [`HttpService::may_overlap`].
    pub fn set_tag(&self, request_id: RequestId, tag: RequestTag) {
        if let Some(handle) = self.handle_for(request_id)
            && let Some(slot) = handle.outbox.borrow_mut().tag(request_id.request)
        {
            *slot = tag;
        }
    }

    /// Ends a pending request without a response, following [`HttpService::on_half_close`].
    ///
    /// The connection closes once all earlier responses are written. Later responses are requeued
    /// and later pending requests cancelled; [`HttpService::cancel`] is not called for this one. Does
    /// nothing if the request is no longer pending.
    pub fn drop_request(&self, request_id: RequestId) {
        self.core.release_body(request_id);
        if let Some(handle) = self.handle_for(request_id) {
            handle.outbox.borrow_mut().drop_request(request_id.request);
            handle.wake.notify();
        }
    }

    /// Whether the connection has yet to write a response that precedes that of `request_id`.
    pub fn has_earlier_response(&self, request_id: RequestId) -> bool {
        self.handle_for(request_id)
            .is_some_and(|handle| !handle.outbox.borrow().is_written_before(request_id.request))
    }

    /// Takes over the socket of a pending request for another protocol. The HTTP connection ends
    /// without a response, and any further input it has read is discarded. The socket no longer
    /// counts towards the connection limit, but does towards the core's load while the guard lives.
    ///
    /// # Errors
    /// The connection has closed, or its descriptor cannot be duplicated.
    pub fn upgrade(&self, request_id: RequestId) -> io::Result<(Stream, Option<Counted>)> {
        let (stream, socket_charge, _) = self.hand_over(request_id)?;
        Ok((stream, socket_charge.map(|charge| charge.load)))
    }

    fn hand_over(
        &self,
        request_id: RequestId,
    ) -> io::Result<(Stream, Option<SocketCharge>, LimitEntry)> {
        let handle = self.handle_for(request_id).ok_or(io::ErrorKind::NotConnected)?;
        self.drop_request(request_id);
        let stream = handle.stream.hand_over()?;
        let entry = handle.limit_entry.take().ok_or(io::ErrorKind::NotConnected)?;
        Ok((stream, handle.socket_charge.take(), entry))
    }

    /// Like [`Self::upgrade`], for a WebSocket that starts by sending `response`. It still counts
    /// towards the connection limit, but is admitted only if its own `handshake` allows that.
    pub fn upgrade_to_websocket<D: 'static>(
        &self,
        request_id: RequestId,
        handshake: &Head<'_>,
        response: Bytes,
    ) -> io::Result<Rc<WebSocket<D>>> {
        let handle = self.handle_for(request_id).ok_or(io::ErrorKind::NotConnected)?;
        self.core.revoke_if_anonymous(&handle, handshake);
        let (stream, socket_charge, entry) = self.hand_over(request_id)?;
        let budgets = self.core.budgets.clone();
        let connection_budget = self.core.connection_budget.clone();
        Ok(WebSocket::new(
            stream,
            socket_charge,
            entry,
            response,
            self.core.settings,
            budgets,
            connection_budget,
        ))
    }

    pub(super) fn handle_for(&self, request_id: RequestId) -> Option<Rc<HandleOf<S>>> {
        assert!(request_id.core == self.core.core_id, "response routed to the wrong core");
        self.core.handle(ConnectionKey {
            slot: request_id.connection,
            generation: request_id.generation,
        })
    }

    /// Like [`Self::begin_stop`], but the listener also empties its accept queue and closes.
    pub fn stop(&self) {
        self.core.is_listening.set(false);
        self.core.stop_signal.notify();
        self.begin_stop();
    }

    /// Starts graceful shutdown. Idle connections close at once. The others, and those that are
    /// accepted later, first serve the requests they have received, with `Connection: close` on the
    /// last response where possible.
    pub fn begin_stop(&self) {
        if self.core.stopped_at.get().is_some() {
            return;
        }
        let now = runtime::now();
        self.core.stopped_at.set(Some(now));
        let handles: Vec<_> =
            self.core.handles.borrow().iter().map(|(_, handle)| handle.clone()).collect();
        for handle in handles {
            self.core.drain_connection(&handle, now);
        }
        self.core.notify_if_drained();
    }

    /// Sets the time at which shutdown disconnects the clients that have not read their responses.
    /// Call this once no request waits for a slow event any more.
    pub fn limit_writes(&self) {
        let now = runtime::now();
        let earliest = self.core.stopped_at.get().unwrap_or(now).after_ms(limits::DRAIN_WRITE_MS);
        let end = earliest.max(now.after_ms(DRAIN_LAST_RESPONSE_MS));
        self.core.writes_end.set(end);
        for (_, handle) in self.core.handles.borrow().iter() {
            if handle.waiting.get() == WaitReason::Writing {
                let end = self.core.write_deadline(handle, now);
                self.core.set_deadline(handle, TimeoutKind::Write, end);
            }
        }
    }

    /// Whether shutdown has begun.
    pub fn is_stopping(&self) -> bool {
        self.core.stopped_at.get().is_some()
    }

    /// False after [`Self::stop`].
    pub fn is_listening(&self) -> bool {
        self.core.is_listening.get()
    }

    /// Number of open connections.
    pub fn count(&self) -> usize {
        self.core.handles.borrow().len()
    }

    /// Whether all connections and the acceptor have finished.
    pub fn is_empty(&self) -> bool {
        self.count() == 0 && self.core.aux_tasks.get() == 0
    }

    /// Waits until [`Self::is_empty`]. Supports a single waiter.
    pub async fn drained(&self) {
        while !self.is_empty() {
            self.core.drained.notified().await;
        }
    }
}

impl<S: HttpService> Shared<S> {
    pub(super) fn service(&self) -> &S {
        self.service.get().expect("set when the registry is built")
    }

    pub(super) fn is_stopping(&self) -> bool {
        self.stopped_at.get().is_some()
    }

    pub(super) fn release_body(&self, request_id: RequestId) {
        let mut charges = self.body_charges.borrow_mut();
        if !charges.is_empty() {
            charges.remove(&request_id);
        }
    }

    /// Cancels a request whose connection has closed. Its body may still be queued on another
    /// thread, so it stays charged until the response, or until a timeout if none comes.
    pub(super) fn cancel(self: &Rc<Self>, request_id: RequestId) {
        self.service().cancel(request_id);
        if self.body_charges.borrow().contains_key(&request_id) {
            let core = Rc::clone(self);
            runtime::spawn(async move {
                runtime::sleep(CANCELLED_BODY_TIMEOUT).await;
                core.release_body(request_id);
            });
        }
    }

    fn register(&self, stream: Stream, socket_charge: SocketCharge) -> Rc<HandleOf<S>> {
        let mut handles = self.handles.borrow_mut();
        let entry = handles.vacant_entry();
        let generation = self.next_generation.get();
        self.next_generation.set(generation + 1);
        let slot = u32::try_from(entry.key()).expect("connection count fits in u32");
        let key = ConnectionKey { slot, generation };
        let handle = Rc::new(ConnectionHandle::new(
            self.core_id,
            key,
            runtime::now(),
            stream,
            socket_charge,
            self.budgets.responses.clone(),
            self.connection_budget.charge(None, 0),
        ));
        entry.insert(Rc::clone(&handle));
        let open = handles.len();
        drop(handles);
        self.service().connections_changed(open, self.next_generation.get());
        handle
    }

    /// Keeps an anonymous request from holding the admission of a connection that a proxy reuses.
    pub(super) fn revoke_if_anonymous(&self, handle: &Rc<HandleOf<S>>, head: &Head<'_>) {
        if handle.is_admitted.get()
            && self.service().admission_policy(head) == AdmissionPolicy::Anonymous
            && let Some(entry) = &mut *handle.limit_entry.borrow_mut()
        {
            handle.is_admitted.set(false);
            entry.revoke_admission();
            entry.start_grace(runtime::now(), Rc::<HandleOf<S>>::downgrade(handle));
        }
    }

    /// Removes a connection, after which [`Connections::respond`] returns `false` for its requests.
    pub(super) fn unregister(&self, key: ConnectionKey) {
        let handle = self.handles.borrow_mut().remove(key.slot as usize);
        assert!(handle.key == key);
        let handles = self.handles.borrow();
        self.deadlines.compact(handles.len(), |key| {
            let handle = handles.get(key.slot as usize)?;
            (handle.key == key).then(|| handle.deadline.armed())
        });
        let open = handles.len();
        drop(handles);
        self.service().connections_changed(open, self.next_generation.get());
        self.notify_if_drained();
    }

    pub(super) fn add_aux_tasks(&self, change: isize) {
        self.aux_tasks.set(
            self.aux_tasks
                .get()
                .checked_add_signed(change)
                .expect("auxiliary task count underflow"),
        );
        self.notify_if_drained();
    }

    fn notify_if_drained(&self) {
        if self.handles.borrow().is_empty() && self.aux_tasks.get() == 0 {
            self.drained.notify();
        }
    }

    fn handle(&self, key: ConnectionKey) -> Option<Rc<HandleOf<S>>> {
        let handles = self.handles.borrow();
        let handle = handles.get(key.slot as usize)?;
        (handle.key.generation == key.generation).then(|| Rc::clone(handle))
    }

    /// Starts the graceful shutdown of one connection, depending on what its task is waiting for.
    fn drain_connection(self: &Rc<Self>, handle: &HandleOf<S>, now: MonoTime) {
        let partial = handle.partial.get();
        let fresh = handle.outbox.borrow().request_count() == 0;
        match handle.waiting.get() {
            WaitReason::Reading if partial || fresh => {
                self.set_deadline(handle, TimeoutKind::Drain, self.drain_deadline(handle).max(now));
            }
            // The in-flight read still returns data that has already arrived, which is served.
            WaitReason::Reading => handle.stream.shutdown_read(),
            WaitReason::Response | WaitReason::Writing => {
                if !partial {
                    handle.outbox.borrow_mut().seal();
                }
                if handle.waiting.get() == WaitReason::Writing && !handle.is_admitted.get() {
                    self.set_deadline(handle, TimeoutKind::Write, self.write_deadline(handle, now));
                }
                handle.wake.notify();
            }
            WaitReason::Handshake => {
                self.set_deadline(handle, TimeoutKind::Drain, self.drain_deadline(handle))
            }
            WaitReason::Closing => {}
        }
    }

    /// The time at which shutdown stops waiting for this connection's request.
    pub(super) fn drain_deadline(&self, handle: &HandleOf<S>) -> MonoTime {
        let Some(stopped_at) = self.stopped_at.get() else {
            return MonoTime::NEVER;
        };
        let grace_ms =
            if handle.partial.get() { limits::DRAIN_PARTIAL_MS } else { DRAIN_FIRST_REQUEST_MS };
        stopped_at.max(handle.accepted_at).after_ms(grace_ms)
    }

    /// The time at which a write fails if it makes no progress after `now`.
    pub(super) fn write_deadline(&self, handle: &HandleOf<S>, now: MonoTime) -> MonoTime {
        let is_brief = !handle.is_admitted.get() && self.is_stopping();
        let stall_ms = if is_brief { DRAIN_ANONYMOUS_WRITE_MS } else { limits::WRITE_STALL_MS };
        now.after_ms(stall_ms).min(self.writes_end.get())
    }

    /// Replaces the connection's deadline, starting the timer task if necessary.
    #[inline]
    pub(super) fn set_deadline(
        self: &Rc<Self>,
        handle: &HandleOf<S>,
        kind: TimeoutKind,
        at: MonoTime,
    ) {
        self.deadlines.set(handle.key, &handle.deadline, kind, at);
        if !self.timer_running.replace(true) {
            self.start_timer();
        }
    }

    #[cold]
    fn start_timer(self: &Rc<Self>) {
        runtime::spawn(run_timer(Rc::clone(self)));
    }

    fn expire_due(&self, now: MonoTime) {
        while let Some((at, key)) = self.deadlines.pop(now) {
            let Some(handle) = self.handle(key) else {
                continue;
            };
            if let Some(kind) = self.deadlines.check_expired(key, &handle.deadline, at, now) {
                handle.expire(kind);
            }
        }
    }
}

/// Expires connection deadlines, and exits when none are left.
async fn run_timer<S: HttpService>(core: Rc<Shared<S>>) {
    loop {
        core.expire_due(runtime::now());
        let next = core.deadlines.next();
        if next == MonoTime::NEVER {
            core.timer_running.set(false);
            return;
        }
        let sleep = pin!(runtime::sleep_until(next));
        core.deadlines.earlier().unless_notified(sleep).await;
    }
}
