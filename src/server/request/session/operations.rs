//! Executes the control frames of a session, and sends their results.

use std::cell::RefCell;
use std::sync::Arc;

use bytes::BufMut;
use hashbrown::HashMap;

use super::client::Client;
use super::{NOT_CONNECTED, STOPPING, Session};
use crate::status::Database;
use queen_api::{ApiError, Failure};
use queen_auth::{Access, Action, Class};
use queen_cluster::Membership;
use queen_ephemeral::api::session::control::{self, ClientNames, Frame, Operation, Serve};
use queen_ephemeral::messaging::{Caller, NewSubscriber, NewWorker, SessionMember};
use queen_ephemeral::types::{
    Body, CallKind, CallerEvent, Member, MemberRange, NewCall, Outcome, QueueAddress,
};
use queen_runtime as runtime;
use queen_types::{QueueName, RequestError, UserLimit, limits};

/// By member, the id of the `unserve` or `unsubscribe` that waits for its end.
pub(super) type Leaving = RefCell<HashMap<u32, Option<u32>>>;

impl Session {
    /// Executes a frame. A token in it must already have had its turn to be verified.
    pub(super) fn execute(&self, Frame { id, operation }: Frame) {
        self.counters().operations.add(1);
        let Err(err) = operation.and_then(|operation| self.run(id, operation)) else {
            return;
        };
        self.send_failure(id, &err.into());
        if self.identity.borrow().is_none() {
            self.close(NOT_CONNECTED);
        }
    }

    fn run(&self, id: Option<u32>, operation: Operation) -> Result<(), ApiError> {
        if let Operation::Connect { token, tenant, is_browser, names } = operation {
            if is_browser {
                self.socket.adapt_to_browser();
            }
            return self.connect(id, token, tenant.as_deref(), *names);
        }
        let tenant = self.identity.borrow().as_ref().map(|identity| identity.tenant);
        let tenant = tenant.ok_or(RequestError::bad_request("the first frame must be connect"))?;
        let handler = self.handler();
        match operation {
            Operation::Serve(Serve { id, queue, member, slots, busy, broadcast, is_resumed }) => {
                self.identity
                    .borrow()
                    .iter()
                    .try_for_each(|it| it.principal().require(Access::ReadWrite))?;
                let queue = self.admit_member(id, &queue)?;
                let client = self.client.get().map(|client| client.description().into());
                let worker = NewWorker {
                    queue,
                    member: Member { client, ..self.sign(member) },
                    slots,
                    busy,
                    broadcast,
                    is_resumed,
                };
                handler.with_messaging(|it, now| it.serve(now, self.member(id), worker))?;
            }
            Operation::Subscribe { id, queue, member, credit } => {
                let queue = self.admit_member(id, &queue)?;
                let subscriber =
                    NewSubscriber { queue, member: member.map(|it| self.sign(it)), credit };
                handler.with_messaging(|it, now| it.subscribe(now, self.member(id), subscriber))?;
            }
            Operation::End { member } => self.end_member(id, member)?,
            Operation::Members { queue, range } => self.list_members(id, &queue, range)?,
            Operation::Renew { token } => {
                let core = handler.event_loop.core();
                let queues = core.messaging_ref().members_of(self.slot()).map(|(_, it)| &*it.name);
                if let Some(identity) = self.identity.borrow_mut().as_mut() {
                    identity.renew(&handler.router, token, queues)?;
                }
                self.calls.on_authenticated(tenant);
                self.send_success(id);
            }
            Operation::Ping | Operation::Connect { .. } => self.send_success(id),
        }
        Ok(())
    }

    #[cold]
    fn connect(
        &self,
        id: Option<u32>,
        token: Option<String>,
        tenant: Option<&str>,
        names: ClientNames,
    ) -> Result<(), ApiError> {
        let handler = self.handler();
        let repeated = || RequestError::bad_request("the session is already connected");
        let mut credentials = self.credentials.take().ok_or_else(repeated)?;
        credentials.replace(&handler.router, token, tenant);
        let identity = credentials.verify(&handler.router)?;
        if let Some(subject) = identity.principal().end_user() {
            let quota = handler.sessions.shared.end_users.connect(
                runtime::now(),
                identity.tenant,
                subject,
            )?;
            self.quota.get_or_init(|| Box::new(quota));
        }
        self.calls.on_authenticated(identity.tenant);
        self.socket.set_tenant(identity.tenant);
        let client = Client::new(runtime::now(), self.socket.peer_address(), names);
        self.client.get_or_init(|| Box::new(client));
        self.identity.replace(Some(identity));
        self.deadline.set(None);
        let bytes_max = self.message_bytes_max();
        let is_detached = handler.cluster.membership() != Membership::Joined
            && handler.status.get().database != Database::Off;
        self.socket.respond(|out| control::connected(id, bytes_max, is_detached, out));
        Ok(())
    }

    /// Returns the address of a queue, if the session's token may consume from it.
    fn permit(&self, queue: &QueueName<'_>) -> Result<Arc<QueueAddress>, ApiError> {
        let identity = self.identity.borrow();
        let identity = identity.as_ref().expect("checked by `run`");
        identity.principal().require_unless_end_user(Access::ReadWrite)?;
        identity.principal().permit(Class::Ephemeral, Action::Consume, queue.as_str())?;
        Ok(Arc::new(QueueAddress::new(identity.tenant, queue.as_str())))
    }

    /// Like [`Self::permit`], if the session can also add a worker or subscriber with this id.
    fn admit_member(&self, id: u32, queue: &QueueName<'_>) -> Result<Arc<QueueAddress>, ApiError> {
        let queue = self.permit(queue)?;
        if self.connections.is_stopping() {
            return Err(STOPPING.into());
        }
        let core = self.handler().event_loop.core();
        if core.messaging_ref().has_member(self.member(id)) {
            let text = format!("member {id} already exists; use another id");
            return Err(RequestError::bad_request(text).into());
        }
        let members = core.messaging_ref().member_count(self.slot());
        if members >= limits::SESSION_MEMBERS_MAX {
            return Err(RequestError::bad_request(format!(
                "a session may have at most {} workers and subscribers; open another session",
                limits::SESSION_MEMBERS_MAX
            ))
            .into());
        }
        self.handler().registry.admits_member(queue.tenant)?;
        if let Some(quota) = self.quota.get() {
            quota.admit_subscription(runtime::now(), members)?;
        }
        Ok(queue)
    }

    /// Adds the subject of the session's token.
    fn sign(&self, member: Member) -> Member {
        let identity = self.identity.borrow();
        Member {
            subject: identity.as_ref().and_then(|it| it.principal().subject().cloned()),
            ..member
        }
    }

    fn end_member(&self, id: Option<u32>, member: u32) -> Result<(), RequestError> {
        if self.leaving.borrow_mut().try_insert(member, id).is_err() {
            let text = format!("member {member} is already ending; wait for that result");
            return Err(RequestError::bad_request(text));
        }
        if !self.handler().with_messaging(|messaging, _| messaging.end_member(self.member(member)))
        {
            self.leaving.borrow_mut().remove(&member);
            self.send_success(id);
        }
        Ok(())
    }

    #[cold]
    pub(super) fn on_member_ended(&self, id: u32, is_starting: bool, error: Option<Box<Failure>>) {
        self.publish_subscription_count();
        let request = self.leaving.borrow_mut().remove(&id);
        match error {
            Some(error) if is_starting => self.send_failure(Some(id), &error),
            Some(error) if request.is_none() => {
                self.counters().errors.increment(error.status);
                self.socket.respond(|out| control::ended(id, &error, out));
            }
            None if is_starting => self.send_success(Some(id)),
            _ => {}
        }
        self.send_success(request.flatten());
    }

    fn list_members(
        &self,
        id: Option<u32>,
        queue: &QueueName<'_>,
        range: MemberRange,
    ) -> Result<(), ApiError> {
        let queue = self.permit(queue)?;
        let id = id.ok_or(RequestError::bad_request("members needs an id"))?;
        let calls = self.handler().event_loop.core().call_count(self.slot());
        self.admit_request(runtime::now(), queue.tenant, calls, 0)?;
        let request = NewCall {
            queue,
            kind: CallKind::Members(range),
            waits_for_responder: false,
            timeout_ms: limits::QUEUE_REQUEST_TIMEOUT_MS,
            subject: None,
            is_end_user: false,
            body: Body::default(),
        };
        let caller = Caller::Control { session: self.slot(), id };
        if !self.handler().with_messaging(|messaging, now| messaging.call(now, caller, request)) {
            let text = format!("a request for members with id {id} is in progress; use another id");
            return Err(RequestError::bad_request(text).into());
        }
        self.count_calls();
        Ok(())
    }

    /// Sends the result of `members`.
    #[cold]
    pub(crate) fn send_members(&self, id: u32, event: CallerEvent) {
        if let Some(quota) = self.quota.get().filter(|_| !self.user_has_room_for_output()) {
            return self.send_failure(Some(id), &quota.exceeded(UserLimit::UnsentBytes).into());
        }
        match event {
            CallerEvent::Outcome(Outcome::Reply(page))
                if self.socket.has_room_for(page.bytes.len()) =>
            {
                self.socket
                    .respond(|out| control::result(Some(id), 200, out, |out| out.put(page.bytes)));
            }
            CallerEvent::Outcome(Outcome::Failure(failure)) => {
                self.send_failure(Some(id), &failure)
            }
            _ => self.send_failure(Some(id), &queen_types::RESPONSE_BUDGET_FULL.into()),
        }
    }

    pub(super) fn send_success(&self, id: Option<u32>) {
        if let Some(id) = id {
            self.socket.respond(|out| control::success(id, out));
        }
    }

    fn send_failure(&self, id: Option<u32>, failure: &Failure) {
        self.counters().errors.increment(failure.status);
        self.socket.respond(|out| control::failure(id, failure, out));
    }

    pub(super) fn member(&self, id: u32) -> SessionMember {
        SessionMember { session: self.slot(), id }
    }
}
