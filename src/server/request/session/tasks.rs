//! The two tasks of a session. One reads and executes frames; the other renews subscriptions and
//! writes.

use std::rc::Rc;

use super::Session;
use crate::request::offload::INLINE_BODY_BYTES_MAX;
use queen_api::BodyBytes;
use queen_ephemeral::api::session::control::{Frame, Operation, decode};
use queen_ephemeral::messaging::Departure;
use queen_ephemeral::types::Command;
use queen_net::websocket::decoder::Payload;
use queen_net::websocket::{CloseReason, Message, ReadEnd, Reader};
use queen_runtime as runtime;
use queen_types::limits;

/// Reading pauses while this many operations wait for other cores, so that one session does not
/// fill the channels to them.
const LOCAL_OPERATIONS_MAX: usize = 256;

/// Reading yields after this many `subscribe` frames of one message. Each may add a group to
/// hundreds of partitions.
const SUBSCRIBES_STEP_MAX: usize = 8;

/// Subscriptions are not renewed while this much output is unsent.
const RENEW_BELOW_BYTES: usize = 1 << 20;

/// The writing task yields after this much work. A write or a pop counts as [`STEP_BYTES`].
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
            Some(_) => session.connections.settings().max_body_bytes as usize,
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

async fn execute_data(session: &Session, message: Message) -> Result<(), CloseReason> {
    let body = body_of(&message.payload);
    let mut rest = body.text;
    session.check_token();
    loop {
        if session.socket.has_unread_responses() {
            Box::pin(session.socket.wait_until_caught_up(0)).await?;
        }
        // Earlier frames have caused more work than the core does in one turn.
        while session.handler().event_loop.core().messaging_ref().has_inputs() {
            runtime::yield_now().await;
        }
        if session.socket.is_closing() {
            return Ok(());
        }
        session.execute_data(body, &mut rest)?;
        if rest.is_empty() {
            return Ok(());
        }
        runtime::yield_now().await;
    }
}

async fn execute_control(
    session: &Rc<Session>,
    Message { payload, charge }: Message,
) -> Result<(), CloseReason> {
    let handler = session.handler();
    let message_bytes = payload.bytes.len();
    let frames = if message_bytes <= INLINE_BODY_BYTES_MAX {
        decode(body_of(&payload))
    } else {
        let job = move || decode(body_of(&payload));
        let tenant = session.identity.borrow().as_ref().map(|identity| identity.tenant);
        let frames = handler.offload.for_bytes(message_bytes).run(tenant, job).await;
        session.socket.excuse_silence();
        frames
    };
    let frames = frames.map_err(|_| MALFORMED)?;
    session.check_token();
    let decoded_bytes = frames.len() * size_of::<Frame>();
    // The request budget counts a large message.
    let frame_bytes = message_bytes.min(limits::UNBUDGETED_BYTES) / frames.len().max(1);
    let mut subscribes = 0;
    for frame in frames {
        let operations_max =
            if session.socket.allows_pipelining() { LOCAL_OPERATIONS_MAX } else { 0 };
        session.pending.wait_for_local(operations_max).await;
        if session.socket.has_unread_responses() {
            Box::pin(session.socket.wait_until_caught_up(decoded_bytes)).await?;
        }
        if let Ok(Operation::Connect { token: Some(token), .. } | Operation::Renew { token }) =
            &frame.operation
            && let Some(turn) = handler.verifications.defer_token(&handler.router, token.as_bytes())
        {
            turn.await;
        }
        if session.socket.is_closing() {
            break;
        }
        let is_listing = matches!(frame.operation, Ok(Operation::Command(Command::Members(_))));
        subscribes += usize::from(matches!(frame.operation, Ok(Operation::Subscribe { .. })));
        session.execute(frame, frame_bytes);
        // A page can be a megabyte, and a message can ask for a thousand.
        if is_listing || subscribes == SUBSCRIBES_STEP_MAX {
            subscribes = 0;
            runtime::yield_now().await;
        }
    }
    if charge.bytes() > 0 {
        // The payloads count against the request budget until they are stored.
        session.pending.wait_for_local(0).await;
    }
    Ok(())
}

/// Decides whether to renew subscriptions before or after a write.
///
/// In a burst, renewing first adds the waiting messages to the same write. Otherwise it only delays
/// the write, and those of all other sessions that the same push has woken.
#[derive(Default)]
struct RenewalOrder {
    is_burst: bool,
    /// Whether the renewals since the task last slept have found messages, if there were any.
    found_messages: Option<bool>,
}

impl RenewalOrder {
    fn record(&mut self, found_messages: bool) {
        *self.found_messages.get_or_insert(false) |= found_messages;
    }

    /// Called when the task wakes. Returns whether to write first.
    fn on_wake(&mut self) -> bool {
        self.is_burst = self.found_messages.take().unwrap_or(self.is_burst);
        !self.is_burst
    }
}

async fn write(session: Rc<Session>) {
    let socket = &session.socket;
    let mut work_bytes = 0;
    let mut order = RenewalOrder::default();
    let mut writes_first = false;
    loop {
        while !writes_first && work_bytes < TURN_BYTES && !socket.is_backlogged(RENEW_BELOW_BYTES) {
            let Some(subscription) = session.subscriptions.borrow_mut().next_due() else {
                break;
            };
            let unsent_bytes = socket.unsent_bytes();
            session.renew(subscription);
            order.record(socket.unsent_bytes() > unsent_bytes);
            work_bytes += STEP_BYTES;
        }
        let Ok(written_bytes) = socket.write_next().await else {
            break;
        };
        session.count_calls();
        work_bytes += STEP_BYTES + written_bytes;
        if std::mem::take(&mut writes_first) || work_bytes >= TURN_BYTES {
            work_bytes = 0;
            runtime::yield_now().await;
        } else if written_bytes == 0 {
            if socket.is_closing() {
                break;
            }
            work_bytes = 0;
            socket.output.notified().await;
            writes_first = order.on_wake()
                && socket.unsent_bytes() > 0
                && session.subscriptions.borrow().has_due();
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
