//! Decodes the requests and encodes the responses under `/api/v1/ephemeral`, one file per route.
//!
//! Push, pop, ack and exchange are hot paths: they borrow from the request and encode directly into
//! the output buffer. The other routes use serde derive.

pub(crate) mod ack;
pub(crate) mod configure;
pub(crate) mod delete;
pub(crate) mod delete_group;
pub(crate) mod depth;
pub(crate) mod exchange;
pub mod listing;
mod options;
pub(crate) mod parts;
pub(crate) mod pop;
pub(crate) mod push;
pub(crate) mod reset;
pub(crate) mod schema;

pub use configure::{read_declaration, read_options};

use std::borrow::Cow;

use bytes::BytesMut;
use serde_json::value::RawValue;

use crate::api::timestamp::put_timestamp;
use crate::api::ttl::{FieldError, TTL};
use crate::api::write_json::put;
use crate::api::{ApiError, Request, write_json_response};
use crate::ephemeral::types::{Command, Reply};
use crate::http::ResponseStyle;
use crate::types::{GroupName, MonoTime, PartitionName, QueueName, RequestError};

/// Appends the HTTP response for `reply`. Listings are streamed by [`listing::Listing`] instead.
///
/// Most responses echo parts of `command`. It may be `None` for pushes, pops, exchanges and errors.
///
/// # Panics
/// If `reply` does not belong to `command`.
pub fn write_response(
    command: Option<&Command<'_>>,
    reply: &Reply,
    style: ResponseStyle,
    out: &mut BytesMut,
) {
    match (reply, command) {
        (Reply::Pushed(pushed), _) => {
            write_json_response(201, style, out, |out| push::write_body(pushed, out))
        }
        (Reply::Popped(popped), _) => {
            write_json_response(200, style, out, |out| pop::write_body(popped, out))
        }
        (Reply::Acked(outcomes), Some(Command::Ack(ack))) => {
            write_json_response(200, style, out, |out| {
                ack::write_body(&ack.acks, outcomes, out)
            })
        }
        (Reply::Exchanged(exchanged), _) => exchange::write_response(exchanged, style, out),
        (Reply::Configured { effective, durable }, Some(Command::Configure(command))) => {
            configure::response(command, effective, *durable).write(style, out)
        }
        (Reply::Reset { dropped }, Some(Command::Reset(queue))) => {
            reset::response(queue.as_str(), *dropped).write(style, out)
        }
        (Reply::Deleted { deleted, declared }, Some(Command::Delete(queue))) => {
            delete::response(queue.as_str(), *deleted, *declared).write(style, out)
        }
        (Reply::GroupDeleted { deleted }, Some(Command::DeleteGroup { queue, group })) => {
            delete_group::response(queue.as_str(), group.as_str(), *deleted).write(style, out)
        }
        (Reply::Depth(depth), Some(Command::Depth { queue, group })) => {
            let group = group.as_ref().map(GroupName::as_str);
            depth::response(queue.as_str(), group, depth).write(style, out);
        }
        (Reply::Rejected(err), _) => ApiError::from(err.clone()).write(style, out),
        _ => panic!("reply {reply:?} does not match command {command:?}"),
    }
}

/// Appends the `expiresAt` member of a push response or a popped message.
#[inline]
fn put_expires_at(out: &mut BytesMut, deadline: MonoTime) {
    if deadline == MonoTime::NEVER {
        return put(out, ",\"expiresAt\":null");
    }
    put(out, ",\"expiresAt\":");
    put_timestamp(out, deadline.to_unix_us());
}

/// Reads `ttlMs` or `ttlSeconds`, falling back to `default_ms`. The SDKs send `ttlSeconds: 0` for
/// "no TTL", whereas `ttlMs: 0` means "deliver now or expire".
fn read_ttl(
    ms: Option<&RawValue>,
    seconds: Option<&RawValue>,
    default_ms: Option<u64>,
) -> Result<Option<u64>, FieldError> {
    Ok(match TTL.read(ms, seconds)? {
        Some(0) if seconds.is_some_and(|raw| raw.get() != "null") => None,
        ttl_ms => ttl_ms.or(default_ms),
    })
}

/// Gives a generic validation error the code `ephemeral_bad_request`.
fn bad_request(err: ApiError) -> RequestError {
    RequestError::bad_request(err.message)
}

fn queue_in_path<'a>(request: &Request<'a>) -> Result<QueueName<'a>, RequestError> {
    queue_name(request.param("queue").map_err(bad_request)?)
}

fn queue_name<'a>(text: impl Into<Cow<'a, str>>) -> Result<QueueName<'a>, RequestError> {
    QueueName::new(text).map_err(|err| RequestError::bad_request(format!("queue {err}")))
}

/// Validates an optional partition name. An empty name counts as absent.
fn partition_name(text: Option<Cow<'_, str>>) -> Result<Option<PartitionName<'_>>, RequestError> {
    text.filter(|text| !text.is_empty())
        .map(PartitionName::new)
        .transpose()
        .map_err(|err| RequestError::bad_request(format!("partition {err}")))
}

/// Validates an optional group name. An empty name counts as absent.
fn group_name(text: Option<Cow<'_, str>>) -> Result<Option<GroupName<'_>>, RequestError> {
    text.filter(|text| !text.is_empty())
        .map(GroupName::new)
        .transpose()
        .map_err(|err| RequestError::bad_request(format!("group {err}")))
}

#[cfg(test)]
#[path = "response_test.rs"]
mod tests;
