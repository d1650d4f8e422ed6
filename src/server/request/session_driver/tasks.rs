//! The two tasks of a session. One reads and executes frames, and the other writes.

use std::rc::Rc;
use std::time::Duration;

use super::SessionDriver;
use super::credentials::Credentials;
use super::requests::RequestPause;
use crate::status::Database;
use queen_api::{ApiError, BodyBytes};
use queen_auth::{Principal, SessionToken};
use queen_cluster::JoinState;
use queen_messaging::Departure;
use queen_messaging::api::session::control::{ClientNames, Frame, Operation, decode};
use queen_messaging::api::session::data::{CallFrame, PublishFrame, check_published};
use queen_messaging::api::session::request;
use queen_messaging::api::subscribe::Subscription;
use queen_messaging::session::{Admission, Client, Pause};
use queen_net::websocket::decoder::Payload;
use queen_net::websocket::{CloseReason, Message, ReadEnd, Reader};
use queen_runtime as runtime;
use queen_types::limits::INLINE_BODY_BYTES_MAX;
use queen_types::{TenantId, limits};

/// The control frames that are executed without yielding.
const STEP_FRAMES: usize = 64;

/// The writing task yields after this much work. A write counts as [`STEP_BYTES`].
const TURN_BYTES: usize = 256 * 1024;
const STEP_BYTES: usize = 1024;

/// The verification of a renewed token counts as this many frames of an end user.
const RENEW_FRAMES: u64 = 8;

const BACKPRESSURE_POLL_INTERVAL: Duration = Duration::from_millis(20);

const MALFORMED: CloseReason = CloseReason {
    code: 1007,
    text: "a text message must be a JSON frame, or an array of up to 1000",
};

pub(super) fn start(driver: &Rc<SessionDriver>, credentials: Credentials) {
    driver.running_tasks.set(2);
    runtime::spawn(read(Rc::clone(driver), credentials));
    runtime::spawn(write(Rc::clone(driver)));
}

/// Like [`start`], for an event stream. Its request stands for the frames `connect` and `subscribe`.
pub(super) fn start_stream(
    driver: &Rc<SessionDriver>,
    tenant: TenantId,
    token: Option<SessionToken>,
    subscription: Subscription,
) {
    let names = ClientNames { name: None, library: Some("event-stream".into()), version: None };
    let connected = connect(driver, None, tenant, token, names);
    driver.input(|session, messaging, now| {
        if let Err(err) =
            connected.and_then(|()| session.start_stream(messaging, now, subscription))
        {
            session.fail_stream(messaging, &err.into());
        }
    });
    // The session must know at once whether the broker is still a part of its cluster.
    driver.tick();
    driver.running_tasks.set(2);
    runtime::spawn(wait_for_hangup(Rc::clone(driver)));
    runtime::spawn(write(Rc::clone(driver)));
}

/// The reading task of an event stream, which discards any input.
async fn wait_for_hangup(driver: Rc<SessionDriver>) {
    Reader::default().finish(&driver.socket).await;
    Box::pin(driver.connections.take_socket_turn()).await;
    driver.input(|it, messaging, _| it.abandon(messaging, CloseReason::NORMAL, Departure::Closed));
    finish_task(&driver);
}

fn finish_task(driver: &SessionDriver) {
    driver.running_tasks.update(|count| count - 1);
    if driver.running_tasks.get() == 0 {
        driver.handler().sessions.remove(driver);
    }
}

async fn read(driver: Rc<SessionDriver>, credentials: Credentials) {
    let mut reader = Reader::default();
    let end = loop {
        let bytes_max = match driver.session.borrow().admission() {
            Some(it) => it.message_bytes_max(driver.connections.settings().max_body_bytes) as usize,
            None => limits::UNBUDGETED_BYTES,
        };
        let message = match reader.next(&driver.socket, bytes_max).await {
            Ok(message) => message,
            Err(end) => break end,
        };
        let is_large = message.charge.bytes() > 0;
        if is_large {
            driver.handler().links.forget_delayed_reply();
        }
        let result = if message.payload.is_text {
            // Boxed, to keep the task of an idle session small.
            Box::pin(execute_control(&driver, &credentials, message)).await
        } else {
            execute_data(&driver, message).await
        };
        if let Err(reason) = result {
            break ReadEnd::Failed(reason);
        }
        if is_large {
            Box::pin(wait_for_link(&driver)).await;
        }
    };
    if matches!(end, ReadEnd::Failed(_)) && driver.has_only_requests() {
        // The client still reads, and would not know their outcomes.
        Box::pin(driver.wait_for_running_requests()).await;
    }
    Box::pin(driver.cancel_requests()).await;
    // A worker would meanwhile get calls that it cannot answer.
    if driver.handler().event_loop.core().messaging_ref().workers_of(driver.slot).next().is_none() {
        Box::pin(driver.connections.take_socket_turn()).await;
    }
    driver.input(|session, messaging, _| match end {
        ReadEnd::Closed => session.abandon(messaging, CloseReason::NORMAL, Departure::Requested),
        ReadEnd::Left => session.abandon(messaging, CloseReason::NORMAL, Departure::Closed),
        ReadEnd::Failed(reason) => session.close(messaging, reason),
    });
    Box::pin(reader.finish(&driver.socket)).await;
    Box::pin(driver.finish_writes()).await;
    finish_task(&driver);
}

fn body_of(payload: &Payload) -> BodyBytes<'_> {
    if payload.is_owned {
        BodyBytes::owned(&payload.bytes)
    } else {
        BodyBytes::borrowed(&payload.bytes)
    }
}

/// Waits while earlier frames have caused more work than the core does in one turn.
async fn wait_for_core(driver: &SessionDriver) {
    while driver.handler().event_loop.core().messaging_ref().has_inputs() {
        runtime::yield_now().await;
    }
}

#[inline]
pub(super) fn must_wait(SessionDriver { socket, .. }: &SessionDriver) -> bool {
    socket.has_unread_responses() || socket.is_over_rate()
}

/// Waits until the client has read its responses and is within its rate, while `decoded_bytes` of
/// its input are held. Returns `false` if the connection has ended.
async fn wait_for_client(
    SessionDriver { socket, .. }: &SessionDriver,
    decoded_bytes: usize,
) -> Result<bool, CloseReason> {
    let _charge = socket.hold_user_input(decoded_bytes)?;
    let is_trusted = socket.end_user().is_none();
    socket.wait_until_caught_up(if is_trusted { decoded_bytes } else { 0 }).await?;
    Ok(socket.wait_for_rate().await)
}

pub(super) fn charge_frames(driver: &SessionDriver, frames: u64) {
    if let Some(account) = driver.socket.end_user() {
        account.charge_frames(runtime::now(), frames);
    }
}

/// Waits before a frame that may visit thousands of members.
async fn wait_for_expensive_turn(driver: &SessionDriver) {
    driver.handler().sessions.expensive_turns.take_turn().await;
    driver.socket.excuse_silence();
}

/// Runs a job whose cost is that of parsing `bytes` on another thread.
async fn offload<T: Send + 'static>(
    driver: &SessionDriver,
    bytes: usize,
    job: impl FnOnce() -> T + Send + 'static,
) -> T {
    let tenant = driver.session.borrow().admission().map(|admission| admission.tenant);
    let result = driver.handler().offload.for_bytes(bytes).run(tenant, job).await;
    driver.socket.excuse_silence();
    result
}

async fn execute_data(driver: &SessionDriver, message: Message) -> Result<(), CloseReason> {
    let body = body_of(&message.payload);
    let mut rest = body.text;
    driver.check_token();
    loop {
        if must_wait(driver) && !Box::pin(wait_for_client(driver, 0)).await? {
            return Ok(());
        }
        wait_for_core(driver).await;
        if driver.socket.is_closing() {
            return Ok(());
        }
        driver.require_token()?;
        if request::is_next(rest) && driver.session.borrow().admission().is_some() {
            match driver.execute_requests(&mut rest)? {
                // Answers to pings are behind the rest of a long message.
                RequestPause::EndOfStep => driver.socket.excuse_silence(),
                RequestPause::Backpressure => Box::pin(wait_for_shard(driver)).await,
                RequestPause::Expensive(request) => {
                    Box::pin(driver.start_expensive(*request, &message.payload)).await;
                }
            }
        } else {
            match driver.input(|session, messaging, now| {
                session.execute_data(messaging, now, body, &mut rest)
            })? {
                Pause::EndOfStep => {}
                Pause::Backpressure => Box::pin(wait_for_shard(driver)).await,
                Pause::Broadcast(frame) => Box::pin(broadcast(driver, frame)).await?,
                Pause::LargePublish(frame) => Box::pin(publish_large(driver, frame)).await?,
            }
        }
        if rest.is_empty() {
            return Ok(());
        }
        runtime::yield_now().await;
    }
}

/// Pauses until another shard may have caught up, which output such as a confirmation suggests. The
/// client counts as active meanwhile, so it gets pings, and is not closed for missing their answers.
async fn wait_for_shard(driver: &SessionDriver) {
    driver.written.notified_within(BACKPRESSURE_POLL_INTERVAL).await;
    driver.socket.excuse_silence();
}

/// Pauses a worker whose reply is on a link that is falling behind.
async fn wait_for_link(driver: &SessionDriver) {
    driver.handler().links.wait_for_delayed_reply(|| driver.socket.excuse_silence()).await;
}

async fn broadcast(driver: &SessionDriver, frame: CallFrame<'_>) -> Result<(), CloseReason> {
    wait_for_expensive_turn(driver).await;
    driver.input(|session, messaging, now| {
        session.call(messaging, now, frame)?;
        session.count_calls(messaging);
        Ok(())
    })
}

async fn publish_large(driver: &SessionDriver, frame: PublishFrame<'_>) -> Result<(), CloseReason> {
    let payload = frame.body.bytes.clone();
    let check = offload(driver, payload.len(), move || check_published(&payload)).await;
    driver.input(|session, messaging, now| {
        session.publish(messaging, now, frame, check)?;
        session.count_calls(messaging);
        Ok(())
    })
}

async fn execute_control(
    driver: &SessionDriver,
    credentials: &Credentials,
    message: Message,
) -> Result<(), CloseReason> {
    let handler = driver.handler();
    let text = message.payload.bytes;
    let frames = if text.len() <= INLINE_BODY_BYTES_MAX {
        decode(&text)
    } else {
        offload(driver, text.len(), move || decode(&text)).await
    };
    let frames = frames.map_err(|_| MALFORMED)?;
    charge_frames(driver, frames.is_empty().into());
    driver.check_token();
    let decoded_bytes = frames.len() * size_of::<Frame>();
    for (number, frame) in (1..).zip(frames) {
        if must_wait(driver) && !wait_for_client(driver, decoded_bytes).await? {
            break;
        }
        let is_renewal = matches!(frame.operation, Ok(Operation::Renew { .. }));
        charge_frames(driver, if is_renewal { RENEW_FRAMES } else { 1 });
        if let Ok(Operation::Connect { token: Some(token), .. } | Operation::Renew { token }) =
            &frame.operation
            && let Some(turn) = handler.verifications.defer_token(&handler.router, token.as_bytes())
        {
            driver.socket.wait_for_verification(turn).await;
        }
        if matches!(frame.operation, Ok(Operation::Members { .. } | Operation::Renew { .. })) {
            wait_for_expensive_turn(driver).await;
        }
        wait_for_core(driver).await;
        if driver.socket.is_closing() {
            break;
        }
        driver.require_token()?;
        execute_frame(driver, credentials, frame);
        if number % STEP_FRAMES == 0 {
            runtime::yield_now().await;
        }
    }
    Ok(())
}

/// Passes a control frame to the session, after verifying any token in it.
fn execute_frame(
    driver: &SessionDriver,
    credentials: &Credentials,
    Frame { id, operation }: Frame,
) {
    let execute = |operation| {
        driver.input(|it, messaging, now| it.execute(messaging, now, Frame { id, operation }))
    };
    let has_token = driver.token.borrow().is_some();
    let is_connected = driver.session.borrow().admission().is_some();
    let router = &driver.handler().router;
    let result = match operation {
        Ok(Operation::Connect { token, tenant, is_browser, names }) if !is_connected => {
            if is_browser {
                driver.socket.adapt_to_browser();
            }
            let verified = credentials.connect(router, token.as_deref(), tenant.as_deref());
            verified.and_then(|(tenant, token)| connect(driver, id, tenant, token, *names))
        }
        Ok(Operation::Renew { token }) if has_token => credentials
            .authorize(router, token.as_bytes().into())
            .map(|token| renew(driver, id, token)),
        operation => return execute(operation),
    };
    if let Err(err) = result {
        execute(Err(err));
    }
}

fn connect(
    driver: &SessionDriver,
    id: Option<u32>,
    tenant: TenantId,
    token: Option<SessionToken>,
    names: ClientNames,
) -> Result<(), ApiError> {
    let (handler, now) = (driver.handler(), runtime::now());
    let principal = token.as_ref().map_or(Principal::UNCHECKED, |token| token.principal.clone());
    let client = Client::new(now, driver.socket.client_address(), names);
    let admission =
        Admission::new(now, &handler.sessions.shared.end_users, tenant, principal, client)?;
    driver.socket.admit()?;
    let is_detached = handler.cluster.join_state() != JoinState::Joined
        && handler.status.get().database != Database::Off;
    driver.token.replace(token);
    driver.socket.set_tenant(tenant);
    if let Some(quota) = &admission.quota {
        driver.socket.set_end_user(quota.resources());
    }
    driver.input(|session, _, now| {
        session.sink.calls.set_tenant(tenant);
        let bytes_max = driver.connections.settings().max_body_bytes;
        session.connect(now, id, admission, bytes_max, is_detached);
    });
    Ok(())
}

fn renew(driver: &SessionDriver, id: Option<u32>, token: SessionToken) {
    if driver.input(|session, messaging, _| session.renew(messaging, id, token.principal.clone())) {
        driver.token.replace(Some(token));
    }
}

async fn write(driver: Rc<SessionDriver>) {
    let socket = &driver.socket;
    let mut work_bytes = 0;
    while let Ok(written_bytes) = socket.write_next().await {
        // Otherwise the next iteration does this.
        if written_bytes == 0 || socket.unsent_bytes() > 0 {
            driver
                .session
                .borrow_mut()
                .count_calls(driver.handler().event_loop.core().messaging_ref());
        }
        if driver.unfinished_turn.count(written_bytes) {
            driver.handler().with_messaging(|messaging, now| messaging.end_turn(now, driver.slot));
        }
        work_bytes += STEP_BYTES + written_bytes;
        if written_bytes == 0 {
            if socket.is_closing() {
                break;
            }
            work_bytes = 0;
            driver.written.notify();
            socket.output.notified().await;
        } else if work_bytes >= TURN_BYTES {
            work_bytes = 0;
            runtime::yield_now().await;
        }
    }
    socket.finish_writing();
    // After a failed write, the reading task still executes the frames that have arrived, and then
    // closes the session.
    while !socket.is_closing() {
        socket.stop_waiting_for_output();
        socket.output.notified().await;
    }
    socket.discard_output();
    Box::pin(driver.cancel_requests()).await;
    Box::pin(driver.requeue_unwritten()).await;
    finish_task(&driver);
}
