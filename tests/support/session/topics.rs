//! The methods with which tests publish and subscribe.

use serde_json::{Value, json};

use super::calls::{Frame, GAP, JSON, MESSAGE, PUBLISH, REPLY, TTL};
use super::{Session, raw_frame};

/// What a subscriber receives.
#[derive(Clone, Debug, PartialEq)]
pub enum Event {
    Gap,
    Message(Value),
}

impl Frame {
    /// [`Session::call`] gives it an id.
    pub fn publish(queue: &str, payload: impl Into<Value>) -> Frame {
        Frame::publish_text(queue, payload.into().to_string())
    }

    /// Like [`Frame::publish`], for a payload that is encoded already.
    pub fn publish_text(queue: &str, text: impl Into<Vec<u8>>) -> Frame {
        let (name, payload) = (queue.to_owned(), text.into());
        Frame { kind: PUBLISH, flags: JSON, name, payload, ..Frame::default() }
    }

    pub fn with_ttl_ms(self, value: u32) -> Frame {
        Frame { value, ..self }.with_flags(TTL)
    }
}

/// A `subscribe` frame without credit or an id.
pub fn subscribe_frame(queue: &str) -> Value {
    json!({"op": "subscribe", "queue": queue})
}

/// A WebSocket frame that publishes these JSON texts, with ids that count from `first_id`.
pub fn publish_message(
    queue: &str,
    payloads: impl IntoIterator<Item = impl ToString>,
    first_id: u32,
) -> Vec<u8> {
    let frames = (first_id..)
        .zip(payloads)
        .map(|(id, payload)| Frame { id, ..Frame::publish_text(queue, payload.to_string()) });
    raw_frame(0x82, Vec::from_iter(frames.map(|frame| frame.encode())).concat())
}

impl Session {
    #[track_caller]
    pub fn publish(&mut self, queue: &str, payload: impl Into<Value>) {
        self.publish_all(queue, [payload]);
    }

    /// Publishes in one WebSocket message, and waits until all are accepted.
    #[track_caller]
    pub fn publish_all(
        &mut self,
        queue: &str,
        payloads: impl IntoIterator<Item = impl Into<Value>>,
    ) {
        let ids = self.call_all(payloads.into_iter().map(|payload| Frame::publish(queue, payload)));
        self.expect_published(ids);
    }

    #[track_caller]
    pub fn expect_published(&mut self, ids: impl IntoIterator<Item = u32>) {
        for id in ids {
            assert_eq!(self.outcome(id), Frame { kind: REPLY, id, ..Frame::default() });
        }
    }

    /// Subscribes to `queue` with further `fields`, and returns the id of the subscriber.
    #[track_caller]
    pub fn subscribe(&mut self, queue: &str, fields: Value) -> u32 {
        self.add_member(subscribe_frame(queue), fields)
    }

    /// Like [`Session::subscribe`], for `count` subscribers. Returns their ids.
    #[track_caller]
    pub fn subscribe_many(&mut self, queue: &str, credit: u32, count: usize) -> Vec<u32> {
        self.add_members(vec![json!({"op": "subscribe", "queue": queue, "credit": credit}); count])
    }

    /// Watches the members of `queue`, and returns the id of the watcher.
    #[track_caller]
    pub fn watch(&mut self, queue: &str, credit: u32) -> u32 {
        self.add_member(json!({"op": "watch", "queue": queue}), json!({"credit": credit}))
    }

    /// Sends each credit in a frame of its own, all in one message.
    #[track_caller]
    pub fn add_credits(&mut self, member: u32, credits: &[usize]) {
        self.send_data(credits.iter().map(|&credit| Frame::credit(member, credit as u32)));
    }

    #[track_caller]
    pub fn add_credit(&mut self, member: u32, credit: usize) {
        self.add_credits(member, &[credit]);
    }

    /// Ends a subscriber and returns the payloads that no earlier call has returned.
    #[track_caller]
    pub fn unsubscribe(&mut self, member: u32) -> Vec<Value> {
        self.expect(200, json!({"op": "unsubscribe", "member": member}));
        let count = self.data.iter().filter(|it| it.kind == MESSAGE && it.member == member).count();
        self.payloads(member, count)
    }

    #[track_caller]
    pub fn next_event(&mut self, member: u32) -> Event {
        let frame = self.take_data("a message or a gap", |frame| frame.member == member);
        if frame.kind == GAP { Event::Gap } else { Event::Message(frame.json()) }
    }

    /// Waits for a message. Leaves gaps unread.
    #[track_caller]
    pub fn next_message(&mut self, member: u32) -> Frame {
        self.take_data("a message", |frame| frame.kind == MESSAGE && frame.member == member)
    }

    /// Waits for `count` messages. Leaves gaps unread.
    #[track_caller]
    pub fn payloads(&mut self, member: u32, count: usize) -> Vec<Value> {
        (0..count).map(|_| self.next_message(member).json()).collect()
    }

    /// Waits for a gap. Leaves messages unread.
    #[track_caller]
    pub fn expect_gap(&mut self, member: u32) {
        self.take_data("a gap", |frame| frame.kind == GAP && frame.member == member);
    }

    /// Discards the gaps that have been read from the socket.
    pub fn skip_gaps(&mut self) {
        self.data.retain(|frame| frame.kind != GAP);
    }

    /// Like `assert_idle`, after a change of the members, whose gaps can arrive at any time.
    #[track_caller]
    pub fn assert_only_gaps(&mut self) {
        self.ping();
        self.skip_gaps();
        self.assert_all_read();
    }
}
