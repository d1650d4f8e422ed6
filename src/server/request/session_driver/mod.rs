//! Drives the [`Session`]s of one core: their sockets, tokens and timers.

mod cancellation;
mod credentials;
mod deliveries;
mod directory;
mod event_writer;
mod pending_requests;
mod requests;
mod responses;
mod sink;
mod tasks;
mod unconfirmed;

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use slab::Slab;

use super::handler::RequestHandler;
use credentials::Credentials;
use deliveries::UnfinishedTurn;
pub(crate) use directory::SessionDirectory;
use event_writer::EventWriter;
use queen_api::{ApiError, Request};
use queen_auth::SessionToken;
use queen_cluster::JoinState;
use queen_http::{Head, ResponseStyle};
use queen_messaging::api::subscribe::Subscription;
use queen_messaging::session::{EndUsers, STOPPING, Session, TOKEN_INVALID};
use queen_messaging::{Departure, Messaging, UnsentCall};
use queen_net::Connections;
use queen_net::websocket::{CloseReason, WebSocket, handshake};
use queen_runtime::{self as runtime, Notify, TurnQueue};
use queen_types::{MonoTime, RequestError, RequestId, UserLimits, UserTotals};
use sink::SocketSink;

/// Each session is checked once per second, in one of this many slices.
const TICK_SLICES: usize = 10;
const SLICE_INTERVAL_MS: u64 = 100;
/// A slice yields after this many sessions, because a check can cause a write.
const TICK_STEP_SESSIONS: usize = 12;

/// The sessions of one core.
pub(crate) struct Sessions {
    /// A session stays here until its socket is closed.
    all: RefCell<Slab<Rc<SessionDriver>>>,
    is_ticking: Cell<bool>,
    /// Notified when a session is removed.
    removed: Notify,
    /// Wakes [`Self::deliver`].
    pub(super) has_turns: Notify,
    /// The sessions whose next frame may visit thousands of members. One of them continues in
    /// each iteration of the event loop.
    expensive_turns: TurnQueue,
    /// Like `expensive_turns`, for the requests that list or close sessions.
    scan_turns: TurnQueue,
    /// The last [`RequestId::generation`] that a session has taken.
    generation: Cell<u64>,
    /// Reused for encoding the responses to requests.
    response_buffer: Cell<BytesMut>,
    shared: Arc<SharedSessionState>,
}

/// The state that the sessions of all cores share.
pub(crate) struct SharedSessionState {
    end_users: EndUsers,
    directory: SessionDirectory,
}

impl SharedSessionState {
    pub(crate) fn new(limits: UserLimits, totals: UserTotals) -> SharedSessionState {
        SharedSessionState {
            end_users: EndUsers::new(limits, totals),
            directory: SessionDirectory::default(),
        }
    }
}

/// The state that the tasks of one session share.
struct SessionDriver {
    connections: Connections<RequestHandler>,
    /// Its key in [`Sessions::all`].
    slot: u32,
    socket: Rc<WebSocket<UnsentCall>>,
    /// Set if the client reads Server-Sent Events, instead of frames.
    events: Option<Rc<EventWriter>>,
    session: RefCell<Session<SocketSink>>,
    /// `None` before `connect`, and if the session needs no token.
    token: RefCell<Option<SessionToken>>,
    /// The token is no longer valid. The session stays open only for the responses to its requests.
    has_invalid_token: Cell<bool>,
    unfinished_turn: UnfinishedTurn,
    /// Notified when output has been written.
    written: Notify,
    running_tasks: Cell<u8>,
}

impl Sessions {
    pub(super) fn new(shared: Arc<SharedSessionState>) -> Sessions {
        Sessions {
            all: RefCell::default(),
            is_ticking: Cell::new(false),
            removed: Notify::new(),
            has_turns: Notify::new(),
            expensive_turns: TurnQueue::default(),
            scan_turns: TurnQueue::default(),
            generation: Cell::new(0),
            response_buffer: Cell::default(),
            shared,
        }
    }

    /// Turns the connection of a handshake into a session.
    ///
    /// # Errors
    /// The request is not a handshake, is pipelined or has an invalid token, or the broker is stopping.
    #[cold]
    pub(super) fn accept(
        &self,
        handler: &RequestHandler,
        request: &Request<'_>,
        request_id: RequestId,
    ) -> Result<(), ApiError> {
        let head = request.head.expect("sessions are not forwarded");
        let credentials = Credentials::of(&handler.router, head)?;
        let response = handshake::accept(head).map_err(|err| ApiError::from(&err))?;
        if let Some(socket) = take_socket(handler, request_id, head, response)? {
            tasks::start(&self.add(handler, socket, None), credentials);
        }
        Ok(())
    }

    /// Turns the connection of a request into a session that sends Server-Sent Events.
    ///
    /// # Errors
    /// The request is pipelined, its token has just expired, or the broker is stopping.
    #[cold]
    pub(super) fn accept_stream(
        &self,
        handler: &RequestHandler,
        request: &Request<'_>,
        request_id: RequestId,
        subscription: Subscription,
    ) -> Result<(), ApiError> {
        let head = request.head.expect("sessions are not forwarded");
        let router = &handler.router;
        let (tenant, token) = Credentials::of(router, head)?.connect(router, None, None)?;
        // The head of the response waits for the registration, which can fail.
        if let Some(socket) = take_socket(handler, request_id, head, Bytes::new())? {
            let events = Rc::new(EventWriter::new(&socket, ResponseStyle::of(head)));
            let driver = self.add(handler, socket, Some(events));
            tasks::start_stream(&driver, tenant, token, subscription);
        }
        Ok(())
    }

    /// Adds a session, whose tasks the caller must start.
    fn add(
        &self,
        handler: &RequestHandler,
        socket: Rc<WebSocket<UnsentCall>>,
        events: Option<Rc<EventWriter>>,
    ) -> Rc<SessionDriver> {
        let connections = &handler.connections;
        let slot = self.all.borrow().vacant_key() as u32;
        let calls = connections.connection_budget().charge(None, 0);
        let sink = SocketSink {
            socket: Rc::clone(&socket),
            events: events.clone(),
            calls,
            requests: None,
        };
        let session = Session::new(runtime::now(), slot, Arc::clone(&handler.counters), sink);
        let driver = Rc::new(SessionDriver {
            connections: connections.clone(),
            slot,
            socket,
            events,
            session: RefCell::new(session),
            token: RefCell::default(),
            has_invalid_token: Cell::new(false),
            unfinished_turn: UnfinishedTurn::default(),
            written: Notify::new(),
            running_tasks: Cell::new(0),
        });
        self.all.borrow_mut().insert(Rc::clone(&driver));
        handler.counters.sessions.open.add(1);
        if !self.is_ticking.replace(true) {
            self.shared.directory.add_core(handler.core_id);
            let connections = connections.clone();
            runtime::spawn(async move { connections.service().sessions.tick(&connections).await });
        }
        driver
    }

    /// Runs `action` for a session to which `Messaging` has output.
    #[inline]
    pub(super) fn with(&self, slot: u32, action: impl FnOnce(&mut Session<SocketSink>)) {
        action(&mut self.all.borrow()[slot as usize].session.borrow_mut());
    }

    /// Asks the clients to reconnect, for shutdown. Their calls may last until `deadline`.
    pub(crate) fn stop(&self, deadline: MonoTime) {
        for (_, driver) in self.all.borrow().iter() {
            driver.input(|session, messaging, now| session.stop(messaging, now, deadline));
        }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.all.borrow().is_empty()
    }

    /// Whether a caller waits for a call that one of the sessions has made or is running.
    pub(crate) fn have_calls(&self) -> bool {
        self.all.borrow().iter().any(|(_, driver)| {
            driver.handler().event_loop.core().messaging_ref().is_session_busy(driver.slot)
        })
    }

    /// Waits until all sessions have ended after [`Self::stop`].
    pub(crate) async fn drained(&self) {
        while !self.is_empty() {
            self.removed.notified().await;
        }
    }

    fn get(&self, slot: usize) -> Option<Rc<SessionDriver>> {
        self.all.borrow().get(slot).cloned()
    }

    fn remove(&self, driver: &SessionDriver) {
        self.all.borrow_mut().remove(driver.slot as usize);
        driver.handler().counters.sessions.open.subtract(1);
        self.removed.notify();
    }

    /// Runs while there are sessions.
    async fn tick(&self, connections: &Connections<RequestHandler>) {
        let core = connections.service().core_id;
        let mut started = runtime::now();
        for slice in (0..TICK_SLICES).cycle() {
            runtime::sleep_until(started.after_ms(SLICE_INTERVAL_MS)).await;
            started = runtime::now();
            if self.all.borrow().is_empty() {
                break;
            }
            let slots = (slice..self.all.borrow().capacity()).step_by(TICK_SLICES);
            for (count, driver) in (1..).zip(slots.filter_map(|slot| self.get(slot))) {
                driver.tick();
                if count % TICK_STEP_SESSIONS == 0 {
                    runtime::yield_now().await;
                }
            }
            for scan in self.shared.directory.take_scans(core) {
                runtime::spawn(scan.run(connections.clone()));
            }
        }
        self.shared.directory.remove_core(core);
        self.all.borrow_mut().shrink_to_fit();
        self.is_ticking.set(false);
    }
}

/// Takes over the socket of a request, with `response` as its first output. Returns `None` if the
/// connection has failed.
fn take_socket(
    RequestHandler { connections, .. }: &RequestHandler,
    request_id: RequestId,
    head: &Head<'_>,
    response: Bytes,
) -> Result<Option<Rc<WebSocket<UnsentCall>>>, ApiError> {
    if connections.is_stopping() {
        return Err(STOPPING.into());
    }
    // That response would be written in the middle of the session's output.
    if connections.has_earlier_response(request_id) {
        let text =
            "a handshake or subscription cannot be pipelined; wait for the earlier responses";
        return Err(RequestError::bad_request(text).into());
    }
    let socket = connections.upgrade_to_websocket(request_id, head, response);
    Ok(socket.inspect_err(|err| tracing::warn!("failed to open a session: {err}")).ok())
}

impl SessionDriver {
    fn handler(&self) -> &RequestHandler {
        self.connections.service()
    }

    /// Passes an input to the session. The core runs afterwards, when the session can take its events.
    #[inline(always)]
    fn input<T>(
        &self,
        input: impl FnOnce(&mut Session<SocketSink>, &mut Messaging, MonoTime) -> T,
    ) -> T {
        self.handler()
            .with_messaging(|messaging, now| input(&mut self.session.borrow_mut(), messaging, now))
    }

    fn tick(&self) {
        let ticked = match &self.events {
            None => self.socket.tick(self.has_only_requests()),
            Some(events) => events.tick(),
        };
        if let Err(reason) = ticked {
            return self
                .input(|it, messaging, _| it.abandon(messaging, reason, Departure::Unresponsive));
        }
        self.check_token();
        self.with_requests(|requests| {
            requests.pending.shrink();
            requests.unconfirmed.tick(&self.socket);
        });
        let handler @ RequestHandler { event_loop, cluster, .. } = self.handler();
        let is_cut_off = matches!(
            cluster.join_state(),
            JoinState::Evicted | JoinState::Excluded | JoinState::Isolated
        );
        // Unlike `input`, this leaves an idle core asleep.
        self.session.borrow_mut().tick(
            event_loop.core_mut().messaging(),
            runtime::now(),
            is_cut_off,
        );
        if event_loop.core().messaging_ref().has_work() {
            handler.with_core(|_, _| ());
        }
    }

    #[inline]
    fn check_token(&self) {
        let Some(authenticator) = &self.handler().router.authenticator else {
            return;
        };
        if self.token.borrow_mut().take_if(|token| !authenticator.is_still_valid(token)).is_some() {
            self.has_invalid_token.set(true);
        }
        if self.has_invalid_token.get()
            && !(self.has_running_requests() && self.has_only_requests())
        {
            self.has_invalid_token.set(false);
            self.input(|session, messaging, _| session.on_token_invalid(messaging));
        }
    }

    /// Must precede each frame, in case [`Self::check_token`] has left the session open.
    #[inline]
    fn require_token(&self) -> Result<(), CloseReason> {
        if self.has_invalid_token.get() { Err(TOKEN_INVALID) } else { Ok(()) }
    }

    /// Whether the session is used like an HTTP connection, so that no other client depends on it.
    /// It then outlasts a blocked event loop, and answers its requests before it closes.
    fn has_only_requests(&self) -> bool {
        let core = self.handler().event_loop.core();
        let messaging = core.messaging_ref();
        self.with_requests(|_| ()).is_some()
            && messaging.member_count(self.slot) + messaging.call_count(self.slot) == 0
    }
}
