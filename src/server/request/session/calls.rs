//! Passes a session's data frames to `Messaging`, and turns the events of its calls and members
//! into frames.

use std::cell::RefCell;
use std::sync::Arc;

use super::{NOT_CONNECTED, Session};
use crate::core::ShardCore;
use crate::request::offload::INLINE_BODY_BYTES_MAX;
use queen_api::{ApiError, BodyBytes};
use queen_auth::{Access, Action, Class};
use queen_ephemeral::api::session::data::{self, CallFrame, Encoded, Frame};
use queen_ephemeral::messaging::{Caller, MemberEvent, UnsentCall};
use queen_ephemeral::types::{Call, CallKind, CallerEvent, NewCall, Outcome, QueueAddress};
use queen_net::websocket::CloseReason;
use queen_net::{ConnectionBudget, ConnectionCharge};
use queen_types::limits::{SESSION_CALLS_MAX, SESSION_UNSENT_BYTES_MAX, USER_CALL_TIMEOUT_MS_MAX};
use queen_types::{MonoTime, RequestError, TenantId, UserLimit};

/// The part of a message that is executed before its results are sent. Those then fit into one write
/// without another copy, and the memory of their bodies is reused.
const STEP_FRAMES: usize = 256;
const STEP_BYTES: usize = 32 * 1024;

/// The estimated memory of a call on the shards of its caller, its queue and its worker.
const CALL_BYTES: usize = 512;

/// The calls that a session may have whatever the state of the connection budget.
const EXEMPT_CALLS: usize = 16;

const MALFORMED: CloseReason =
    CloseReason { code: 1007, text: "a data frame is cut short or has an unknown type" };
const DUPLICATE_ID: CloseReason =
    CloseReason { code: 1007, text: "a call has the id of another that is in progress" };

const TOO_MANY_CALLS: RequestError = RequestError::Overloaded {
    text: "the session has too many calls and publishes in progress (65536, or fewer if \
           QUEEN_CONNECTION_BUFFER_BYTES is short); retry shortly",
};
const WORKER_BACKLOGGED: RequestError = RequestError::Overloaded {
    text: "too many calls are waiting to be read by the worker, or too many responses by all \
           clients (QUEEN_RESPONSE_BUFFER_BYTES); retry shortly",
};

/// The state of a session that concerns only calls.
pub(super) struct SessionCalls {
    /// The queue of the last call, which the session's token permits.
    last_queue: RefCell<Option<Arc<QueueAddress>>>,
    charge: ConnectionCharge,
}

impl SessionCalls {
    pub(super) fn new(budget: &ConnectionBudget) -> SessionCalls {
        SessionCalls { last_queue: RefCell::default(), charge: budget.charge(None, 0) }
    }

    /// Must follow every change of the session's token.
    pub(super) fn on_authenticated(&self, tenant: TenantId) {
        self.last_queue.take();
        self.charge.set_tenant(tenant);
    }

    /// Records the number of calls in progress.
    pub(super) fn set_count(&self, calls: usize) {
        self.charge.set(calls.saturating_sub(EXEMPT_CALLS) * CALL_BYTES);
    }
}

/// Why [`Session::execute_data`] has returned.
pub(super) enum Pause<'a> {
    EndOfStep,
    /// This frame must wait for its turn, because it causes a job for each worker.
    Broadcast(CallFrame<'a>),
    /// This publish is too large to be checked on the core.
    LargePublish(CallFrame<'a>),
}

impl Session {
    /// Executes some of the frames in `rest`, which is a part of `message`, and advances past them.
    /// A frame in the result is left to [`Self::execute_checked`].
    pub(super) fn execute_data<'a>(
        &self,
        message: BodyBytes<'a>,
        rest: &mut &'a [u8],
    ) -> Result<Pause<'a>, CloseReason> {
        if self.identity.borrow().is_none() {
            return Err(NOT_CONNECTED);
        }
        self.handler().with_core(|core, now| {
            let (mut frames, mut pause) = (0, Pause::EndOfStep);
            let rest_bytes_min = rest.len().saturating_sub(STEP_BYTES);
            while frames < STEP_FRAMES && rest.len() > rest_bytes_min {
                frames += 1;
                match data::decode(message, rest).map_err(|_| MALFORMED)? {
                    Frame::Call(frame) if frame.is_broadcast() => {
                        pause = Pause::Broadcast(frame);
                        break;
                    }
                    Frame::Call(frame) => {
                        let published = frame.published().map(|payload| &payload[..]);
                        if published.is_some_and(|payload| payload.len() > INLINE_BODY_BYTES_MAX) {
                            pause = Pause::LargePublish(frame);
                            break;
                        }
                        let check = published.map_or(Ok(()), data::check_published);
                        self.start_call(core, now, frame, check)?;
                    }
                    Frame::Answer { member, number, outcome } => {
                        core.messaging().answer(now, self.member(member), number, outcome);
                    }
                    Frame::Stream { member, number, part } => {
                        core.messaging().stream(now, self.member(member), number, part);
                    }
                    Frame::Consumed { id, bytes } => {
                        core.messaging()
                            .consume(Caller::Session { session: self.slot(), id }, bytes);
                    }
                    Frame::Cancel { id } => {
                        core.messaging().cancel(Caller::Session { session: self.slot(), id });
                    }
                    Frame::Credit { member, credit } => {
                        core.messaging().add_credit(now, self.member(member), credit);
                    }
                }
            }
            self.counters().operations.add(frames as u64);
            self.set_call_count(core.call_count(self.slot()));
            Ok(pause)
        })
    }

    /// Starts a call or publish, unless the session has closed. `check` is the result of
    /// [`data::check_published`] for the payload of a publish.
    pub(super) fn execute_checked(
        &self,
        frame: CallFrame<'_>,
        check: Result<(), RequestError>,
    ) -> Result<(), CloseReason> {
        if self.socket.is_closing() {
            return Ok(());
        }
        self.handler().with_core(|core, now| {
            self.start_call(core, now, frame, check)?;
            self.set_call_count(core.call_count(self.slot()));
            Ok(())
        })
    }

    #[inline]
    fn start_call(
        &self,
        core: &mut ShardCore,
        now: MonoTime,
        frame: CallFrame<'_>,
        check: Result<(), RequestError>,
    ) -> Result<(), CloseReason> {
        let id = frame.id;
        let caller = Caller::Session { session: self.slot(), id };
        match check.map_err(ApiError::from).and_then(|()| self.admit_call(core, now, frame)) {
            Ok(call) => core.messaging().call(now, caller, call).then_some(()).ok_or(DUPLICATE_ID),
            Err(_) if core.messaging().has_call(caller) => Err(DUPLICATE_ID),
            Err(err) => {
                self.tell_caller(id, CallerEvent::Outcome(Outcome::failure(err)));
                Ok(())
            }
        }
    }

    #[inline]
    fn admit_call(
        &self,
        core: &mut ShardCore,
        now: MonoTime,
        frame: CallFrame<'_>,
    ) -> Result<NewCall, ApiError> {
        let identity = self.identity.borrow();
        let identity = identity.as_ref().expect("checked by `execute_data`");
        let mut last_queue = self.calls.last_queue.borrow_mut();
        let queue = match &*last_queue {
            Some(queue) if queue.name.as_bytes() == frame.queue => Arc::clone(queue),
            _ => {
                let queue = data::queue_address(identity.tenant, frame.queue)?;
                identity.principal().permit(Class::Ephemeral, Action::Produce, &queue.name)?;
                Arc::clone(last_queue.insert(Arc::new(queue)))
            }
        };
        let mut call = frame.validate(queue, identity.principal().subject().cloned())?;
        if self.quota.get().is_some() {
            if call.kind == CallKind::Broadcast {
                identity.principal().require(Access::Write)?;
            }
            call.is_end_user = true;
            call.timeout_ms = call.timeout_ms.min(USER_CALL_TIMEOUT_MS_MAX);
        }
        self.admit_request(
            now,
            identity.tenant,
            core.call_count(self.slot()),
            call.body.bytes.len(),
        )?;
        core.charge_call(now, &call.queue)?;
        Ok(call)
    }

    /// Checks that a session with this many calls may start another, whose body has `bytes`.
    #[inline]
    pub(super) fn admit_request(
        &self,
        now: MonoTime,
        tenant: TenantId,
        calls: usize,
        bytes: usize,
    ) -> Result<(), RequestError> {
        self.handler().registry.admits(tenant)?;
        if let Some(quota) = self.quota.get() {
            quota.admit_call(now, calls, bytes)?;
        }
        if self.may_have_calls(calls + 1) { Ok(()) } else { Err(TOO_MANY_CALLS) }
    }

    #[inline]
    fn may_have_calls(&self, calls: usize) -> bool {
        calls <= EXEMPT_CALLS || (calls <= SESSION_CALLS_MAX && self.socket.allows_pipelining())
    }

    /// Sends the frame for an event of the client's call `id`.
    #[inline]
    pub(crate) fn tell_caller(&self, id: u32, mut event: CallerEvent) {
        let mut is_failure = false;
        if let CallerEvent::Outcome(outcome) | CallerEvent::Part(outcome) = &mut event {
            if let (Some(quota), Some(body)) = (self.quota.get(), outcome.body()) {
                quota.charge_reply(queen_runtime::now(), body.bytes.len());
            }
            if outcome.body().is_some_and(|body| {
                !self.socket.can_hold(body.bytes.len(), SESSION_UNSENT_BYTES_MAX)
                    || !self.user_has_room_for_output()
            }) {
                *outcome = Outcome::failure(RequestError::ReplyDropped);
            }
            if let Outcome::Failure(failure) = outcome {
                self.counters().errors.increment(failure.status);
                is_failure = true;
            }
        }
        data::for_caller(id, &event, |Encoded { header, name, body }| {
            self.socket.send_binary(&header, name, body, None);
            // Nothing else limits how many of these a client can cause without reading them.
            if is_failure || body.is_empty() {
                self.socket.count_response(header.len() + name.len() + body.len());
            }
        });
        if let Some(quota) = self.quota.get() {
            quota.set(UserLimit::UnsentBytes, self.socket.held_bytes());
        }
    }

    /// Sends the frame for an event of the client's worker or subscriber `id`.
    #[inline]
    pub(crate) fn tell_member(&self, now: MonoTime, id: u32, event: MemberEvent) {
        match event {
            MemberEvent::Call(number, call) => self.send_call(now, id, number, call),
            MemberEvent::Cancel(number) => self.send(data::cancel(id, number)),
            MemberEvent::Credit { number, bytes } => self.send(data::credit(id, number, bytes)),
            MemberEvent::Started => self.send_success(Some(id)),
            MemberEvent::Ended { is_starting, error } => {
                self.on_member_ended(id, is_starting, error)
            }
        }
    }

    fn send(&self, Encoded { header, name, body }: Encoded<'_>) {
        self.socket.send_binary(&header, name, body, None);
    }

    #[inline]
    fn send_call(&self, now: MonoTime, worker: u32, number: u32, call: Arc<Call>) {
        let handler = self.handler();
        let calls = handler.event_loop.core().call_count(self.slot());
        self.set_call_count(calls);
        let has_room = self.socket.unsent_bytes() <= SESSION_UNSENT_BYTES_MAX
            && self.socket.has_room_for(call.body.bytes.len())
            && self.may_have_calls(calls);
        if !has_room {
            let outcome = Some(Outcome::failure(WORKER_BACKLOGGED));
            return handler.with_messaging(|messaging, now| {
                messaging.answer(now, self.member(worker), number, outcome)
            });
        }
        let Encoded { header, name, body } = data::call(worker, number, &call, now);
        let unsent = UnsentCall { worker, number, call: Arc::clone(&call) };
        self.socket.send_binary(&header, name, body, Some(unsent));
    }
}
