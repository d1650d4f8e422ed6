//! Sessions: calls and topics over a WebSocket (docs/sessions.md).
//!
//! ```text
//! tasks::read -> operations (control frames) -> Messaging -> operations, calls -> tasks::write
//!             -> calls (data frames) ---------^           -> deliveries
//! ```
//!
//! The core can complete a request of any session while it runs another. No `RefCell` of a session
//! is therefore borrowed across a call into the core.

mod calls;
mod client;
mod deliveries;
mod directory;
mod end_users;
mod identity;
mod operations;
mod tasks;

use std::cell::{Cell, OnceCell, RefCell};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use slab::Slab;

use super::handler::RequestHandler;
use calls::SessionCalls;
use client::Client;
use deliveries::UnfinishedTurn;
pub(crate) use directory::SessionDirectory;
use end_users::{EndUsers, UserQuota};
use identity::{Credentials, Identity};
use operations::Leaving;
use queen_api::write_json::put;
use queen_api::{ApiError, Request};
use queen_cluster::Membership;
use queen_ephemeral::api::session::control;
use queen_ephemeral::messaging::{Departure, UnsentCall};
use queen_metrics::SessionCounters;
use queen_net::Connections;
use queen_net::websocket::{CloseReason, WebSocket, handshake};
use queen_runtime::{self as runtime, Notify, TurnQueue};
use queen_types::{MonoTime, RequestError, RequestId, UserLimit, UserLimits, limits};

/// Each session is checked once per second, in one of this many slices.
const TICK_SLICES: usize = 10;
const SLICE_INTERVAL: Duration = Duration::from_millis(100);

const CONNECT_TIMEOUT_MS: u64 = 5_000;

/// An evicted broker sends `reconnect` only to sessions of this age. A client may return to it,
/// because it knows no other broker or its load balancer has not noticed yet.
const RECONNECT_AGE_MS: u64 = 5_000;

pub(super) const STOPPING: RequestError =
    RequestError::Unavailable { text: "this broker is stopping; connect to another one" };
const GOING_AWAY: CloseReason = CloseReason { code: 1001, text: "the broker is stopping" };
const NOT_CONNECTED: CloseReason =
    CloseReason { code: 1008, text: "a session must start with a successful connect frame" };
const TOKEN_INVALID: CloseReason =
    CloseReason { code: 1008, text: "the token is no longer valid; send renew before it expires" };

/// The sessions of one core.
pub(crate) struct Sessions {
    /// A session stays here until its socket is closed.
    all: RefCell<Slab<Rc<Session>>>,
    is_ticking: Cell<bool>,
    /// When shutdown stops waiting for the sessions that have no call in progress.
    idle_deadline: Cell<Option<MonoTime>>,
    /// Notified when a session is removed.
    removed: Notify,
    /// Wakes [`Self::deliver`].
    pub(super) has_turns: Notify,
    /// The sessions whose next frame may visit thousands of members. One of them continues in
    /// each iteration of the event loop.
    expensive_turns: TurnQueue,
    /// Like `expensive_turns`, for the requests that list or close sessions.
    scan_turns: TurnQueue,
    shared: Arc<SharedSessionState>,
}

/// The state that the sessions of all cores share.
pub(crate) struct SharedSessionState {
    end_users: EndUsers,
    directory: SessionDirectory,
}

impl SharedSessionState {
    pub(crate) fn new(limits: UserLimits) -> SharedSessionState {
        SharedSessionState {
            end_users: EndUsers::new(limits),
            directory: SessionDirectory::default(),
        }
    }
}

/// One client's session.
pub(super) struct Session {
    connections: Connections<RequestHandler>,
    /// Its key in [`Sessions::all`].
    slot: u32,
    socket: WebSocket<UnsentCall>,
    /// When the broker closes the session, unless it has connected or has ended by then.
    deadline: Cell<Option<(MonoTime, CloseReason)>>,
    /// When the session may be asked to leave an evicted broker. That happens only once.
    reconnect_at: Cell<MonoTime>,
    /// The headers of the handshake, until `connect` takes them.
    credentials: Cell<Option<Credentials>>,
    /// `None` until `connect` has succeeded.
    identity: RefCell<Option<Identity>>,
    /// Set by `connect`.
    client: OnceCell<Box<Client>>,
    /// Set for an end user. It is held until the socket is closed, which may have unsent output.
    quota: OnceCell<Box<UserQuota>>,
    calls: SessionCalls,
    leaving: Leaving,
    unfinished_turn: UnfinishedTurn,
    /// This session's share of the gauge of subscriptions.
    counted_subscriptions: Cell<u64>,
    running_tasks: Cell<u8>,
}

impl Sessions {
    pub(super) fn new(shared: Arc<SharedSessionState>) -> Sessions {
        Sessions {
            all: RefCell::default(),
            is_ticking: Cell::new(false),
            idle_deadline: Cell::new(None),
            removed: Notify::new(),
            has_turns: Notify::new(),
            expensive_turns: TurnQueue::default(),
            scan_turns: TurnQueue::default(),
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
        let connections = &handler.connections;
        if connections.is_stopping() {
            return Err(STOPPING.into());
        }
        // That response would follow the 101, in the middle of the session's frames.
        if connections.has_earlier_response(request_id) {
            let text = "a handshake cannot be pipelined; wait for the earlier responses";
            return Err(RequestError::bad_request(text).into());
        }
        let socket = match connections.upgrade_to_websocket(request_id, response) {
            Ok(socket) => socket,
            Err(err) => {
                tracing::warn!("failed to open a session: {err}");
                return Ok(());
            }
        };
        let slot = self.all.borrow().vacant_key();
        let session = Rc::new(Session {
            connections: connections.clone(),
            slot: slot as u32,
            socket,
            deadline: Cell::new(Some((runtime::now().after_ms(CONNECT_TIMEOUT_MS), NOT_CONNECTED))),
            reconnect_at: Cell::new(runtime::now().after_ms(RECONNECT_AGE_MS)),
            credentials: Cell::new(Some(credentials)),
            identity: RefCell::new(None),
            client: OnceCell::new(),
            quota: OnceCell::new(),
            calls: SessionCalls::new(connections.connection_budget()),
            leaving: Leaving::default(),
            unfinished_turn: UnfinishedTurn::default(),
            counted_subscriptions: Cell::new(0),
            running_tasks: Cell::new(0),
        });
        self.all.borrow_mut().insert(Rc::clone(&session));
        session.counters().open.add(1);
        tasks::start(&session);
        if !self.is_ticking.replace(true) {
            self.shared.directory.add_core(handler.core_id);
            let connections = connections.clone();
            runtime::spawn(async move { connections.service().sessions.tick(&connections).await });
        }
        Ok(())
    }

    /// Runs `action` for a session to which `Messaging` has output.
    #[inline]
    pub(super) fn with(&self, slot: u32, action: impl FnOnce(&Session)) {
        action(&self.all.borrow()[slot as usize]);
    }

    /// Asks the clients to reconnect, for shutdown. Their calls may last until `deadline`.
    pub(crate) fn stop(&self, handler: &RequestHandler, deadline: MonoTime) {
        let is_alone = handler.registry.placement().peers().next().is_none();
        self.idle_deadline.set(Some(runtime::now().after_ms(limits::DRAIN_IDLE_MS)));
        let all = Vec::from_iter(self.all.borrow().iter().map(|(_, session)| Rc::clone(session)));
        for session in all {
            if session.identity.borrow().is_none() {
                session.close(GOING_AWAY);
                continue;
            }
            session.deadline.set(Some((deadline, GOING_AWAY)));
            session.ask_to_reconnect();
            if is_alone {
                session.expel_members(STOPPING);
            }
        }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.all.borrow().is_empty()
    }

    /// Whether a caller waits for a call that one of the sessions has made or is running.
    pub(crate) fn have_calls(&self) -> bool {
        self.all.borrow().iter().any(|(_, session)| session.is_busy())
    }

    /// Waits until all sessions have ended after [`Self::stop`].
    pub(crate) async fn drained(&self) {
        while !self.is_empty() {
            self.removed.notified().await;
        }
    }

    fn get(&self, slot: usize) -> Option<Rc<Session>> {
        self.all.borrow().get(slot).cloned()
    }

    fn remove(&self, session: &Session) {
        self.all.borrow_mut().remove(session.slot as usize);
        session.counters().open.subtract(1);
        self.removed.notify();
    }

    /// Runs while there are sessions.
    async fn tick(&self, connections: &Connections<RequestHandler>) {
        let core = connections.service().core_id;
        for slice in (0..TICK_SLICES).cycle() {
            runtime::sleep(SLICE_INTERVAL).await;
            if self.all.borrow().is_empty() {
                break;
            }
            let slots = (slice..self.all.borrow().capacity()).step_by(TICK_SLICES);
            for session in slots.filter_map(|slot| self.get(slot)) {
                session.tick();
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

impl Session {
    fn handler(&self) -> &RequestHandler {
        self.connections.service()
    }

    /// Identifies the session to `Messaging`.
    fn slot(&self) -> u32 {
        self.slot
    }

    fn ask_to_reconnect(&self) {
        if self.reconnect_at.replace(MonoTime::NEVER) != MonoTime::NEVER {
            self.socket.respond(|out| put(out, control::RECONNECT));
        }
    }

    fn expel_members(&self, err: RequestError) {
        self.handler()
            .with_messaging(|messaging, _| messaging.expel_members(self.slot(), &err.into()));
    }

    fn is_busy(&self) -> bool {
        self.handler().event_loop.core().messaging_ref().is_session_busy(self.slot())
    }

    /// Updates the charge for the calls in progress, some of which may have ended.
    fn count_calls(&self) {
        self.set_call_count(self.handler().event_loop.core().call_count(self.slot()));
    }

    #[inline]
    fn set_call_count(&self, calls: usize) {
        self.calls.set_count(calls);
        if let Some(quota) = self.quota.get() {
            quota.set(UserLimit::Calls, calls);
            quota.set(UserLimit::UnsentBytes, self.socket.held_bytes());
        }
    }

    /// Returns `false` if this is an end user that has left too much output unread.
    #[inline]
    fn user_has_room_for_output(&self) -> bool {
        self.quota.get().is_none_or(|quota| quota.has_room_for_output(self.socket.held_bytes()))
    }

    /// The limit on a WebSocket message from the client.
    fn message_bytes_max(&self) -> u64 {
        let bytes = self.connections.settings().max_body_bytes;
        self.quota.get().map_or(bytes, |quota| bytes.min(quota.batch_bytes_max()))
    }

    fn counters(&self) -> &SessionCounters {
        &self.handler().counters.sessions
    }

    fn publish_subscription_count(&self) {
        let count =
            self.handler().event_loop.core().messaging_ref().member_count(self.slot()) as u64;
        let gauge = &self.counters().subscriptions;
        gauge.set(gauge.get() + count - self.counted_subscriptions.replace(count));
        if let Some(quota) = self.quota.get() {
            quota.set(UserLimit::Subscriptions, count as usize);
        }
    }

    fn tick(&self) {
        self.publish_subscription_count();
        if let Err(reason) = self.socket.tick() {
            return self.abandon(reason, Departure::Unresponsive);
        }
        if let Some((deadline, reason)) = self.deadline.get()
            && deadline <= runtime::now()
        {
            self.close(reason);
        }
        self.count_calls();
        self.check_token();
        self.check_grant();
        self.check_membership();
        self.check_shutdown();
    }

    /// An evicted broker still forwards calls, but no owner waits for its broadcast workers after a
    /// move, and the replies of HTTP workers do not reach it.
    fn check_membership(&self) {
        if self.handler().cluster.membership() == Membership::Evicted
            && self.reconnect_at.get() <= runtime::now()
            && self.identity.borrow().is_some()
        {
            self.ask_to_reconnect();
        }
    }

    /// Ends a session that has ignored `reconnect`, as soon as its calls have ended.
    fn check_shutdown(&self) {
        if self.handler().sessions.idle_deadline.get().is_none_or(|end| runtime::now() < end) {
            return;
        }
        if self.is_busy() {
            self.expel_members(STOPPING);
        } else {
            self.close(GOING_AWAY);
        }
    }

    /// Ends the members if the tenant has lost its access.
    fn check_grant(&self) {
        let handler = self.handler();
        let tenant = self.identity.borrow().as_ref().map(|identity| identity.tenant);
        if let Some(Err(err)) = tenant.map(|tenant| handler.registry.admits_member(tenant)) {
            self.expel_members(err);
        }
    }

    /// Closes the session if its token has expired, or its key has been removed.
    fn check_token(&self) {
        let router = &self.handler().router;
        let is_valid = self.identity.borrow_mut().as_mut().is_none_or(|id| id.is_valid(router));
        if !is_valid {
            self.close(TOKEN_INVALID);
        }
    }

    /// Ends the session after the output that is already queued.
    fn close(&self, reason: CloseReason) {
        if !self.socket.is_closing() {
            self.end(reason, Departure::Closed, Vec::new());
        }
    }

    fn end(&self, reason: CloseReason, departure: Departure, unsent: Vec<UnsentCall>) {
        self.socket.close(reason);
        self.counters().closed.increment(reason.code);
        let handler = self.handler();
        handler
            .with_messaging(|messaging, _| messaging.close_session(self.slot(), departure, unsent));
        self.set_call_count(0);
        self.publish_subscription_count();
        self.identity.take();
    }

    /// Ends the session of a client that no longer processes output. The calls that have not been
    /// written to it go to other workers.
    fn abandon(&self, reason: CloseReason, departure: Departure) {
        // The close frame of an earlier call must stay. `tasks::write` discards what it cannot send.
        if !self.socket.is_closing() {
            self.end(reason, departure, self.socket.discard_output());
        }
    }
}
