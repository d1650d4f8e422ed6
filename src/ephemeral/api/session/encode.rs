//! Encodes the frames that the broker sends, and the commands that a session forwards to the broker
//! that owns their queue.

use bytes::{BufMut, Bytes, BytesMut};

use super::Echo;
use crate::api::{Response, ack, members, pop, push};
use crate::types::{Ack, AckStatus, Command, Delivered, Pop, Popped, Position, Push, Reply};
use queen_api::write_json::{escape, put, put_flag, put_hex, put_member, put_number, put_text};
use queen_api::{ApiError, write_json_response};
use queen_http::ResponseStyle;
use queen_types::{DEFAULT_PARTITION, MonoTime, ReplyAddress};

pub const RECONNECT: &str = r#"{"op":"reconnect"}"#;

/// What a session needs to know about the reply to a subscription's pop.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Batch {
    pub count: u32,
    /// See [`Popped::position`].
    pub position: Option<Position>,
    pub has_gap: bool,
}

impl Batch {
    #[inline]
    pub fn of(popped: &Popped) -> Batch {
        let count = Delivered::without_gap(&popped.messages).len() as u32;
        Batch { count, position: popped.position, has_gap: popped.has_gap() }
    }

    /// Reads the start of a body from [`forwarded_messages`].
    pub fn of_forwarded(body: &[u8]) -> Option<Batch> {
        let mut members = str::from_utf8(&body[..messages_start(body)?]).ok()?.split(',');
        let count = members.next()?.strip_prefix("{\"count\":")?.parse().ok()?;
        let position = members.next().and_then(|member| member.strip_prefix("\"position\":"));
        let position = position.and_then(|text| Position::parse(text.trim_matches('"')));
        Some(Batch { count, position, has_gap: members.next() == Some("\"gap\":true") })
    }
}

/// Appends a successful result that has no other fields.
pub fn success(echo: &Echo<'_>, out: &mut BytesMut) {
    begin_result(echo, 200, out);
    put(out, "}");
}

pub fn connected(echo: &Echo<'_>, address: ReplyAddress, bytes_max: u64, out: &mut BytesMut) {
    begin_result(echo, 200, out);
    put(out, ",\"replyTo\":");
    put_text(out, &address.to_string());
    put_member(out, "maxMessageBytes", bytes_max);
    put(out, "}");
}

/// Appends the result of a push, an ack or a listing of members.
pub fn response(echo: &Echo<'_>, response: &Response<'_>, out: &mut BytesMut) {
    match response {
        Response::Pushed(pushed) => result(echo, 201, out, |out| push::write_body(pushed, out)),
        Response::Acked(acks, outcomes) => {
            result(echo, 200, out, |out| ack::write_body(acks, outcomes, out));
        }
        Response::Admin(admin) => match &**admin {
            (Command::Members(list), Reply::Members(page)) => {
                result(echo, 200, out, |out| members::write_body(list, page, out));
            }
            _ => success(echo, out),
        },
        Response::Rejected(err) => failure(echo, &err.clone().into(), out),
        _ => success(echo, out),
    }
}

pub fn failure(echo: &Echo<'_>, err: &ApiError, out: &mut BytesMut) {
    result(echo, err.status(), out, |out| err.write_embedded(out));
}

/// Appends a result with the members of the object that `write_body` appends.
pub fn result(
    echo: &Echo<'_>,
    status: u16,
    out: &mut BytesMut,
    write_body: impl FnOnce(&mut BytesMut),
) {
    begin_result(echo, status, out);
    merge_object(out, write_body);
}

/// Appends an `ended` frame. `error` is the body of an error response.
pub fn ended(subscription: u64, status: u16, error: &[u8], out: &mut BytesMut) {
    put(out, "{\"op\":\"ended\"");
    put_member(out, "subscription", subscription);
    put_member(out, "status", status.into());
    merge_object(out, |out| out.put_slice(error));
}

fn begin_result(echo: &Echo<'_>, status: u16, out: &mut BytesMut) {
    put(out, "{\"op\":\"result\",\"id\":");
    put(out, echo.id.as_deref().unwrap_or("null"));
    if let Some(queue) = echo.queue.as_ref().filter(|_| status >= 400) {
        put(out, ",\"queue\":");
        put_text(out, queue);
    }
    put_member(out, "status", status.into());
}

/// Ends an object with the members of the one that `write_object` appends.
fn merge_object(out: &mut BytesMut, write_object: impl FnOnce(&mut BytesMut)) {
    let start = out.len();
    write_object(out);
    match out.get_mut(start) {
        Some(brace) => *brace = b',',
        None => put(out, "}"),
    }
}

/// Appends a `reply` frame. `put_payload` appends a payload, so that a large one need not be copied.
pub fn reply(payload: &Bytes, out: &mut BytesMut, put_payload: impl FnOnce(&mut BytesMut, &Bytes)) {
    put(out, "{\"op\":\"reply\",\"payload\":");
    put_payload(out, payload);
    put(out, "}");
}

pub fn gap(subscription: u64, out: &mut BytesMut) {
    put(out, "{\"op\":\"gap\"");
    put_member(out, "subscription", subscription);
    put(out, "}");
}

/// Appends the start of a `messages` frame. Its end comes from [`end_messages`] or [`forwarded_end`].
pub fn begin_messages(subscription: u64, out: &mut BytesMut) {
    put(out, "{\"op\":\"messages\",\"subscription\":");
    put_number(out, subscription);
}

pub fn end_messages(
    popped: &Popped,
    now: MonoTime,
    out: &mut BytesMut,
    mut put_payload: impl FnMut(&mut BytesMut, &Bytes),
) {
    put(out, ",\"messages\":[");
    for (index, message) in Delivered::without_gap(&popped.messages).iter().enumerate() {
        put(out, if index > 0 { ",{\"payload\":" } else { "{\"payload\":" });
        put_payload(out, &message.payload);
        if &*message.partition != DEFAULT_PARTITION {
            put(out, ",\"partition\":");
            put_text(out, &message.partition);
        }
        if message.expires_at != MonoTime::NEVER {
            put_member(out, "ttlMs", message.expires_at.since(now).as_millis() as u64);
        }
        if !popped.auto_ack {
            // See `MessageId`.
            put(out, ",\"id\":\"e:");
            put_hex(out, popped.incarnation.0);
            put(out, ":");
            put(out, &escape(&message.partition));
            put(out, ":");
            put_number(out, message.sequence);
            put(out, "\"");
            put_member(out, "attempts", message.attempts.into());
        }
        put(out, "}");
    }
    put(out, "]}");
}

/// Appends the HTTP response to the pop of a subscription on another broker, which can pass it on
/// without parsing the messages.
pub fn forwarded_messages(
    popped: &Popped,
    now: MonoTime,
    style: ResponseStyle,
    out: &mut BytesMut,
) {
    write_json_response(200, style, out, |out| {
        put(out, "{\"count\":");
        put_number(out, Batch::of(popped).count.into());
        pop::put_subscriber_fields(popped, out);
        end_messages(popped, now, out, |out, payload| out.put_slice(payload));
    });
}

/// Returns the end of the `messages` frame for a body from [`forwarded_messages`].
pub fn forwarded_end(body: &Bytes) -> Bytes {
    body.slice(messages_start(body).unwrap_or(body.len())..)
}

fn messages_start(body: &[u8]) -> Option<usize> {
    memchr::memchr_iter(b',', body).find(|&comma| body[comma..].starts_with(b",\"messages\":"))
}

/// Encodes the command of a session for [`super::decode_forwarded`].
pub fn forwarded(command: &Command<'_>) -> BytesMut {
    let mut frame = BytesMut::with_capacity(512);
    let out = &mut frame;
    put(out, "{\"queue\":");
    put_text(out, command.queue().unwrap_or_default());
    match command {
        Command::Push(push) => forwarded_push(push, out),
        Command::Ack(ack) => forwarded_ack(ack, out),
        Command::Pop(pop) => forwarded_pop(pop, out),
        Command::Members(list) => {
            put(out, ",\"op\":\"members\"");
            put_member(out, "limit", list.limit.into());
            if let Some(after) = list.after {
                put(out, ",\"after\":");
                put_text(out, &after.to_string());
            }
        }
        _ => unreachable!("not the command of a session"),
    }
    put(out, "}");
    frame
}

fn forwarded_push(push: &Push<'_>, out: &mut BytesMut) {
    put(out, ",\"op\":\"push\",\"partition\":");
    put_text(out, push.partition.as_str());
    if push.is_publish {
        put(out, ",\"publish\":true");
    }
    if let Some(call) = &push.call {
        put(out, ",\"request\":true,\"id\":");
        put(out, &call.id);
        put(out, ",\"replyTo\":");
        put_text(out, &call.address.to_string());
        put(out, ",\"waitForResponder\":");
        put_flag(out, call.waits_for_responder);
    }
    put(out, ",\"messages\":[");
    for (index, payload) in push.payloads.iter().enumerate() {
        put(out, if index > 0 { ",{\"payload\":" } else { "{\"payload\":" });
        out.put_slice(payload);
        if let Some(&Some(ttl_ms)) = push.ttls_ms.get(index) {
            put_member(out, "ttlMs", ttl_ms);
        }
        put(out, "}");
    }
    put(out, "]");
}

fn forwarded_ack(ack: &Ack<'_>, out: &mut BytesMut) {
    put(out, ",\"op\":\"ack\",\"group\":");
    put_text(out, ack.group.as_str());
    put(out, ",\"acks\":[");
    for (index, item) in ack.acks.iter().enumerate() {
        put(out, if index > 0 { ",{\"id\":" } else { "{\"id\":" });
        put_text(out, &item.id);
        if item.status == AckStatus::Retry {
            put(out, ",\"status\":\"retry\"");
        }
        if let Some(attempts) = item.attempts {
            put_member(out, "attempts", attempts.into());
        }
        put(out, "}");
    }
    put(out, "]");
}

fn forwarded_pop(pop: &Pop<'_>, out: &mut BytesMut) {
    put(out, ",\"op\":\"subscribe\",\"id\":0");
    if let Some(subscriber) = pop.subscriber {
        put(out, ",\"position\":");
        put_text(out, &subscriber.position.to_string());
        put(out, ",\"responder\":");
        put_flag(out, subscriber.is_responder);
        put(out, ",\"subscriber\":");
    } else {
        put(out, ",\"group\":");
    }
    put_text(out, pop.group.as_str());
    if let Some(partition) = &pop.partition {
        put(out, ",\"partition\":");
        put_text(out, partition.as_str());
    }
    if let Some(member) = &pop.member {
        put(out, ",\"member\":");
        put_text(out, &member.id.to_string());
        put(out, ",\"label\":");
        put(out, member.label.as_deref().map_or("null", |label| label.get()));
    }
    if pop.is_registration() {
        put(out, ",\"purpose\":\"registration\"");
    } else if !pop.is_subscription {
        put(out, ",\"purpose\":\"busy\"");
    }
    put_member(out, "credit", pop.batch.into());
    put(out, ",\"autoAck\":");
    put_flag(out, pop.auto_ack);
}
