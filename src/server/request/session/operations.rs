//! Executes the control frames of a session, and starts the pops of its subscriptions.

use std::rc::Rc;
use std::sync::Arc;

use super::results::Finished;
use super::subscriptions::{Removal, memory_bytes};
use super::{NOT_CONNECTED, STOPPING, Session};
use crate::core::{Outcome, Response};
use crate::request::execute::Execution;
use crate::request::forwarding::RelayRequest;
use crate::routing::router::Call;
use queen_api::ApiError;
use queen_auth::{Access, Action, Class, Scope, ScopeDenied};
use queen_ephemeral::api::scope::check_command;
use queen_ephemeral::api::session::control::{self, Frame, Operation};
use queen_ephemeral::messaging::SessionMember;
use queen_ephemeral::types::{Command, Pop};
use queen_net::Service;
use queen_runtime as runtime;
use queen_types::{RequestError, RequestId, TenantId, limits};

/// Set in the request number of a subscription's pop. The other bits are the subscription's id.
pub(super) const POP_BIT: u64 = 1 << 63;

/// The estimated memory of a pending operation, apart from its frame.
const OPERATION_BYTES: usize = 512;

/// The result of [`Session::start`].
pub(super) enum Started<'a> {
    Ready(Response<'a>),
    /// It waits for messages or for another core.
    Local,
    /// It waits for another broker.
    Forwarded,
}

impl Session {
    /// Executes a frame, which keeps `frame_bytes` of its message in memory until it completes. A
    /// token in it must already have had its turn to be verified.
    pub(super) fn execute(self: &Rc<Self>, Frame { id, operation }: Frame, frame_bytes: usize) {
        self.counters().operations.add(1);
        let Err(err) = operation.and_then(|operation| self.run(id, operation, frame_bytes)) else {
            return;
        };
        self.send_failure(id, &err.into());
        if self.identity.borrow().is_none() {
            self.close(NOT_CONNECTED);
        }
    }

    pub(super) fn pop_id(&self, subscription: u64) -> RequestId {
        RequestId { request: POP_BIT | subscription, ..self.id }
    }

    /// Starts the next pop of a subscription, if it is due.
    pub(super) fn renew(self: &Rc<Self>, subscription: u64) {
        let Some(tenant) = self.identity.borrow().as_ref().map(|identity| identity.tenant) else {
            return;
        };
        let started = self.subscriptions.borrow_mut().start_pop(subscription, runtime::now());
        let Some((pop, credit)) = started else {
            return;
        };
        let request_id = self.pop_id(subscription);
        let command = Command::Pop(pop.borrowed().with_credit(credit));
        if let Started::Ready(response) = self.start(request_id, tenant, command) {
            self.complete(request_id.request, Finished::Local(response));
        }
    }

    #[inline]
    fn run(
        self: &Rc<Self>,
        echo: Option<u32>,
        operation: Operation,
        frame_bytes: usize,
    ) -> Result<(), ApiError> {
        if let Operation::Connect { token, tenant } = operation {
            return self.connect(echo, token, tenant.as_deref());
        }
        let tenant = self.authorize(&operation)?;
        match operation {
            Operation::Command(command) => self.run_command(echo, tenant, command, frame_bytes),
            Operation::Serve(serve) => self.serve(tenant, serve)?,
            Operation::Unserve { member } => self.unserve(echo, member)?,
            Operation::Credit { member, credit } => {
                self.subscriptions.borrow_mut().add_credit(member.into(), credit);
                if self.subscriptions.borrow().has_due() {
                    self.socket.output.notify();
                }
            }
            Operation::Subscribe { member, pop, credit } => {
                self.subscribe(tenant, member, pop, credit)?
            }
            Operation::Unsubscribe { member } => self.unsubscribe(echo, member.into())?,
            Operation::Renew { token } => {
                let pops = self.subscriptions.borrow().pops();
                let mut queues =
                    Vec::from_iter(pops.iter().map(|pop| Arc::from(pop.queue.as_str())));
                let core = self.handler().event_loop.core();
                queues.extend(
                    core.messaging_ref()
                        .queues_of(self.slot())
                        .map(|queue| Arc::clone(&queue.name)),
                );
                if let Some(identity) = self.identity.borrow_mut().as_mut() {
                    identity.renew(&self.handler().router, token, &queues)?;
                }
                self.calls.on_authenticated(tenant);
                self.send_success(echo);
            }
            Operation::Ping | Operation::Connect { .. } => self.send_success(echo),
        }
        Ok(())
    }

    /// Returns the tenant, if the session may run the operation.
    #[inline]
    fn authorize(&self, operation: &Operation) -> Result<TenantId, ApiError> {
        let identity = self.identity.borrow();
        let Some(identity) = identity.as_ref() else {
            return Err(RequestError::bad_request("the first frame must be connect").into());
        };
        if let Operation::Subscribe { .. }
        | Operation::Serve(_)
        | Operation::Command(Command::Members(_)) = operation
        {
            identity.principal().require(Access::ReadWrite)?;
        }
        if let Some(scope) = identity.principal().scope() {
            check_scope(scope, operation)?;
        }
        Ok(identity.tenant)
    }

    #[cold]
    fn connect(
        &self,
        echo: Option<u32>,
        token: Option<String>,
        tenant: Option<&str>,
    ) -> Result<(), ApiError> {
        let handler = self.handler();
        let repeated = || RequestError::bad_request("the session is already connected");
        let mut credentials = self.credentials.take().ok_or_else(repeated)?;
        credentials.replace(&handler.router, token, tenant);
        let identity = credentials.verify(&handler.router)?;
        self.calls.on_authenticated(identity.tenant);
        self.socket.set_tenant(identity.tenant);
        self.pending.set_tenant(identity.tenant);
        self.identity.replace(Some(identity));
        self.deadline.set(None);
        let bytes_max = self.connections.settings().max_body_bytes;
        self.socket.respond(|out| control::connected(echo, bytes_max, out));
        Ok(())
    }

    /// Checks that the session can add a worker or subscriber with this id.
    pub(super) fn check_new_member(&self, id: u32) -> Result<(), RequestError> {
        if self.connections.is_stopping() {
            return Err(STOPPING);
        }
        let subscriptions = self.subscriptions.borrow();
        let core = self.handler().event_loop.core();
        let member = SessionMember { session: self.slot(), id };
        if subscriptions.contains(id.into()) || core.messaging_ref().has_member(member) {
            return Err(RequestError::bad_request(format!(
                "member {id} already exists; use another id"
            )));
        }
        if subscriptions.len() + core.usage_of(self.slot()).workers >= limits::SESSION_MEMBERS_MAX {
            return Err(RequestError::bad_request(format!(
                "a session may have at most {} workers and subscribers; open another session",
                limits::SESSION_MEMBERS_MAX
            )));
        }
        Ok(())
    }

    fn subscribe(
        self: &Rc<Self>,
        tenant: TenantId,
        id: u32,
        pop: Pop<'static>,
        credit: u32,
    ) -> Result<(), RequestError> {
        self.check_new_member(id)?;
        let charge = self.handler().registry.charge_overhead(tenant, memory_bytes(&pop))?;
        self.subscriptions.borrow_mut().insert(id.into(), pop, credit, Some(id), charge);
        // Both take the same path, so the owner has the registration when the pop returns.
        self.update_registration(id.into());
        self.renew(id.into());
        Ok(())
    }

    fn unsubscribe(&self, echo: Option<u32>, id: u64) -> Result<(), RequestError> {
        let removal = self.subscriptions.borrow_mut().remove(id, echo);
        match removal {
            Removal::Done => {
                self.update_registration(id);
                self.send_success(echo);
            }
            // Unlike a cancellation, this still delivers messages that are on their way.
            Removal::AfterPop => self.handler().on_half_close(self.pop_id(id)),
            Removal::AlreadyRequested => {
                let text = format!("subscription {id} is already ending; wait for that result");
                return Err(RequestError::bad_request(text));
            }
        }
        Ok(())
    }

    #[inline]
    fn run_command(
        &self,
        echo: Option<u32>,
        tenant: TenantId,
        command: Command<'_>,
        frame_bytes: usize,
    ) {
        let is_listing = matches!(command, Command::Members(_));
        let number = self.pending.begin();
        let started = self.start(RequestId { request: number, ..self.id }, tenant, command);
        let early = self.pending.take_early();
        match (started, early) {
            (Started::Ready(response), _) => self.send_result(echo, &Finished::Local(response)),
            (_, Some(finished)) => self.send_result(echo, &finished),
            // A page cannot be refused, so even those of other brokers limit the session.
            (_, None) if is_listing => {
                self.pending.insert(number, echo, true, limits::UNBUDGETED_BYTES);
            }
            (started, None) => {
                let is_local = matches!(started, Started::Local);
                self.pending.insert(number, echo, is_local, OPERATION_BYTES + frame_bytes);
            }
        }
    }

    /// Starts a command on the broker that owns its queue. Its result may arrive before this returns.
    #[inline]
    pub(super) fn start<'a>(
        &self,
        request_id: RequestId,
        tenant: TenantId,
        command: Command<'a>,
    ) -> Started<'a> {
        let handler = self.handler();
        if let Err(err) = handler.registry.admits(tenant) {
            return Started::Ready(Response::Error(err.into()));
        }
        let call = Call::Ephemeral(command);
        if handler.may_relay() && handler.needs_relay(tenant, &call, request_id) {
            handler.relay(tenant, RelayRequest::for_session(tenant, call), request_id);
            return Started::Forwarded;
        }
        match (Execution { handler, request_id, tenant }).start(call) {
            Outcome::Ready(response) => Started::Ready(response),
            Outcome::Parked | Outcome::Pending => Started::Local,
        }
    }
}

#[inline(never)]
fn check_scope(scope: &Scope, operation: &Operation) -> Result<(), ScopeDenied> {
    match operation {
        Operation::Command(command) => check_command(scope, command),
        Operation::Subscribe { pop, .. } => {
            scope.permit(Class::Ephemeral, Action::Consume, pop.queue.as_str())
        }
        Operation::Serve(serve) => {
            scope.permit(Class::Ephemeral, Action::Consume, serve.queue.as_str())
        }
        // The current token permits every member that exists; see `Identity::renew`.
        Operation::Credit { .. } | Operation::Unserve { .. } | Operation::Unsubscribe { .. } => {
            Ok(())
        }
        Operation::Connect { .. } | Operation::Renew { .. } | Operation::Ping => Ok(()),
    }
}
