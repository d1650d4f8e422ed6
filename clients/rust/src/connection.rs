//! Opens a session, and runs the task that does its I/O.

use std::future::pending;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering::Relaxed};

use serde_json::json;
use tokio::time::{Instant, sleep, timeout_at};
use tungstenite::protocol::frame::coding::{Control, OpCode};

use crate::data::{self, CALL, CANCEL, END, ERROR, FAILURE, GAP, MESSAGE, RECIPIENTS, REPLY};
use crate::heartbeat::TICK_INTERVAL;
use crate::outbox::{self, Outgoing};
use crate::session::{Registered, Session, Shared};
use crate::transport::{Broker, Credentials};
use crate::websocket::{self, Reader, Writer, malformed};
use crate::{Error, control};
use queen_wire::UNSUPPORTED_VERSION;

/// See [`Turn`].
const TURN_FRAMES: usize = 32;
const TURN_BYTES: usize = 256 * 1024;
const NORMAL_CLOSURE: u16 = 1000;
const CONNECT_ID: u32 = 0;

/// An event that the task of a session reports.
pub(crate) enum Event<'a> {
    /// Another [`TICK_INTERVAL`] has passed.
    Tick,
    /// The session takes no new work. This is reported once.
    Retired,
    /// A `response` has arrived on this session.
    Response(data::Frame, &'a Arc<Shared>),
    /// The connection has ended. This is the last event.
    Closed { reason: &'a str },
}

/// Runs without the session's lock.
pub(crate) type OnEvent = Box<dyn Fn(Event<'_>) + Send + Sync>;

/// A session whose `connect` has succeeded, and which is not in use yet.
pub(crate) struct Opened {
    shared: Arc<Shared>,
    reader: Reader,
    writer: Writer,
    /// The broker is not a member of its cluster.
    pub(crate) is_detached: bool,
    /// The broker knows `request` frames. An older one would close the session at the first.
    pub(crate) supports_requests: bool,
}

impl Opened {
    /// Returns the session and its task, which the caller must spawn.
    pub(crate) fn start(self, on_event: OnEvent) -> (Session, impl Future<Output = ()>) {
        let Opened { shared, reader, writer, .. } = self;
        let reason = "the client's runtime has shut down".to_owned();
        let connection = Connection { shared: Arc::clone(&shared), on_event, reason };
        (Session(shared), connection.run(reader, writer))
    }
}

pub(crate) enum OpenError {
    /// The broker has refused the handshake, which has no token, or the version of the protocol.
    /// Waiting would not help, but another URL may work.
    Mismatch(Error),
    Other(Error),
}

pub(crate) async fn open(
    broker: &Broker,
    credentials: &Credentials,
    name: Option<&str>,
) -> Result<Opened, OpenError> {
    fn failed(error: impl ToString) -> OpenError {
        OpenError::Other(Error::Unavailable(error.to_string()))
    }
    let shared = Arc::new(Shared::new());
    let stream = broker.connect().await.map_err(failed)?;
    let pinged = Arc::clone(&shared);
    let on_ping =
        move |payload| pinged.send(Outgoing::Message(OpCode::Control(Control::Pong), payload));
    let Credentials { token, tenant } = credentials;
    let url = &broker.session_url;
    let upgraded =
        websocket::open(stream, url, tenant.as_deref(), on_ping).await.map_err(failed)?;
    let (mut reader, mut writer) = upgraded.map_err(|error| match error {
        Error::Rejected { .. } => OpenError::Mismatch(error),
        _ => OpenError::Other(error),
    })?;

    let version = queen_wire::VERSION;
    let connect = json!({
        "op": "connect", "id": CONNECT_ID, "version": version, "token": token, "tenant": tenant,
        "name": name, "library": "queen-rust", "libraryVersion": env!("CARGO_PKG_VERSION"),
    });
    shared.state().clock.on_request(CONNECT_ID, Instant::now());
    outbox::write(&mut vec![Outgoing::control(&connect)], &mut writer).await.map_err(failed)?;
    writer.flush().await.map_err(failed)?;
    reader.next_message().await.map_err(failed)?;
    let text = reader.read_text().await.map_err(failed)?;
    let frames = control::Frame::parse_all(&text).map_err(failed)?;
    if frames.iter().any(|frame| frame.op == "reconnect") {
        return Err(failed("the broker is stopping"));
    }
    let result = frames.into_iter().find(|frame| frame.op == "result");
    let result = result.ok_or_else(|| failed(malformed()))?;
    let is_detached = result.detached;
    // The same release has added both.
    let supports_requests = result.clock_ms.is_some();
    shared.read_clock(&result);
    let max_message_bytes = result.into_connected().map_err(|error| match error.code() {
        UNSUPPORTED_VERSION => OpenError::Mismatch(error),
        _ => OpenError::Other(error),
    })?;
    shared.state().outbox.max_message_bytes = max_message_bytes;
    Ok(Opened { shared, reader, writer, is_detached, supports_requests })
}

/// Dropping it closes the session.
struct Connection {
    shared: Arc<Shared>,
    on_event: OnEvent,
    /// Why the session has ended.
    reason: String,
}

impl Connection {
    async fn run(mut self, reader: Reader, writer: Writer) {
        let seconds_left = Arc::clone(&reader.seconds_left);
        let Err(error) = tokio::select! {
            biased;
            result = self.write(writer) => result,
            result = self.read(reader) => result,
            result = self.detect_silence(&seconds_left) => result,
            result = self.expire_calls() => result,
        };
        self.reason = error.to_string();
        if !self.shared.state().is_dropped {
            tracing::warn!(reason = self.reason, "the session has ended");
        }
    }

    async fn write(&self, mut writer: Writer) -> io::Result<!> {
        let mut batch = Vec::new();
        loop {
            let is_dropped = {
                let mut state = self.shared.state();
                state.take_output(&mut batch);
                state.is_dropped && !state.heartbeat.is_probing()
            };
            if !batch.is_empty() {
                outbox::write(&mut batch, &mut writer).await?;
            } else if is_dropped {
                break;
            } else {
                writer.flush().await?;
                self.shared.has_output.notified().await;
            }
        }
        writer.begin(OpCode::Control(Control::Close), size_of_val(&NORMAL_CLOSURE));
        writer.append(&NORMAL_CLOSURE.to_be_bytes());
        writer.flush().await?;
        // Closing the socket before the broker's close frame arrives could discard unsent data.
        pending().await
    }

    async fn read(&self, mut reader: Reader) -> io::Result<!> {
        let mut turn = Turn::default();
        let mut head = Vec::new();
        loop {
            let is_text = reader.next_message().await?;
            if is_text {
                let text = reader.read_text().await?;
                for frame in control::Frame::parse_all(&text).map_err(|_| malformed())? {
                    self.handle_control(frame);
                    turn.count(0).await;
                }
            }
            while reader.has_more().await? {
                let frame = data::Frame::read(&mut reader, &mut head).await?;
                let bytes = frame.content.payload.len();
                match frame.header.kind {
                    CALL | MESSAGE | GAP => self.shared.on_member_frame(frame),
                    CANCEL => self.shared.on_cancel(frame.header),
                    data::CREDIT => self.shared.on_credit(frame.header),
                    data::RESPONSE => (self.on_event)(Event::Response(frame, &self.shared)),
                    REPLY | ERROR | FAILURE | RECIPIENTS | END => {
                        self.shared.on_caller_frame(frame);
                    }
                    _ => {}
                }
                turn.count(bytes).await;
            }
        }
    }

    fn handle_control(&self, frame: control::Frame<'_>) {
        self.shared.read_clock(&frame);
        match (frame.op, frame.id) {
            ("result", Some(id)) if self.shared.state().heartbeat.on_result(id) => {
                self.shared.has_output.notify_one();
            }
            ("result", Some(_)) => self.shared.on_caller_frame(frame.into_data()),
            ("result", None) => {
                if let Err(error) = frame.into_data().into_outcome() {
                    tracing::warn!(%error, "an operation has failed");
                }
            }
            ("ended", _) => {
                if let Some(Registered { ended: Some(ended), .. }) =
                    self.shared.take_member(frame.member)
                    && let Err(error) = frame.into_data().into_outcome()
                {
                    let _ = ended.send(error);
                }
            }
            ("reconnect", _) => self.retire(),
            ("drained", _) => self.shared.state().is_drained = true,
            _ => {}
        }
    }

    fn retire(&self) {
        if self.shared.retire() {
            (self.on_event)(Event::Retired);
        }
        self.shared.release_waiting_calls();
        self.shared.notify_members();
    }

    /// Counts ticks instead of elapsed time, so that a pause of this process is not a failure.
    async fn detect_silence(&self, seconds_left: &AtomicU32) -> io::Result<!> {
        loop {
            sleep(TICK_INTERVAL).await;
            if seconds_left.fetch_sub(1, Relaxed) == 0 {
                return Err(io::Error::other("the broker does not respond"));
            }
            self.shared.state().tick();
            self.shared.has_output.notify_one();
            (self.on_event)(Event::Tick);
        }
    }

    async fn expire_calls(&self) -> io::Result<!> {
        loop {
            let next_expiry = self.shared.expire(Instant::now());
            let _ = timeout_at(next_expiry, self.shared.has_earlier_deadline.notified()).await;
        }
    }
}

impl Drop for Connection {
    fn drop(&mut self) {
        self.shared.state().is_closed = true;
        self.retire();
        self.shared.clear(&self.reason);
        (self.on_event)(Event::Closed { reason: &self.reason });
    }
}

/// The input that was handled since the task last yielded. Yielding lets the woken callers run and
/// their frames be written, so that the broker works on those while this task handles the next.
#[derive(Default)]
struct Turn {
    frames: usize,
    bytes: usize,
}

impl Turn {
    async fn count(&mut self, bytes: usize) {
        self.frames += 1;
        self.bytes += bytes;
        if self.frames == TURN_FRAMES || self.bytes >= TURN_BYTES {
            *self = Turn::default();
            tokio::task::yield_now().await;
        }
    }
}
