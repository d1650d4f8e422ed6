//! A blocking client for the session protocol. It answers WebSocket pings only while it reads;
//! see [`Session::kept_open`].

pub mod calls;
pub mod requests;
pub mod topics;

use std::collections::VecDeque;
use std::io::{self, ErrorKind, Write};
use std::net::TcpStream;
use std::sync::{Arc, Mutex, MutexGuard};
use std::thread;
use std::time::{Duration, Instant};

use queen_runtime::BlockingStream;
use serde_json::{Value, json};
use tungstenite::error::ProtocolError;
use tungstenite::protocol::{Role, WebSocketConfig};
use tungstenite::{Error, Message, WebSocket};

use super::{Broker, Client, Response};
use calls::Frame;

pub const SESSION_PATH: &str = "/api/v1/ephemeral/session";

pub const VERSION: u32 = 2;

/// The broker closes a session with code 1008 after 11 s without input.
const PONG_INTERVAL: Duration = Duration::from_secs(1);

/// The reason that no further frame arrived.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum End {
    /// The code of the broker's close frame.
    Closed(u16),
    /// The connection ended without a close frame.
    Disconnected,
    TimedOut,
}

/// The header of a WebSocket frame, with a mask that leaves the payload unchanged.
pub fn frame_header(first_byte: u8, payload_bytes: usize) -> Vec<u8> {
    let length = match payload_bytes {
        0..126 => vec![0x80 | payload_bytes as u8],
        126..65_536 => [&[0xfe][..], &(payload_bytes as u16).to_be_bytes()].concat(),
        _ => [&[0xff][..], &(payload_bytes as u64).to_be_bytes()].concat(),
    };
    [&[first_byte], &length[..], &[0; 4]].concat()
}

/// A WebSocket frame. `first_byte` has the FIN bit, the reserved bits and the opcode.
pub fn raw_frame(first_byte: u8, payload: impl AsRef<[u8]>) -> Vec<u8> {
    [&frame_header(first_byte, payload.as_ref().len()), payload.as_ref()].concat()
}

/// Each method that waits for a frame leaves the others for later calls.
#[derive(Debug)]
pub struct Session {
    /// Shared with the thread of [`Session::kept_open`].
    socket: Arc<Mutex<WebSocket<BlockingStream>>>,
    controls: VecDeque<Value>,
    data: VecDeque<Frame>,
    timeout: Duration,
    last_id: u32,
}

impl Broker {
    /// Returns a connected session, rotating through the cores.
    #[track_caller]
    pub fn session(&self) -> Session {
        Session::connect(self.client(), json!({}))
    }
}

impl Session {
    /// Runs the WebSocket handshake, with the headers of `client`. The inner error is the
    /// response that rejected it.
    pub fn try_open(client: Client) -> io::Result<Result<Session, Response>> {
        let mut client = client
            .with_header("connection", "Upgrade")
            .with_header("upgrade", "websocket")
            .with_header("sec-websocket-version", "13")
            .with_header("sec-websocket-key", "dGhlIHNhbXBsZSBub25jZQ==");
        client.try_send_raw(&client.request_bytes("GET", SESSION_PATH, None))?;
        let response = client.try_read()?;
        if response.status != 101 {
            return Ok(Err(response));
        }
        // The key and this value are the example in section 1.3 of RFC 6455.
        assert_eq!(response.header("sec-websocket-accept"), Some("s3pPLMBiTxaQ9kYGzzhZRbK+xOo="));
        let timeout = client.stream().read_timeout()?.expect("a read timeout");
        let (stream, received) = client.into_parts();
        let config = WebSocketConfig::default().max_frame_size(None).max_message_size(None);
        let socket = WebSocket::from_partially_read(stream, received, Role::Client, Some(config));
        let socket = Arc::new(Mutex::new(socket));
        let (controls, data) = Default::default();
        Ok(Ok(Session { socket, controls, data, timeout, last_id: 1_000_000 }))
    }

    /// Opens a WebSocket without sending `connect`.
    #[track_caller]
    pub fn open(client: Client) -> Session {
        Session::try_open(client).expect("a response").expect("an upgrade")
    }

    /// Opens a WebSocket and sends `connect` with `fields`, which must succeed.
    #[track_caller]
    pub fn connect(client: Client, mut fields: Value) -> Session {
        let mut session = Session::open(client);
        fields["op"] = json!("connect");
        fields["version"] = json!(VERSION);
        session.expect(200, fields);
        session
    }

    fn socket(&self) -> MutexGuard<'_, WebSocket<BlockingStream>> {
        self.socket.lock().unwrap()
    }

    /// Returns another handle to the connection.
    pub fn stream(&self) -> TcpStream {
        self.socket().get_ref().socket.try_clone().expect("duplicate socket")
    }

    pub fn try_send_raw(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.socket().get_mut().write_all(bytes)
    }

    #[track_caller]
    pub fn send_raw(&mut self, bytes: &[u8]) {
        self.try_send_raw(bytes).expect("send");
    }

    /// Sends a control frame or an array of them as one text message.
    #[track_caller]
    pub fn send(&mut self, frames: Value) {
        let message = Message::text(frames.to_string());
        self.socket().send(message).expect("send");
    }

    /// Keeps the session open without reading from it.
    #[track_caller]
    pub fn send_pong(&mut self) {
        self.send_raw(&raw_frame(0x8a, ""));
    }

    /// Sends pongs in the background until the session is dropped, so that it stays open while the
    /// test waits for something else. A pong can follow any [`Session::send_raw`].
    pub fn kept_open(self) -> Session {
        let socket = Arc::downgrade(&self.socket);
        thread::spawn(move || {
            loop {
                crate::poll::sleep(PONG_INTERVAL);
                let Some(socket) = socket.upgrade() else { return };
                // A test that holds the lock is writing, or answers pings itself.
                let Ok(mut socket) = socket.try_lock() else { continue };
                if socket.get_mut().write_all(&raw_frame(0x8a, "")).is_err() {
                    return;
                }
            }
        });
        self
    }

    /// Reads one WebSocket message, or returns `None` for a ping.
    pub fn read_message(&mut self) -> Result<Option<Message>, End> {
        let message = self.socket().read();
        match message {
            Ok(Message::Close(frame)) => {
                // Sends the answering close frame, if the connection still exists.
                let _ = self.socket().flush();
                Err(End::Closed(frame.map_or(1005, |frame| frame.code.into())))
            }
            Ok(Message::Ping(_)) => Ok(None),
            Ok(message) => Ok(Some(message)),
            Err(Error::Io(err)) if err.kind() == ErrorKind::Interrupted => Ok(None),
            Err(Error::Io(err)) if err.kind() == ErrorKind::WouldBlock => Err(End::TimedOut),
            Err(Error::Io(_) | Error::ConnectionClosed | Error::AlreadyClosed)
            | Err(Error::Protocol(ProtocolError::ResetWithoutClosingHandshake)) => {
                Err(End::Disconnected)
            }
            Err(err) => panic!("the broker violated RFC 6455: {err}"),
        }
    }

    /// Reads until `find` returns a value.
    fn read_until<T>(&mut self, mut find: impl FnMut(&mut Self) -> Option<T>) -> Result<T, End> {
        let deadline = Instant::now() + self.timeout;
        loop {
            if let Some(found) = find(self) {
                return Ok(found);
            }
            // The broker's pings restart the timeout of the socket.
            if Instant::now() > deadline {
                return Err(End::TimedOut);
            }
            match self.read_message()? {
                Some(Message::Text(text)) => {
                    let frames: Vec<Value> = serde_json::from_str(&text).expect("a JSON array");
                    assert!(frames.len() <= 1_000, "{} frames in a message", frames.len());
                    self.controls.extend(frames.into_iter().filter(|frame| frame["op"] != "ping"));
                }
                Some(Message::Binary(bytes)) => self.data.extend(Frame::decode_all(&bytes)),
                _ => {}
            }
        }
    }

    /// Waits for the first control frame that satisfies `is_wanted`, and removes it.
    pub fn try_take(&mut self, is_wanted: impl Fn(&Value) -> bool) -> Result<Value, End> {
        let mut checked = 0;
        self.read_until(|session| remove_first(&mut session.controls, &mut checked, &is_wanted))
    }

    /// Like [`Session::try_take`], for a data frame.
    pub fn try_take_data(&mut self, is_wanted: impl Fn(&Frame) -> bool) -> Result<Frame, End> {
        let mut checked = 0;
        self.read_until(|session| remove_first(&mut session.data, &mut checked, &is_wanted))
    }

    /// Waits for any frame, and removes all that have arrived.
    pub fn try_take_all(&mut self) -> Result<(Vec<Value>, Vec<Frame>), End> {
        self.read_until(|Session { controls, data, .. }| {
            let has_frames = !controls.is_empty() || !data.is_empty();
            has_frames.then(|| (controls.drain(..).collect(), data.drain(..).collect()))
        })
    }

    #[track_caller]
    fn take(&mut self, description: &str, is_wanted: impl Fn(&Value) -> bool) -> Value {
        let taken = self.try_take(is_wanted);
        self.unwrap(description, taken)
    }

    #[track_caller]
    fn unwrap<T>(&self, description: &str, taken: Result<T, End>) -> T {
        match taken {
            Ok(frame) => frame,
            Err(end) => panic!("{end:?} before {description}; unread: {:.2000}", self.unread()),
        }
    }

    fn unread(&self) -> String {
        format!("{} {:?}", Value::from_iter(self.controls.iter().cloned()), self.data)
    }

    fn new_id(&mut self) -> u32 {
        self.last_id += 1;
        self.last_id
    }

    /// Waits for a control frame with this `op`.
    #[track_caller]
    pub fn next(&mut self, op: &str) -> Value {
        self.take(op, |frame| frame["op"] == op)
    }

    #[track_caller]
    pub fn result(&mut self, id: &Value) -> Value {
        self.take(&format!("result {id}"), |frame| frame["op"] == "result" && frame["id"] == *id)
    }

    /// Sends a frame, with a new `id` unless it has one, and returns its result.
    #[track_caller]
    pub fn execute(&mut self, mut frame: Value) -> Value {
        if frame.get("id").is_none() {
            frame["id"] = json!(self.new_id());
        }
        let id = frame["id"].clone();
        self.send(frame);
        self.result(&id)
    }

    /// Like [`Session::execute`], and asserts the status.
    #[track_caller]
    pub fn expect(&mut self, status: u16, frame: Value) -> Value {
        let result = self.execute(frame);
        assert_eq!(result["status"], status, "{result}");
        result
    }

    #[track_caller]
    pub fn expect_error(&mut self, status: u16, code: &str, frame: Value) -> Value {
        let result = self.expect(status, frame);
        assert_eq!(result["code"], code, "{result}");
        assert!(result["error"].as_str().is_some_and(|text| !text.is_empty()), "{result}");
        result
    }

    #[track_caller]
    pub fn ping(&mut self) {
        self.expect(200, json!({"op": "ping"}));
    }

    /// Runs `serve` or `subscribe` with further `fields`, and returns the id of the member.
    #[track_caller]
    fn add_member(&mut self, frame: Value, fields: Value) -> u32 {
        self.expect(200, with(frame, fields))["id"].as_u64().expect("an integer id") as u32
    }

    /// Runs `serve` or `subscribe` frames in few messages, and returns the ids of the members.
    #[track_caller]
    pub fn add_members(&mut self, mut frames: Vec<Value>) -> Vec<u32> {
        let ids = Vec::from_iter(frames.iter().map(|_| self.new_id()));
        frames.iter_mut().zip(&ids).for_each(|(frame, id)| frame["id"] = json!(id));
        for frames in frames.chunks(1_000) {
            self.send(frames.into());
            for _ in frames {
                let result = self.next("result");
                assert_eq!(result["status"], 200, "{result}");
            }
        }
        ids
    }

    /// Asserts that the session is open and that every frame so far has been taken.
    #[track_caller]
    pub fn assert_idle(&mut self) {
        self.ping();
        self.assert_all_read();
    }

    #[track_caller]
    fn assert_all_read(&self) {
        assert!(
            self.controls.is_empty() && self.data.is_empty(),
            "unexpected frames: {:.2000}",
            self.unread()
        );
    }

    /// Reads until the session ends.
    pub fn end(&mut self) -> End {
        self.try_take(|_| false).expect_err("no frame is wanted")
    }

    /// Runs the closing handshake.
    #[track_caller]
    pub fn close(mut self) {
        self.send_raw(&raw_frame(0x88, 1000_u16.to_be_bytes()));
        assert_eq!(self.end(), End::Closed(1000));
    }

    /// Aborts the connection (RST).
    pub fn reset(self) {
        super::client::reset(&self.socket().get_ref().socket);
    }
}

/// Adds `fields` to `object`.
pub fn with(mut object: Value, fields: Value) -> Value {
    for (name, value) in fields.as_object().expect("an object") {
        object[name] = value.clone();
    }
    object
}

/// Skips the `checked` frames that an earlier call has rejected.
fn remove_first<T>(
    frames: &mut VecDeque<T>,
    checked: &mut usize,
    is_wanted: impl Fn(&T) -> bool,
) -> Option<T> {
    let start = std::mem::replace(checked, frames.len());
    frames.remove(start + frames.range(start..).position(is_wanted)?)
}
