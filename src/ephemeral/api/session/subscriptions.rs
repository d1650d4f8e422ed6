//! The commands of a session's topics: its publishes, the pops of its subscribers and its listings
//! of members. They go to other brokers as JSON.

use std::sync::Arc;

use bytes::{BufMut, Bytes, BytesMut};
use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;

use super::control;
use crate::api::pop::{make_subscriber, put_subscriber_fields};
use crate::api::{Response, members, push, queue_name, read_ttl};
use crate::types::{Command, Delivered, Member, Pop, Popped, Position, Push};
use queen_api::nesting::is_deeper_than;
use queen_api::write_json::{put, put_member, put_number};
use queen_api::{BodyBytes, Request, write_json_response};
use queen_http::{ResponseStyle, Written};
use queen_types::{GroupName, PartitionName, RequestError, limits};

pub(super) fn publish(
    queue: String,
    payload: &RawValue,
    ttl_ms: Option<&RawValue>,
    message: BodyBytes<'_>,
) -> Result<Command<'static>, RequestError> {
    if is_deeper_than(payload.get(), limits::NESTING_MAX) {
        let text = format!("payload is nested deeper than {} levels", limits::NESTING_MAX);
        return Err(RequestError::bad_request(text));
    }
    Ok(Command::Push(Push {
        queue: queue_name(queue)?,
        partition: PartitionName::DEFAULT,
        payloads: vec![message.share_or_copy(payload.get())],
        ttls_ms: vec![read_ttl(ttl_ms, None, None)?],
        is_publish: true,
    }))
}

pub(super) fn pop(
    queue: String,
    subscriber: String,
    position: Option<&str>,
    member: Option<Member>,
) -> Result<Pop<'static>, RequestError> {
    let mut pop = Pop {
        queue: queue_name(queue)?,
        partition: None,
        group: GroupName::QUEUE_MODE,
        batch: 0,
        wait_ms: None,
        since: None,
        is_subscription: true,
        auto_ack: true,
        subscriber: None,
        member: member.map(Arc::new),
    };
    make_subscriber(&mut pop, Some(subscriber.into()), position)?;
    Ok(pop)
}

/// What a session needs to know about the reply to a subscriber's pop.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Batch {
    pub count: u32,
    /// See [`Popped::position`].
    pub position: Option<Position>,
    pub has_gap: bool,
}

impl Batch {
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

/// Appends the result of a publish or a listing of members.
pub fn response(id: u32, response: &Response<'_>, out: &mut BytesMut) {
    match response {
        Response::Pushed(pushed) => {
            control::result(Some(id), 201, out, |out| push::write_body(pushed, out))
        }
        Response::Members(page) => {
            control::result(Some(id), 200, out, |out| members::write_body(page, out))
        }
        _ => control::success(id, out),
    }
}

pub fn gap(member: u32, out: &mut BytesMut) {
    put(out, "{\"op\":\"gap\"");
    put_member(out, "member", member.into());
    put(out, "}");
}

/// Appends the start of a `messages` frame. Its end comes from [`end_messages`] or [`forwarded_end`].
pub fn begin_messages(member: u32, out: &mut BytesMut) {
    put(out, "{\"op\":\"messages\",\"member\":");
    put_number(out, member.into());
}

pub fn end_messages(popped: &Popped, out: &mut BytesMut) {
    put(out, ",\"messages\":[");
    for (index, message) in Delivered::without_gap(&popped.messages).iter().enumerate() {
        put(out, if index > 0 { ",{\"payload\":" } else { "{\"payload\":" });
        out.put_slice(&message.payload);
        put(out, "}");
    }
    put(out, "]}");
}

/// Appends the HTTP response to the pop of a subscriber on another broker, which can pass it on
/// without parsing the messages.
pub fn forwarded_messages(popped: &Popped, style: ResponseStyle, out: &mut BytesMut) -> Written {
    write_json_response(200, style, out, |out| {
        put(out, "{\"count\":");
        put_number(out, Batch::of(popped).count.into());
        put_subscriber_fields(popped, out);
        end_messages(popped, out);
    })
}

/// Returns the end of the `messages` frame for a body from [`forwarded_messages`].
pub fn forwarded_end(body: &Bytes) -> &[u8] {
    &body[messages_start(body).unwrap_or(body.len())..]
}

fn messages_start(body: &[u8]) -> Option<usize> {
    memchr::memchr_iter(b',', body).find(|&comma| body[comma..].starts_with(b",\"messages\":"))
}

#[derive(Serialize, Deserialize)]
enum Forwarded<'a> {
    Publish {
        queue: String,
        #[serde(borrow)]
        payload: &'a RawValue,
        ttl_ms: Option<u64>,
    },
    Pop {
        queue: String,
        subscriber: String,
        position: Option<String>,
        member: Option<Arc<Member>>,
        batch: u32,
        wait_ms: Option<u64>,
    },
    Members {
        queue: String,
        after: Option<String>,
        limit: u64,
    },
}

/// Encodes the command of a session for [`decode_forwarded`].
pub fn forwarded(command: &Command<'_>) -> Vec<u8> {
    let queue = command.queue().unwrap_or_default().to_owned();
    let forwarded = match command {
        Command::Push(push) => Forwarded::Publish {
            queue,
            payload: serde_json::from_slice(&push.payloads[0]).expect("validated by `publish`"),
            ttl_ms: push.ttls_ms[0],
        },
        Command::Pop(pop) => Forwarded::Pop {
            queue,
            subscriber: pop.group.as_str().to_owned(),
            position: pop.subscriber.map(|subscriber| subscriber.position.to_string()),
            member: pop.member.clone(),
            batch: pop.batch,
            wait_ms: pop.wait_ms,
        },
        Command::Members(list) => {
            let after = list.after.map(|after| after.to_string());
            Forwarded::Members { queue, after, limit: list.limit.into() }
        }
        _ => unreachable!("not the command of a session"),
    };
    serde_json::to_vec(&forwarded).expect("a command serializes to JSON")
}

/// Decodes a command that [`forwarded`] has encoded on another broker.
pub fn decode_forwarded<'a>(request: &Request<'a>) -> Result<Command<'a>, RequestError> {
    let invalid = |_| RequestError::bad_request("the forwarded command is not valid");
    match serde_json::from_slice(request.body.text).map_err(invalid)? {
        Forwarded::Publish { queue, payload, ttl_ms } => {
            let mut command = publish(queue, payload, None, request.body)?;
            if let Command::Push(push) = &mut command {
                push.ttls_ms = vec![ttl_ms];
            }
            Ok(command)
        }
        Forwarded::Pop { queue, subscriber, position, member, batch, wait_ms } => {
            let pop = pop(queue, subscriber, position.as_deref(), None)?;
            let batch = batch.min(limits::BATCH_ITEMS_MAX as u32);
            Ok(Command::Pop(Pop { member, batch, wait_ms, ..pop }))
        }
        Forwarded::Members { queue, after, limit } => {
            members::validate(queue_name(queue)?, after.as_deref(), Some(limit))
        }
    }
}
