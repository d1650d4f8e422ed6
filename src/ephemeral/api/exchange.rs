//! `POST /api/v1/ephemeral/exchange`: acks, pushes and a pop in one round trip.
//!
//! Each sub-request has the body and the response of its standalone route.
//! `queen_server::core::exchange` executes them.

use std::borrow::Cow;

use bytes::BytesMut;
use schemars::JsonSchema;
use serde::de::{Error, MapAccess};
use serde_json::Number;
use serde_json::value::RawValue;

use super::ack::{self, AckBody};
use super::push::{self, PushBody};
use super::{Exchanged, Response, group_name, partition_name, pop, queue_name, schema};
use crate::types::{Exchange, Pop};
use queen_api::json::{Fields, Items, NullableText, Object, Text, parse_object, required, store};
use queen_api::openapi::{Doc, Tag};
use queen_api::write_json::{put, put_number};
use queen_api::{ApiError, BodyBytes, strict_json, write_json_response};
use queen_auth::Access;
use queen_http::ResponseStyle;
use queen_types::limits;
use queen_types::{GroupName, RequestError};

#[derive(Default, JsonSchema)]
struct ExchangeBody<'a> {
    acks: Option<Vec<AckBody<'a>>>,
    pushes: Option<Vec<PushBody<'a>>>,
    pop: Option<PopBody<'a>>,
}

impl<'a> Fields<'a> for ExchangeBody<'a> {
    const NAME: &'static str = "the body of an exchange";
    const KEYS: &'static [&'static str] = &["acks", "pushes", "pop"];

    fn read<A: MapAccess<'a>>(&mut self, key: usize, map: &mut A) -> Result<(), A::Error> {
        let name = Self::KEYS[key];
        let max = limits::EXCHANGE_SUB_REQUESTS_MAX;
        match key {
            0 => {
                let items = Items { key: name, max, finish: Ok };
                store(&mut self.acks, name, map.next_value_seed(items)?)
            }
            1 => {
                let items = Items { key: name, max, finish: Ok };
                store(&mut self.pushes, name, map.next_value_seed(items)?)
            }
            _ => {
                let pop = map.next_value_seed(Object(std::marker::PhantomData))?;
                store(&mut self.pop, name, pop)
            }
        }
    }
}

/// `None` is an absent key and `Some(None)` an explicit null.
#[derive(Default, JsonSchema)]
#[schemars(rename = "EphemeralPop", rename_all = "camelCase")]
pub(super) struct PopBody<'a> {
    #[schemars(with = "String", length(min = 1))]
    queue: Option<Cow<'a, str>>,
    /// Defaults to any partition.
    partition: Option<Option<Cow<'a, str>>>,
    /// The consumer group. Defaults to `__QUEUE_MODE__`.
    group: Option<Option<Cow<'a, str>>>,
    /// The maximum number of messages. Defaults to 1.
    #[schemars(with = "Option<u32>")]
    batch: Option<Option<Number>>,
    /// The long-poll timeout in milliseconds. Defaults to 30,000.
    #[schemars(with = "Option<u32>")]
    timeout: Option<Option<Number>>,
    /// Long-polls if there is no message.
    wait: Option<Option<bool>>,
    /// Acknowledges on delivery.
    auto_ack: Option<Option<bool>>,
    /// An alias of `autoAck`.
    commit_on_delivery: Option<Option<bool>>,
    /// Pops as the subscriber of this name, which has a group of its own and is told of gaps.
    /// Excludes `group`, `partition` and `"autoAck":false`.
    subscriber: Option<Option<Cow<'a, str>>>,
    /// The `position` of the subscriber's last response. Without it, the subscriber starts anew.
    position: Option<Option<Cow<'a, str>>>,
}

impl<'a> Fields<'a> for PopBody<'a> {
    const NAME: &'static str = "pop";
    const KEYS: &'static [&'static str] = &[
        "queue",
        "partition",
        "group",
        "batch",
        "timeout",
        "wait",
        "autoAck",
        "commitOnDelivery",
        "subscriber",
        "position",
    ];

    fn read<A: MapAccess<'a>>(&mut self, key: usize, map: &mut A) -> Result<(), A::Error> {
        let name = Self::KEYS[key];
        match key {
            0 => store(&mut self.queue, name, map.next_value_seed(Text(name))?),
            1 | 2 | 8 | 9 => {
                let text = map.next_value_seed(NullableText(name))?;
                let slot = match key {
                    1 => &mut self.partition,
                    2 => &mut self.group,
                    8 => &mut self.subscriber,
                    _ => &mut self.position,
                };
                store(slot, name, text)
            }
            3 | 4 => {
                let raw: Option<&RawValue> = map.next_value()?;
                let number = raw
                    .map(|raw| raw.get().parse::<Number>())
                    .transpose()
                    .map_err(|_| type_error(name, "an integer"))?;
                let slot = if key == 3 { &mut self.batch } else { &mut self.timeout };
                store(slot, name, number)
            }
            _ => {
                let flag: Option<bool> =
                    strict_json::next_value(map).map_err(|_| type_error(name, "true or false"))?;
                let slot = match key {
                    5 => &mut self.wait,
                    6 => &mut self.auto_ack,
                    _ => &mut self.commit_on_delivery,
                };
                store(slot, name, flag)
            }
        }
    }
}

fn type_error<E: Error>(key: &str, expected: &str) -> E {
    E::custom(format_args!("pop.{key} must be {expected}"))
}

/// Decodes an exchange. One invalid sub-request rejects the whole request before anything runs.
pub fn decode(body: BodyBytes<'_>, default_timeout_ms: u64) -> Result<Exchange<'_>, RequestError> {
    let fields: ExchangeBody<'_> = parse_object(body)?;
    let acks = fields.acks.unwrap_or_default();
    let pushes = fields.pushes.unwrap_or_default();
    let count = acks.len() + pushes.len() + usize::from(fields.pop.is_some());
    if !(1..=limits::EXCHANGE_SUB_REQUESTS_MAX).contains(&count) {
        return Err(RequestError::bad_request(format!(
            "an exchange must have 1 to {} sub-requests (acks, pushes and pop), not {count}",
            limits::EXCHANGE_SUB_REQUESTS_MAX
        )));
    }
    let acks = acks.into_iter().enumerate();
    let pushes = pushes.into_iter().enumerate();
    let pop = fields.pop.map(|pop| validate_pop(pop, default_timeout_ms));
    check_total_items(Exchange {
        acks: acks
            .map(|(index, ack)| ack::validate(ack).map_err(|err| prefix_path("acks", index, err)))
            .collect::<Result<_, _>>()?,
        pushes: pushes
            .map(|(index, push)| {
                push::validate(push, body).map_err(|err| prefix_path("pushes", index, err))
            })
            .collect::<Result<_, _>>()?,
        pop: pop.transpose()?,
    })
}

/// Returns the lowest access level that permits every sub-request.
pub fn access(exchange: &Exchange<'_>) -> Access {
    if exchange.acks.is_empty() && exchange.pop.is_none() {
        Access::Write
    } else {
        Access::ReadWrite
    }
}

/// The batch limit applies to the sum, because the core runs all sub-requests without yielding.
fn check_total_items(exchange: Exchange<'_>) -> Result<Exchange<'_>, RequestError> {
    let acks = exchange.acks.iter().map(|part| part.acks.len());
    let messages = exchange.pushes.iter().map(|part| part.payloads.len());
    let items: usize = acks.chain(messages).sum();
    if items > limits::BATCH_ITEMS_MAX {
        return Err(RequestError::bad_request(format!(
            "an exchange may contain at most {} acks and messages in total, not {items}",
            limits::BATCH_ITEMS_MAX
        )));
    }
    Ok(exchange)
}

fn prefix_path(key: &str, index: usize, err: RequestError) -> RequestError {
    RequestError::bad_request(format!("{key}[{index}]: {err}"))
}

fn validate_pop(fields: PopBody<'_>, default_timeout_ms: u64) -> Result<Pop<'_>, RequestError> {
    let integer = |number: Option<Option<Number>>, name: &str, min: u64, max: u64| {
        let number = number.flatten();
        number
            .map(|number| clamped(&number, min, max).ok_or(name))
            .transpose()
            .map_err(|name| RequestError::bad_request(format!("pop.{name} must be an integer")))
    };
    let queue = required(fields.queue, "pop.queue")?;
    let batch = integer(fields.batch, "batch", 1, limits::BATCH_ITEMS_MAX as u64)?;
    let timeout = integer(fields.timeout, "timeout", 0, limits::POP_WAIT_MS_MAX)?;
    let timeout_ms = timeout.unwrap_or(default_timeout_ms);
    let is_true = |flag: Option<Option<bool>>| flag.flatten() == Some(true);
    let mut pop = Pop {
        queue: queue_name(queue)?,
        partition: partition_name(fields.partition.flatten())?,
        group: group_name(fields.group.flatten())?.unwrap_or(GroupName::QUEUE_MODE),
        batch: batch.unwrap_or(1) as u32,
        wait_ms: (is_true(fields.wait) && timeout_ms > 0).then_some(timeout_ms),
        since: None,
        is_subscription: false,
        auto_ack: is_true(fields.auto_ack) || is_true(fields.commit_on_delivery),
        subscriber: None,
        member: None,
    };
    let subscriber = fields.subscriber.flatten();
    let position = fields.position.flatten();
    if subscriber.is_some() || position.is_some() {
        pop.auto_ack |= fields.auto_ack.flatten().or(fields.commit_on_delivery.flatten()).is_none();
        pop::make_subscriber(&mut pop, subscriber, position.as_deref(), false)?;
    }
    Ok(pop)
}

/// Clamps an integer of any size. Returns `None` for a fraction.
fn clamped(number: &Number, min: u64, max: u64) -> Option<u64> {
    if let Some(value) = number.as_u64() {
        return Some(value.clamp(min, max));
    }
    // Negative, above `u64::MAX`, or in float notation (5.0, 1e3). The cast saturates.
    let value = number.as_f64().filter(|value| value.fract() == 0.0)?;
    Some((value as u64).clamp(min, max))
}

/// Appends the HTTP response. Its status is 200 even if sub-requests failed.
pub fn write_response(exchanged: &Exchanged<'_>, style: ResponseStyle, out: &mut BytesMut) {
    write_json_response(200, style, out, |out| {
        put(out, "{\"acks\":[");
        for (index, reply) in exchanged.acks.iter().enumerate() {
            put(out, if index > 0 { "," } else { "" });
            write_sub_response(reply, out);
        }
        put(out, "],\"pushes\":[");
        for (index, reply) in exchanged.pushes.iter().enumerate() {
            put(out, if index > 0 { "," } else { "" });
            write_sub_response(reply, out);
        }
        put(out, "],\"pop\":");
        match &exchanged.pop {
            None => put(out, "null"),
            Some(reply) => write_sub_response(reply, out),
        }
        put(out, "}");
    });
}

pub(super) fn write_sub_response(response: &Response<'_>, out: &mut BytesMut) {
    match response {
        Response::Pushed(pushed) => with_status(201, out, |out| push::write_body(pushed, out)),
        Response::Popped(popped) => with_status(200, out, |out| pop::write_body(popped, out)),
        Response::Acked(acks, outcomes) => {
            with_status(200, out, |out| ack::write_body(acks, outcomes, out))
        }
        Response::Rejected(err) => {
            let err = ApiError::from(err.clone());
            with_status(err.status(), out, |out| err.write_embedded(out));
        }
        Response::Exchanged(_) | Response::Admin(_) | Response::Gone => {
            unreachable!("not the response to a sub-request")
        }
    }
}

/// Prepends a `status` field to the non-empty object that `write_body` writes.
fn with_status(status: u16, out: &mut BytesMut, write_body: impl FnOnce(&mut BytesMut)) {
    put(out, "{\"status\":");
    put_number(out, u64::from(status));
    let start = out.len();
    write_body(out);
    assert_eq!(out[start], b'{', "the body must be an object");
    out[start] = b',';
}

pub const DOC: Doc = Doc::new(Tag::Ephemeral, "Exchange ephemeral messages")
    .note("Acks, pushes and pops in one request. Acks and pops need read-write access.")
    .bounds(
        "At most 1,000 sub-requests, with 10,000 acks and messages in total. Each has the \
         limits of its own route.",
    )
    .body::<ExchangeBody<'_>>()
    .returns::<schema::ExchangeResponse<'_>>();

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::tests::bad_request_text;

    fn exchange(body: &str) -> Result<Exchange<'_>, RequestError> {
        decode(BodyBytes::borrowed(body.as_bytes()), 30_000)
    }

    #[test]
    fn decodes_all_sub_requests() {
        let body = "{\"acks\":[{\"queue\":\"a\",\"acks\":[{\"id\":\"e:1:p:0\"}]}],\
                \"pushes\":[{\"queue\":\"b\",\"messages\":[{\"payload\":1}]},\
                {\"queue\":\"c\",\"partition\":\"p\",\"messages\":[]}],\
                \"pop\":{\"queue\":\"d\",\"group\":\"\",\"batch\":99999,\"wait\":true,\"timeout\":5,\
                \"commitOnDelivery\":true,\"partition\":null}}";
        let exchange = exchange(body).unwrap();
        assert_eq!(exchange.acks[0].queue.as_str(), "a");
        assert_eq!(exchange.pushes[0].payloads, ["1"]);
        assert_eq!(exchange.pushes[1].partition.as_str(), "p");
        let pop = exchange.pop.unwrap();
        assert_eq!(pop.batch, 10_000);
        assert_eq!((pop.wait_ms, pop.auto_ack), (Some(5), true));
        assert!(pop.partition.is_none());
        assert_eq!(pop.group.as_str(), queen_types::QUEUE_MODE_GROUP);
    }

    #[test]
    fn clamps_and_validates_pop_parameters() {
        let pop = |text: &str| {
            let body = format!(r#"{{"pop":{{"queue":"q",{text}}}}}"#);
            let exchange = decode(BodyBytes::borrowed(body.as_bytes()), 30_000);
            let pop = exchange.map(|exchange| exchange.pop.unwrap());
            pop.map(|pop| (pop.batch, pop.wait_ms)).map_err(bad_request_text)
        };
        assert_eq!(pop(r#""batch":0,"wait":true"#), Ok((1, Some(30_000))));
        assert_eq!(pop(r#""batch":-7,"timeout":9"#), Ok((1, None)));
        assert_eq!(pop(r#""batch":1e3"#), Ok((1_000, None)));
        assert_eq!(pop(r#""batch":-0"#), Ok((1, None)));
        assert_eq!(pop(r#""batch":1e99"#), Ok((10_000, None)));
        assert_eq!(pop(r#""batch":3.0,"wait":true,"timeout":300.0"#), Ok((3, Some(300))));
        assert_eq!(pop(r#""wait":true,"timeout":99999999999999999999999"#), Ok((1, Some(300_000))));
        for (text, part) in [
            (r#""batch":1.5"#, "pop.batch must be an integer"),
            (r#""batch":"1""#, "pop.batch must be an integer"),
            (r#""wait":1"#, "pop.wait must be true or false"),
            (r#""autoAck":"true""#, "pop.autoAck must be true or false"),
            (r#""group":7"#, "a string as group"),
            (r#""batch":1,"batch":1"#, "duplicate key"),
        ] {
            let err = pop(text).unwrap_err();
            assert!(err.contains(part), "{text}: {err}");
        }
    }

    #[test]
    fn errors_name_the_sub_request() {
        for (body, part) in [
            ("{}", "1 to 1000 sub-requests"),
            (r#"{"acks":[],"pushes":[]}"#, "not 0"),
            ("[]", "an object as the body of an exchange"),
            (r#"{"acks":{}}"#, "an array as acks"),
            (r#"{"pop":[]}"#, "an object as pop"),
            (r#"{"pop":null}"#, "an object as pop"),
            (r#"{"pop":{}}"#, "pop.queue is required"),
            (
                r#"{"pushes":[{"queue":"q","messages":[]},{"queue":"","messages":[]}]}"#,
                "pushes[1]: queue must not be empty",
            ),
            (r#"{"acks":[{"queue":"q"}]}"#, "acks[0]: acks is required"),
        ] {
            let text = bad_request_text(exchange(body).unwrap_err());
            assert!(text.contains(part), "{body}: {text}");
        }
        let pushes = [r#"{"queue":"q","messages":[]}"#; 1_000].join(",");
        assert!(exchange(&format!(r#"{{"pushes":[{pushes}]}}"#)).is_ok());
        let more = format!(r#"{{"pushes":[{pushes}],"pop":{{"queue":"q"}}}}"#);
        assert!(bad_request_text(exchange(&more).unwrap_err()).contains("not 1001"));
    }

    #[test]
    fn limits_total_items() {
        let part = |key: &str, item: &str, count: usize| {
            let items = vec![item; count].join(",");
            format!(r#"{{"queue":"q","{key}":[{items}]}}"#)
        };
        let body = |messages: usize| {
            let acks = part("acks", r#"{"id":"i"}"#, 6_000);
            let pushes = part("messages", r#"{"payload":1}"#, messages);
            format!(r#"{{"acks":[{acks}],"pushes":[{pushes}]}}"#)
        };
        assert!(exchange(&body(4_000)).is_ok());
        let text = bad_request_text(exchange(&body(4_001)).unwrap_err());
        assert!(text.contains("not 10001"), "{text}");
    }
}
