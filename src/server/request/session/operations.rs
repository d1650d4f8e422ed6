//! Executes the frames of a session, and starts the pops of its subscriptions.

use std::rc::Rc;
use std::sync::Arc;

use uuid::Uuid;

use super::results::Finished;
use super::subscriptions::{Removal, memory_bytes};
use super::{NOT_CONNECTED, Session};
use crate::core::{Outcome, Recipient, Response};
use crate::request::execute::Execution;
use crate::request::forwarding::RelayRequest;
use crate::routing::router::Call;
use queen_api::ApiError;
use queen_auth::{Access, Action, Class, Scope, ScopeDenied};
use queen_ephemeral::api::scope::check_command;
use queen_ephemeral::api::session::{Echo, Frame, Operation, encode};
use queen_ephemeral::types::{Command, Pop, Push};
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
    #[inline]
    pub(super) fn execute(self: &Rc<Self>, frame: Frame<'_>, frame_bytes: usize) {
        let Frame { echo, operation } = frame;
        self.counters().operations.add(1);
        let result =
            operation.map_err(ApiError::from).and_then(|op| self.run(&echo, op, frame_bytes));
        let Err(err) = result else {
            return;
        };
        self.send_failure(&echo, &err);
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
            let undelivered = self.complete(request_id.request, Finished::Local(response));
            self.handler().responder().requeue(undelivered);
        }
    }

    #[inline]
    fn run(
        self: &Rc<Self>,
        echo: &Echo<'_>,
        operation: Operation<'_>,
        frame_bytes: usize,
    ) -> Result<(), ApiError> {
        if let Operation::Connect { token, tenant } = operation {
            return self.connect(echo, token, tenant.as_deref());
        }
        let tenant = self.authorize(&operation)?;
        match operation {
            Operation::Command(command) => self.run_command(echo, tenant, command, frame_bytes),
            Operation::Credit { subscription, credit } => {
                self.subscriptions.borrow_mut().add_credit(subscription, credit);
                if self.subscriptions.borrow().has_due() {
                    self.socket.output.notify();
                }
            }
            Operation::Subscribe { subscription, pop, credit } => {
                self.subscribe(echo, tenant, subscription, pop, credit)?;
            }
            Operation::Unsubscribe { subscription } => self.unsubscribe(echo, subscription)?,
            Operation::Renew { token } => {
                let pops = self.subscriptions.borrow().pops();
                if let Some(identity) = self.identity.borrow_mut().as_mut() {
                    identity.renew(&self.handler().router, token, &pops)?;
                }
                self.send_success(echo);
            }
            Operation::Ping | Operation::Connect { .. } => self.send_success(echo),
        }
        Ok(())
    }

    /// Returns the tenant, if the session may run the operation.
    #[inline]
    fn authorize(&self, operation: &Operation<'_>) -> Result<TenantId, ApiError> {
        let identity = self.identity.borrow();
        let Some(identity) = identity.as_ref() else {
            return Err(RequestError::bad_request("the first frame must be connect").into());
        };
        if let Operation::Subscribe { .. }
        | Operation::Command(Command::Ack(_) | Command::Members(_)) = operation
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
        echo: &Echo<'_>,
        token: Option<String>,
        tenant: Option<&str>,
    ) -> Result<(), ApiError> {
        let handler = self.handler();
        let repeated = || RequestError::bad_request("the session is already connected");
        let mut credentials = self.credentials.take().ok_or_else(repeated)?;
        credentials.replace(&handler.router, token, tenant);
        let address = handler.event_loop.core().reply_address(Uuid::new_v4().as_u128());
        let identity = credentials.verify(&handler.router, address)?;
        let recipient = Recipient {
            tenant: identity.tenant,
            request_id: self.id,
            unsent_bytes: Arc::clone(&self.unsent_bytes),
            budget: self.connections.budgets().responses.clone(),
        };
        handler.with_core(|core, _| core.reply_addresses.open(address, recipient));
        self.socket.set_tenant(identity.tenant);
        self.pending.set_tenant(identity.tenant);
        self.identity.replace(Some(identity));
        self.deadline.set(None);
        let bytes_max = self.connections.settings().max_body_bytes;
        self.socket.respond(|out| encode::connected(echo, address, bytes_max, out));
        Ok(())
    }

    fn subscribe(
        self: &Rc<Self>,
        echo: &Echo<'_>,
        tenant: TenantId,
        id: u64,
        pop: Pop<'_>,
        credit: u32,
    ) -> Result<(), RequestError> {
        let mut subscriptions = self.subscriptions.borrow_mut();
        subscriptions.check_new(id)?;
        let charge = self.handler().registry.charge_overhead(tenant, memory_bytes(&pop))?;
        subscriptions.insert(id, pop.into_owned(), credit, echo.clone().into_owned(), charge);
        drop(subscriptions);
        // Both take the same path, so the owner has the registration when the pop returns.
        self.update_registration(id);
        self.renew(id);
        Ok(())
    }

    fn unsubscribe(&self, echo: &Echo<'_>, id: u64) -> Result<(), RequestError> {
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
        echo: &Echo<'_>,
        tenant: TenantId,
        mut command: Command<'_>,
        frame_bytes: usize,
    ) {
        if let Command::Push(Push { call: Some(call), .. }) = &mut command
            && let Some(identity) = self.identity.borrow().as_ref()
        {
            Arc::make_mut(call).address = identity.address;
        }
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
fn check_scope(scope: &Scope, operation: &Operation<'_>) -> Result<(), ScopeDenied> {
    match operation {
        Operation::Command(command) => check_command(scope, command),
        Operation::Subscribe { pop, .. } => {
            scope.permit(Class::Ephemeral, Action::Consume, pop.queue.as_str())
        }
        // The current token permits every subscription that exists; see `Identity::renew`.
        Operation::Credit { .. } | Operation::Unsubscribe { .. } => Ok(()),
        Operation::Connect { .. } | Operation::Renew { .. } | Operation::Ping => Ok(()),
    }
}
