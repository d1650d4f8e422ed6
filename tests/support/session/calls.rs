//! The data frames of docs/reference/sessions.md, and the methods with which tests call and serve. The
//! encoding shares no code with the broker's.

use std::fmt;

use serde_json::{Value, json};

use super::{Session, raw_frame};

pub const CALL: u8 = 1;
pub const REPLY: u8 = 2;
pub const ERROR: u8 = 3;
pub const FAILURE: u8 = 4;
pub const END: u8 = 5;
pub const CANCEL: u8 = 6;
pub const RECIPIENTS: u8 = 7;
pub const CREDIT: u8 = 8;
pub const PUBLISH: u8 = 9;
pub const MESSAGE: u8 = 10;
pub const GAP: u8 = 11;

pub const JSON: u8 = 1;
pub const WAIT: u8 = 2;
pub const BROADCAST: u8 = 4;
pub const PART: u8 = 8;
pub const TTL: u8 = 16;
pub const OPTIONS: u8 = 64;

pub const HEADER_BYTES: usize = 24;

/// Longer than any test.
pub const TIMEOUT_MS: u32 = 600_000;

#[derive(Clone, Default, PartialEq, Eq)]
pub struct Frame {
    pub kind: u8,
    pub flags: u8,
    pub id: u32,
    pub member: u32,
    pub value: u32,
    /// The start of the name, with the flag [`OPTIONS`].
    pub options: Vec<u8>,
    pub name: String,
    pub headers: Vec<u8>,
    pub payload: Vec<u8>,
}

impl Frame {
    /// A call with a JSON payload. [`Session::call`] gives it an id.
    pub fn call(queue: &str, payload: impl Into<Value>) -> Frame {
        Frame { kind: CALL, name: queue.to_owned(), value: TIMEOUT_MS, ..Frame::default() }
            .with_json(payload)
    }

    pub fn cancel(id: u32) -> Frame {
        Frame { kind: CANCEL, id, ..Frame::default() }
    }

    pub fn credit(member: u32, value: u32) -> Frame {
        Frame { kind: CREDIT, member, value, ..Frame::default() }
    }

    /// An empty frame of a worker about this call.
    pub fn answer(&self, kind: u8) -> Frame {
        Frame { kind, id: self.id, member: self.member, ..Frame::default() }
    }

    pub fn reply(&self, payload: impl Into<Value>) -> Frame {
        self.answer(REPLY).with_json(payload)
    }

    /// A reply with the headers and the payload of this call.
    pub fn echo(&self) -> Frame {
        Frame { kind: REPLY, value: 0, name: String::new(), ..self.clone() }
    }

    pub fn with_flags(self, flags: u8) -> Frame {
        Frame { flags: self.flags | flags, ..self }
    }

    pub fn with_timeout_ms(self, value: u32) -> Frame {
        Frame { value, ..self }
    }

    /// An empty key or a limit of 0 stands for none.
    pub fn with_options(self, routing_key: &str, max_wait_ms: u32) -> Frame {
        let key_bytes = u8::try_from(routing_key.len()).expect("a short key");
        let options =
            [&max_wait_ms.to_le_bytes()[..], &[key_bytes], routing_key.as_bytes()].concat();
        Frame { options, ..self }.with_flags(OPTIONS)
    }

    pub fn with_headers(self, headers: impl Into<Vec<u8>>) -> Frame {
        Frame { headers: headers.into(), ..self }
    }

    pub fn with_json(self, payload: impl Into<Value>) -> Frame {
        self.with_bytes(payload.into().to_string()).with_flags(JSON)
    }

    pub fn with_bytes(self, payload: impl Into<Vec<u8>>) -> Frame {
        Frame { flags: self.flags & !JSON, payload: payload.into(), ..self }
    }

    #[track_caller]
    pub fn json(&self) -> Value {
        assert!(self.flags & JSON != 0, "not JSON: {self:?}");
        serde_json::from_slice(&self.payload).expect("a JSON payload")
    }

    /// Asserts that this is a `failure` with `code`, and returns its JSON error.
    #[track_caller]
    pub fn expect_failure(&self, status: u32, code: &str) -> Value {
        assert_eq!((self.kind, self.value, &*self.name), (FAILURE, status, code), "{self:?}");
        let error = self.json();
        assert!(error["code"] == code && error["error"].is_string(), "{error}");
        error
    }

    pub fn encode(&self) -> Vec<u8> {
        let Frame { kind, flags, id, member, value, options, name, headers, payload } = self;
        let name = [&options[..], name.as_bytes()].concat();
        let [name_low, name_high] = u16::try_from(name.len()).expect("a short name").to_le_bytes();
        let start = u32::from_le_bytes([*kind, *flags, name_low, name_high]);
        let words = [start, *id, *member, *value, headers.len() as u32, payload.len() as u32];
        [words.map(u32::to_le_bytes).as_flattened(), &name, headers, payload].concat()
    }

    pub(super) fn decode_all(mut bytes: &[u8]) -> Vec<Frame> {
        let mut frames = Vec::new();
        while !bytes.is_empty() {
            let mut take = |count: u32| bytes.split_off(..count as usize).expect("a whole frame");
            let [start, id, member, value, headers_bytes, payload_bytes] =
                [(); 6].map(|()| u32::from_le_bytes(take(4).try_into().expect("four bytes")));
            let [kind, flags, ..] = start.to_le_bytes();
            let name = String::from_utf8(take(start >> 16).to_vec()).expect("a UTF-8 name");
            let [headers, payload] =
                [headers_bytes, payload_bytes].map(|count| take(count).to_vec());
            let options = Vec::new();
            frames.push(Frame { kind, flags, id, member, value, options, name, headers, payload });
        }
        frames
    }
}

/// Shows only the start of each field.
impl fmt::Debug for Frame {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Frame { kind, flags, id, member, value, options, name, headers, payload } = self;
        write!(f, "<type {kind}, flags {flags}, id {id}, member {member}, value {value}")?;
        for field in [&[&options[..], name.as_bytes()].concat(), headers, payload] {
            write!(f, ", {:?}", String::from_utf8_lossy(&field[..field.len().min(200)]))?;
        }
        write!(f, ">")
    }
}

impl Session {
    /// Sends data frames as one binary message.
    #[track_caller]
    pub fn send_data(&mut self, frames: impl IntoIterator<Item = Frame>) {
        let bytes = Vec::from_iter(frames.into_iter().map(|frame| frame.encode())).concat();
        // tungstenite would mask the payload under the lock, which holds up `kept_open`.
        self.send_raw(&raw_frame(0x82, bytes));
    }

    #[track_caller]
    pub(super) fn take_data(
        &mut self,
        description: &str,
        is_wanted: impl Fn(&Frame) -> bool,
    ) -> Frame {
        let taken = self.try_take_data(is_wanted);
        self.unwrap(description, taken)
    }

    /// Whether such a frame has been read, and not taken.
    pub fn has_data(&self, is_wanted: impl Fn(&Frame) -> bool) -> bool {
        self.data.iter().any(is_wanted)
    }

    /// Sends a call with a new id, and returns that.
    #[track_caller]
    pub fn call(&mut self, call: Frame) -> u32 {
        self.call_all([call])[0]
    }

    /// Like [`Session::call`], for several calls in one message.
    #[track_caller]
    pub fn call_all(&mut self, calls: impl IntoIterator<Item = Frame>) -> Vec<u32> {
        let calls =
            Vec::from_iter(calls.into_iter().map(|call| Frame { id: self.new_id(), ..call }));
        let ids = calls.iter().map(|call| call.id).collect();
        self.send_data(calls);
        ids
    }

    /// Waits for the next frame about the session's own call `id`.
    #[track_caller]
    pub fn outcome(&mut self, id: u32) -> Frame {
        self.take_data(&format!("the outcome of {id}"), |frame| frame.member == 0 && frame.id == id)
    }

    /// Like [`Session::outcome`], if the broker has sent that frame already.
    #[track_caller]
    pub fn received_outcome(&mut self, id: u32) -> Option<Frame> {
        self.ping();
        self.data.iter().any(|frame| frame.member == 0 && frame.id == id).then(|| self.outcome(id))
    }

    /// Sends a call and waits for its outcome.
    #[track_caller]
    pub fn request(&mut self, call: Frame) -> Frame {
        let id = self.call(call);
        self.outcome(id)
    }

    /// Waits for the reply to the call `id`, and returns its JSON payload.
    #[track_caller]
    pub fn reply(&mut self, id: u32) -> Value {
        let reply = self.outcome(id);
        assert_eq!((reply.kind, reply.flags), (REPLY, JSON), "{reply:?}");
        reply.json()
    }

    /// Registers a worker with one slot and further `fields`, and returns its id.
    #[track_caller]
    pub fn serve(&mut self, queue: &str, fields: Value) -> u32 {
        self.add_member(json!({"op": "serve", "queue": queue, "slots": 1}), fields)
    }

    #[track_caller]
    pub fn unserve(&mut self, member: u32) {
        self.expect(200, json!({"op": "unserve", "member": member}));
    }

    /// Waits for a call to one of the session's workers.
    #[track_caller]
    pub fn next_call(&mut self) -> Frame {
        self.take_data("a call", |frame| frame.kind == CALL)
    }

    /// Takes the calls that the broker has sent so far.
    #[track_caller]
    pub fn received_calls(&mut self) -> Vec<Frame> {
        self.ping();
        let count = self.data.iter().filter(|frame| frame.kind == CALL).count();
        (0..count).map(|_| self.next_call()).collect()
    }

    /// Replies to the next call with its own payload, and returns the call.
    #[track_caller]
    pub fn echo(&mut self) -> Frame {
        let call = self.next_call();
        self.send_data([call.echo()]);
        call
    }

    /// Waits until a call that a worker has received is cancelled.
    #[track_caller]
    pub fn expect_cancel(&mut self, call: &Frame) {
        let cancel = call.answer(CANCEL);
        self.take_data("a cancellation", |frame| *frame == cancel);
    }
}
