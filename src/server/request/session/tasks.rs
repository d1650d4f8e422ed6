//! The two tasks of a session. One reads and executes frames, and the other writes.

use std::rc::Rc;

use super::Session;
use super::calls::Pause;
use crate::request::offload::INLINE_BODY_BYTES_MAX;
use queen_api::BodyBytes;
use queen_ephemeral::api::session::control::{Frame, Operation, decode};
use queen_ephemeral::api::session::data::{CallFrame, check_published};
use queen_ephemeral::messaging::Departure;
use queen_net::websocket::decoder::Payload;
use queen_net::websocket::{CloseReason, Message, ReadEnd, Reader};
use queen_runtime as runtime;
use queen_types::limits;

/// The control frames that are executed without yielding.
const STEP_FRAMES: usize = 64;

/// The writing task yields after this much work. A write counts as [`STEP_BYTES`].
const TURN_BYTES: usize = 256 * 1024;
const STEP_BYTES: usize = 1024;

const MALFORMED: CloseReason = CloseReason {
    code: 1007,
    text: "a text message must be a JSON frame, or an array of up to 1000",
};

pub(super) fn start(session: &Rc<Session>) {
    session.running_tasks.set(2);
    runtime::spawn(read(Rc::clone(session)));
    runtime::spawn(write(Rc::clone(session)));
}

fn finish_task(session: &Session) {
    session.running_tasks.update(|count| count - 1);
    if session.running_tasks.get() == 0 {
        session.handler().sessions.remove(session);
    }
}

async fn read(session: Rc<Session>) {
    let mut reader = Reader::default();
    let end = loop {
        let bytes_max = match *session.identity.borrow() {
            Some(_) => session.message_bytes_max() as usize,
            None => limits::UNBUDGETED_BYTES,
        };
        let message = match reader.next(&session.socket, bytes_max).await {
            Ok(message) => message,
            Err(end) => break end,
        };
        let result = if message.payload.is_text {
            // Boxed, to keep the task of an idle session small.
            Box::pin(execute_control(&session, message)).await
        } else {
            execute_data(&session, message).await
        };
        if let Err(reason) = result {
            break ReadEnd::Failed(reason);
        }
    };
    match end {
        ReadEnd::Closed => session.abandon(CloseReason::NORMAL, Departure::Requested),
        ReadEnd::Left => session.abandon(CloseReason::NORMAL, Departure::Closed),
        ReadEnd::Failed(reason) => session.close(reason),
    }
    Box::pin(reader.finish(&session.socket)).await;
    finish_task(&session);
}

fn body_of(payload: &Payload) -> BodyBytes<'_> {
    if payload.is_owned {
        BodyBytes::owned(&payload.bytes)
    } else {
        BodyBytes::borrowed(&payload.bytes)
    }
}

/// Waits while earlier frames have caused more work than the core does in one turn.
async fn wait_for_core(session: &Session) {
    while session.handler().event_loop.core().messaging_ref().has_inputs() {
        runtime::yield_now().await;
    }
}

/// Waits before a frame that may visit thousands of members.
async fn wait_for_expensive_turn(session: &Session) {
    session.handler().sessions.expensive_turns.take_turn().await;
    session.socket.excuse_silence();
}

/// Runs a job whose cost is that of parsing `bytes` on another thread.
async fn offload<T: Send + 'static>(
    session: &Session,
    bytes: usize,
    job: impl FnOnce() -> T + Send + 'static,
) -> T {
    let tenant = session.identity.borrow().as_ref().map(|identity| identity.tenant);
    let result = session.handler().offload.for_bytes(bytes).run(tenant, job).await;
    session.socket.excuse_silence();
    result
}

async fn execute_data(session: &Session, message: Message) -> Result<(), CloseReason> {
    let body = body_of(&message.payload);
    let mut rest = body.text;
    session.check_token();
    loop {
        if session.socket.has_unread_responses() {
            Box::pin(session.socket.wait_until_caught_up(0)).await?;
        }
        wait_for_core(session).await;
        if session.socket.is_closing() {
            return Ok(());
        }
        match session.execute_data(body, &mut rest)? {
            Pause::EndOfStep => {}
            Pause::Broadcast(frame) => Box::pin(broadcast(session, frame)).await?,
            Pause::LargePublish(frame) => Box::pin(publish_large(session, frame)).await?,
        }
        if rest.is_empty() {
            return Ok(());
        }
        runtime::yield_now().await;
    }
}

async fn broadcast(session: &Session, frame: CallFrame<'_>) -> Result<(), CloseReason> {
    wait_for_expensive_turn(session).await;
    session.execute_checked(frame, Ok(()))
}

async fn publish_large(session: &Session, frame: CallFrame<'_>) -> Result<(), CloseReason> {
    let payload = frame.published().cloned().unwrap_or_default();
    let check = offload(session, payload.len(), move || check_published(&payload)).await;
    session.execute_checked(frame, check)
}

async fn execute_control(session: &Session, message: Message) -> Result<(), CloseReason> {
    let handler = session.handler();
    let text = message.payload.bytes;
    let frames = if text.len() <= INLINE_BODY_BYTES_MAX {
        decode(&text)
    } else {
        offload(session, text.len(), move || decode(&text)).await
    };
    let frames = frames.map_err(|_| MALFORMED)?;
    session.check_token();
    let decoded_bytes = frames.len() * size_of::<Frame>();
    for (number, frame) in (1..).zip(frames) {
        if session.socket.has_unread_responses() {
            session.socket.wait_until_caught_up(decoded_bytes).await?;
        }
        if let Ok(Operation::Connect { token: Some(token), .. } | Operation::Renew { token }) =
            &frame.operation
            && let Some(turn) = handler.verifications.defer_token(&handler.router, token.as_bytes())
        {
            turn.await;
        }
        if matches!(frame.operation, Ok(Operation::Members { .. } | Operation::Renew { .. })) {
            wait_for_expensive_turn(session).await;
        }
        wait_for_core(session).await;
        if session.socket.is_closing() {
            break;
        }
        session.execute(frame);
        if number % STEP_FRAMES == 0 {
            runtime::yield_now().await;
        }
    }
    Ok(())
}

async fn write(session: Rc<Session>) {
    let socket = &session.socket;
    let mut work_bytes = 0;
    while let Ok(written_bytes) = socket.write_next().await {
        session.count_calls();
        if session.unfinished_turn.count(written_bytes) {
            session
                .handler()
                .with_messaging(|messaging, now| messaging.end_turn(now, session.slot()));
        }
        work_bytes += STEP_BYTES + written_bytes;
        if written_bytes == 0 {
            if socket.is_closing() {
                break;
            }
            work_bytes = 0;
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
    finish_task(&session);
}
