//! The methods with which tests publish and subscribe. Only they know how those frames are encoded.

use serde_json::{Value, json};

use super::{Session, raw_frame, with};
use crate::unique;

/// What a subscriber receives.
#[derive(Clone, Debug, PartialEq)]
pub enum Event {
    Gap,
    /// The payloads of one frame.
    Messages(Vec<Value>),
}

impl Event {
    /// Returns the subscriber and the event, if the frame has one.
    pub fn of(frame: &Value) -> Option<(u32, Event)> {
        let event = match frame["op"].as_str()? {
            "gap" => Event::Gap,
            "messages" => {
                let messages = frame["messages"].as_array().expect("messages");
                Event::Messages(messages.iter().map(|message| message["payload"].clone()).collect())
            }
            _ => return None,
        };
        Some((frame["member"].as_u64().expect("a member") as u32, event))
    }
}

/// A `subscribe` frame with a new name, and without credit or an id.
pub fn subscribe_frame(queue: &str) -> Value {
    json!({"op": "subscribe", "queue": queue, "subscriber": unique("subscriber")})
}

/// A WebSocket frame that publishes these JSON texts. With a `first_id`, each gets a result, and
/// their ids count from that.
pub fn publish_message(
    queue: &str,
    payloads: impl IntoIterator<Item = impl ToString>,
    first_id: Option<u32>,
) -> Vec<u8> {
    let frames = (0..).zip(payloads).map(|(index, payload)| {
        let id = first_id.map(|first| format!(r#""id":{},"#, first + index)).unwrap_or_default();
        format!(r#"{{"op":"publish",{id}"queue":"{queue}","payload":{}}}"#, payload.to_string())
    });
    raw_frame(0x81, format!("[{}]", Vec::from_iter(frames).join(",")))
}

/// A WebSocket frame that adds each of these credits to a subscriber.
pub fn credit_message(member: u32, credits: &[usize]) -> Vec<u8> {
    let frame = |credit| json!({"op": "credit", "member": member, "credit": credit});
    raw_frame(0x81, Value::from_iter(credits.iter().map(frame)).to_string())
}

fn is_for(frame: &Value, op: &str, member: u32) -> bool {
    frame["op"] == op && frame["member"] == member
}

impl Session {
    /// Publishes a message with further `fields`, and returns the result.
    #[track_caller]
    pub fn try_publish(&mut self, queue: &str, payload: impl Into<Value>, fields: Value) -> Value {
        let frame = json!({"op": "publish", "queue": queue, "payload": payload.into()});
        self.execute(with(frame, fields))
    }

    #[track_caller]
    pub fn publish(&mut self, queue: &str, payload: impl Into<Value>) {
        let result = self.try_publish(queue, payload, json!({}));
        assert_eq!(result["status"], 201, "{result}");
    }

    /// Publishes JSON texts in one message. Only a failure gets a result.
    #[track_caller]
    pub fn send_publishes(
        &mut self,
        queue: &str,
        payloads: impl IntoIterator<Item = impl ToString>,
    ) {
        self.send_raw(&publish_message(queue, payloads, None));
    }

    /// Subscribes to `queue` with further `fields`, and returns the id of the subscriber.
    #[track_caller]
    pub fn subscribe(&mut self, queue: &str, fields: Value) -> u32 {
        self.add_member(subscribe_frame(queue), fields)
    }

    /// Sends each credit in a frame of its own, all in one message.
    #[track_caller]
    pub fn add_credits(&mut self, member: u32, credits: &[usize]) {
        self.send_raw(&credit_message(member, credits));
    }

    #[track_caller]
    pub fn add_credit(&mut self, member: u32, credit: usize) {
        self.add_credits(member, &[credit]);
    }

    /// Ends a subscriber and returns the payloads that no earlier call has returned.
    #[track_caller]
    pub fn unsubscribe(&mut self, member: u32) -> Vec<Value> {
        self.expect(200, json!({"op": "unsubscribe", "member": member}));
        let frames = self.controls.iter().filter(|frame| is_for(frame, "messages", member));
        let count = frames.map(|frame| frame["messages"].as_array().map_or(0, Vec::len)).sum();
        self.payloads(member, count)
    }

    #[track_caller]
    pub fn next_event(&mut self, member: u32) -> Event {
        let is_event =
            |frame: &Value| is_for(frame, "gap", member) || is_for(frame, "messages", member);
        Event::of(&self.take("a message or a gap", is_event)).expect("an event").1
    }

    /// Waits for `count` messages, and asserts that their frames have no more. Leaves gaps unread.
    #[track_caller]
    pub fn payloads(&mut self, member: u32, count: usize) -> Vec<Value> {
        let mut payloads = Vec::new();
        while payloads.len() < count {
            let description = format!("message {} of {count}", payloads.len() + 1);
            let frame = self.take(&description, |frame| is_for(frame, "messages", member));
            if let Some((_, Event::Messages(more))) = Event::of(&frame) {
                payloads.extend(more);
            }
        }
        assert_eq!(payloads.len(), count, "too many messages");
        payloads
    }

    /// Waits for a gap. Leaves messages unread.
    #[track_caller]
    pub fn expect_gap(&mut self, member: u32) {
        self.take("a gap", |frame| is_for(frame, "gap", member));
    }

    /// Discards the gaps that have been read from the socket.
    pub fn skip_gaps(&mut self) {
        self.controls.retain(|frame| frame["op"] != "gap");
    }
}
