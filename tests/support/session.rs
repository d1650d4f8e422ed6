//! A blocking client for the session protocol. It answers WebSocket pings only while it reads.

use std::collections::VecDeque;
use std::io::{self, ErrorKind, Write};
use std::net::TcpStream;
use std::time::{Duration, Instant};

use queen_runtime::BlockingStream;
use serde_json::{Value, json};
use tungstenite::error::ProtocolError;
use tungstenite::protocol::{Role, WebSocketConfig};
use tungstenite::{Error, Message, WebSocket};

use super::{Broker, Client, Response};

pub const SESSION_PATH: &str = "/api/v1/ephemeral/session";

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
    socket: WebSocket<BlockingStream>,
    frames: VecDeque<Value>,
    timeout: Duration,
    last_id: u64,
    /// Empty until `connect` has succeeded.
    pub reply_to: String,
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
        let frames = VecDeque::new();
        Ok(Ok(Session { socket, frames, timeout, last_id: 1_000_000, reply_to: String::new() }))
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
        let result = session.expect(200, fields);
        session.reply_to = result["replyTo"].as_str().expect("replyTo").to_owned();
        session
    }

    pub fn stream(&self) -> &TcpStream {
        &self.socket.get_ref().socket
    }

    pub fn try_send_raw(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.socket.get_mut().write_all(bytes)
    }

    #[track_caller]
    pub fn send_raw(&mut self, bytes: &[u8]) {
        self.try_send_raw(bytes).expect("send");
    }

    /// Sends a frame or an array of frames as one text message.
    #[track_caller]
    pub fn send(&mut self, frames: Value) {
        let message = Message::text(frames.to_string());
        self.socket.send(message).expect("send");
    }

    /// Reads one WebSocket message, or returns `None` for a ping.
    pub fn read_message(&mut self) -> Result<Option<Message>, End> {
        match self.socket.read() {
            Ok(Message::Close(frame)) => {
                // Sends the answering close frame, if the connection still exists.
                let _ = self.socket.flush();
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

    /// Waits for the first frame that satisfies `is_wanted`, and removes it.
    pub fn try_take(&mut self, is_wanted: impl Fn(&Value) -> bool) -> Result<Value, End> {
        let deadline = Instant::now() + self.timeout;
        let mut checked = 0;
        loop {
            if let Some(offset) = self.frames.range(checked..).position(&is_wanted) {
                return Ok(self.frames.remove(checked + offset).expect("a valid index"));
            }
            checked = self.frames.len();
            // The broker's pings restart the timeout of the socket.
            if Instant::now() > deadline {
                return Err(End::TimedOut);
            }
            match self.read_message()? {
                Some(Message::Text(text)) => {
                    let frames: Vec<Value> = serde_json::from_str(&text).expect("a JSON array");
                    assert!(frames.len() <= 1_000, "{} frames in a message", frames.len());
                    self.frames.extend(frames);
                }
                Some(Message::Binary(_)) => panic!("a binary message"),
                _ => {}
            }
        }
    }

    #[track_caller]
    fn take(&mut self, description: &str, is_wanted: impl Fn(&Value) -> bool) -> Value {
        match self.try_take(is_wanted) {
            Ok(frame) => frame,
            Err(end) => panic!("{end:?} before {description}; unread: {:.2000}", self.unread()),
        }
    }

    fn unread(&self) -> String {
        Value::from_iter(self.frames.iter().cloned()).to_string()
    }

    /// Waits for a frame with this `op`.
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
    pub fn call(&mut self, mut frame: Value) -> Value {
        if frame.get("id").is_none() {
            self.last_id += 1;
            frame["id"] = json!(self.last_id);
        }
        let id = frame["id"].clone();
        self.send(frame);
        self.result(&id)
    }

    /// Like [`Session::call`], and asserts the status.
    #[track_caller]
    pub fn expect(&mut self, status: u16, frame: Value) -> Value {
        let result = self.call(frame);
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

    /// Subscribes to `queue` with further `fields`, and returns the id of the subscription.
    #[track_caller]
    pub fn subscribe(&mut self, queue: &str, mut fields: Value) -> u64 {
        fields["op"] = json!("subscribe");
        fields["queue"] = json!(queue);
        self.expect(200, fields)["id"].as_u64().expect("an integer id")
    }

    #[track_caller]
    pub fn add_credit(&mut self, subscription: u64, credit: usize) {
        self.send(json!({"op": "credit", "subscription": subscription, "credit": credit}));
    }

    /// Ends a subscription and returns the messages that no earlier call has returned.
    #[track_caller]
    pub fn unsubscribe(&mut self, subscription: u64) -> Vec<Value> {
        self.expect(200, json!({"op": "unsubscribe", "subscription": subscription}));
        let frames = self.frames.iter().filter(|frame| is_delivery(frame, subscription));
        let count = frames.map(|frame| frame["messages"].as_array().map_or(0, Vec::len)).sum();
        self.messages(subscription, count)
    }

    /// Waits for `count` messages, and asserts that their frames have no more.
    #[track_caller]
    pub fn messages(&mut self, subscription: u64, count: usize) -> Vec<Value> {
        let mut messages = Vec::new();
        while messages.len() < count {
            let description = format!("message {} of {count}", messages.len() + 1);
            let mut frame = self.take(&description, |frame| is_delivery(frame, subscription));
            messages.append(frame["messages"].as_array_mut().expect("messages"));
        }
        assert_eq!(messages.len(), count, "too many messages");
        messages
    }

    /// The payloads of [`Session::messages`].
    #[track_caller]
    pub fn payloads(&mut self, subscription: u64, count: usize) -> Vec<Value> {
        let messages = self.messages(subscription, count);
        messages.into_iter().map(|mut message| message["payload"].take()).collect()
    }

    /// Waits for a reply and returns its payload.
    #[track_caller]
    pub fn reply(&mut self) -> Value {
        self.next("reply")["payload"].take()
    }

    /// Asserts that the session is open and that every frame so far has been taken.
    #[track_caller]
    pub fn assert_idle(&mut self) {
        self.ping();
        assert!(self.frames.is_empty(), "unexpected frames: {:.2000}", self.unread());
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
        socket2::SockRef::from(self.stream()).set_linger(Some(Duration::ZERO)).expect("configure");
    }
}

fn is_delivery(frame: &Value, subscription: u64) -> bool {
    frame["op"] == "messages" && frame["subscription"] == subscription
}
