//! A broker whose side of the session protocol a test writes.
//!
//! Data frames are JSON objects here too. `op` is the name of the type, and `id`, `member`, `value`,
//! `flags`, `name`, `headers` and `payload` are the fields. In a frame to send, `headers` is text,
//! and the text in `raw` replaces the payload.

use std::collections::VecDeque;
use std::io::{self, Read, Write};
use std::net::{TcpListener, TcpStream};

use tungstenite::{Message, WebSocket};

use super::*;
use crate::support::client::uninterrupted;

pub(super) const MAX_MESSAGE_BYTES: usize = 200_000;
pub(super) const JSON: u8 = 1;
pub(super) const BROADCAST: u8 = 4;
pub(super) const PART: u8 = 8;
pub(super) const TTL: u8 = 16;
pub(super) const TEMPORARY_ERRORS: [(u16, &str); 5] = [
    (503, "owner_moved"),
    (429, "overloaded"),
    (429, "rate_limited"),
    (503, "ephemeral_forward_failed"),
    (503, "ephemeral_unavailable"),
];
/// Numbered from 1.
const TYPES: [&str; 15] = [
    "call",
    "reply",
    "error",
    "failure",
    "end",
    "cancel",
    "recipients",
    "credit",
    "publish",
    "message",
    "gap",
    "request",
    "response",
    "receipt",
    "cancel-request",
];

pub(super) fn encode(frame: &Value) -> Vec<u8> {
    let number = |field| frame[field].as_u64().unwrap_or(0) as usize;
    let [name, headers] = ["name", "headers"].map(|field| frame[field].as_str().unwrap_or(""));
    let raw = frame["raw"].as_str().map(str::to_owned);
    let payload = raw.or_else(|| frame.get("payload").map(Value::to_string));
    let flags = number("flags") as u8 | if payload.is_some() { JSON } else { 0 };
    let payload = payload.unwrap_or_default();
    let kind = 1 + TYPES.iter().position(|name| frame["op"] == *name).unwrap();
    let mut bytes = vec![kind as u8, flags];
    bytes.extend((name.len() as u16).to_le_bytes());
    for word in [number("id"), number("member"), number("value"), headers.len(), payload.len()] {
        bytes.extend((word as u32).to_le_bytes());
    }
    bytes.extend([name, headers, &payload].concat().bytes());
    bytes
}

/// Headers and payloads that are not JSON become `null`.
fn decode(rest: &mut &[u8]) -> Value {
    let mut take = |length: u32| rest.split_off(..length as usize).unwrap();
    let (words, _) = take(24).as_chunks::<4>();
    let [kind, flags, low, high] = words[0];
    let [id, member, value, headers, payload] =
        [1, 2, 3, 4, 5].map(|index| u32::from_le_bytes(words[index]));
    let name = str::from_utf8(take(u16::from_le_bytes([low, high]).into())).unwrap();
    let [headers, payload]: [Value; 2] =
        [headers, payload].map(|length| serde_json::from_slice(take(length)).unwrap_or_default());
    json!({"op": TYPES[usize::from(kind) - 1], "flags": flags, "id": id, "member": member,
        "value": value, "name": name, "headers": headers, "payload": payload})
}

/// Runs `test` with a client in each language and a fake broker of its own.
pub(super) fn each_fake(test: impl Fn(&FakeBroker, &mut Driver) + Sync) {
    each_language(|language| {
        let fake = FakeBroker::start();
        test(&fake, &mut Driver::new(language, json!({"urls": [fake.url]})));
    });
}

/// A connection whose reads do not fail when a signal, such as `SIGCHLD`, interrupts them.
#[derive(Debug)]
pub(super) struct UninterruptedStream(TcpStream);

impl Read for UninterruptedStream {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        uninterrupted(|| self.0.read(buffer))
    }
}

impl Write for UninterruptedStream {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0.write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.0.flush()
    }
}

pub(super) struct FakeBroker {
    listener: TcpListener,
    pub(super) url: String,
}

impl FakeBroker {
    pub(super) fn start() -> FakeBroker {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        listener.set_nonblocking(true).unwrap();
        FakeBroker { url: format!("http://{}", listener.local_addr().unwrap()), listener }
    }

    pub(super) fn accept_connection(&self) -> UninterruptedStream {
        let mut accepted = None;
        eventually_within(DEADLINE, "the client connects", || {
            accepted = self.listener.accept().ok();
            accepted.is_some()
        });
        let (stream, _) = accepted.unwrap();
        stream.set_read_timeout(Some(DEADLINE)).unwrap();
        stream.set_nodelay(true).unwrap();
        UninterruptedStream(stream)
    }

    /// Returns a session and its `connect` frame, which has no result yet.
    pub(super) fn accept_socket(&self) -> (FakeSession, Value) {
        let socket = tungstenite::accept(self.accept_connection()).unwrap();
        let mut session = FakeSession { socket, frames: VecDeque::new(), messages: 0 };
        let connect = session.expect("connect");
        (session, connect)
    }

    /// Returns a session that has connected, and its `connect` frame.
    pub(super) fn accept(&self) -> (FakeSession, Value) {
        let (mut session, connect) = self.accept_socket();
        session.send(json!({"op": "result", "id": connect["id"], "status": 200,
            "maxMessageBytes": MAX_MESSAGE_BYTES, "clockMs": 0}));
        (session, connect)
    }
}

pub(super) struct FakeSession {
    pub(super) socket: WebSocket<UninterruptedStream>,
    /// The unread frames of the last WebSocket message.
    frames: VecDeque<Value>,
    pub(super) messages: usize,
}

impl FakeSession {
    /// Starts a service on "q" with one slot, and returns the `serve` frame.
    pub(super) fn start_service(fake: &FakeBroker, client: &mut Driver) -> (FakeSession, Value) {
        let serving = client.start(command("serve", "q", 1));
        let (mut session, _) = fake.accept();
        let serve = session.accept("serve");
        client.outcome(serving).unwrap();
        (session, serve)
    }

    /// Subscribes to "q", and returns the `subscribe` frame.
    pub(super) fn start_subscriber(fake: &FakeBroker, client: &mut Driver) -> (FakeSession, Value) {
        let subscribing = client.start(command("subscribe", "q", ()).label("ada"));
        let (mut session, _) = fake.accept();
        let subscribe = session.accept("subscribe");
        client.outcome(subscribing).unwrap();
        (session, subscribe)
    }

    pub(super) fn send(&mut self, frame: Value) {
        self.socket.send(Message::text(json!([frame]).to_string())).unwrap();
    }

    pub(super) fn send_data(&mut self, frame: Value) {
        self.socket.send(Message::binary(encode(&frame))).unwrap();
    }

    pub(super) fn confirm(&mut self, frame: &Value) {
        if frame["op"] == "publish" {
            return self.send_data(json!({"op": "reply", "id": frame["id"]}));
        }
        self.send(json!({"op": "result", "id": frame["id"], "status": 200}));
    }

    /// Returns the next frame other than a ping, or `None` once the client has disconnected.
    pub(super) fn receive(&mut self) -> Option<Value> {
        let deadline = std::time::Instant::now() + DEADLINE;
        loop {
            assert!(std::time::Instant::now() < deadline, "the client sends only pings");
            match self.frames.pop_front() {
                Some(frame) if frame["op"] == "ping" => self.confirm(&frame),
                Some(frame) => return Some(frame),
                None => self.read_message()?,
            }
        }
    }

    /// Skips other frames, and leaves the result to the caller.
    pub(super) fn next_ping(&mut self) -> Value {
        loop {
            match self.frames.pop_front() {
                Some(frame) if frame["op"] == "ping" => return frame,
                Some(_) => {}
                None => self.read_message().expect("a ping"),
            }
        }
    }

    fn read_message(&mut self) -> Option<()> {
        let message = match self.socket.read() {
            Ok(message) if !message.is_close() => message,
            end => {
                eprintln!("the session ended after {} messages: {end:?}", self.messages);
                return None;
            }
        };
        assert!(message.len() <= MAX_MESSAGE_BYTES, "{} bytes", message.len());
        match message {
            Message::Text(text) => {
                self.frames = match serde_json::from_str(&text).unwrap() {
                    Value::Array(frames) => frames.into(),
                    frame => [frame].into(),
                };
                assert!(self.frames.len() <= 1000, "{} frames", self.frames.len());
            }
            Message::Binary(bytes) => {
                let mut rest = &bytes[..];
                while !rest.is_empty() {
                    self.frames.push_back(decode(&mut rest));
                }
            }
            _ => return Some(()),
        }
        self.messages += 1;
        Some(())
    }

    /// Returns the next frame with this `op`.
    #[track_caller]
    pub(super) fn expect(&mut self, op: &str) -> Value {
        std::iter::from_fn(|| self.receive()).find(|frame| frame["op"] == op).expect(op)
    }

    /// Confirms and returns the next publish or control frame with this `op`.
    #[track_caller]
    pub(super) fn accept(&mut self, op: &str) -> Value {
        let frame = self.expect(op);
        self.confirm(&frame);
        frame
    }

    /// Gives a worker a call that has 100 s left.
    pub(super) fn assign(&mut self, serve: &Value, id: u32, payload: impl Into<Value>) {
        self.send_data(json!({"op": "call", "id": id, "member": serve["id"], "value": 100_000,
            "payload": payload.into()}));
    }

    pub(super) fn echo(&mut self, call: &Value) {
        self.send_data(json!({"op": "reply", "id": call["id"], "payload": call["payload"]}));
    }

    pub(super) fn fail(&mut self, call: &Value, status: u16, code: &str) {
        let mut payload = json!({"error": "not now", "code": code});
        if code == "ephemeral_forward_failed" {
            payload["reason"] = "not_executed".into();
        }
        self.send_data(json!({"op": "failure", "id": call["id"], "value": status, "name": code,
            "payload": payload}));
    }

    /// Fails a call or publish with each temporary error, and returns its last attempt.
    pub(super) fn expect_resubmitted(&mut self, op: &str) -> Value {
        for (status, code) in TEMPORARY_ERRORS {
            let call = self.expect(op);
            self.fail(&call, status, code);
        }
        self.expect(op)
    }

    pub(super) fn deliver(&mut self, subscribe: &Value, payload: impl ToString) {
        let raw = payload.to_string();
        self.send_data(json!({"op": "message", "member": subscribe["id"], "raw": raw}));
    }

    /// Returns once the client has handled all earlier frames.
    pub(super) fn synchronize(&mut self, client: &mut Driver) {
        let tag = client.start(command("publish", "other", ()));
        self.accept("publish");
        client.outcome(tag).unwrap();
    }
}
