//! `POST /api/v1/ephemeral/ack`: completes leased messages or returns them for redelivery.

use std::borrow::Cow;

use bytes::BytesMut;
use schemars::JsonSchema;
use serde::de::MapAccess;
use strum::{EnumString, IntoStaticStr, VariantNames};

use super::{group_name, queue_name, schema, set_once};
use crate::types::{Ack, AckItem, AckOutcome, AckStatus, Command};
use queen_api::json::{Fields, Items, NullableText, Text, parse_object, required, store};
use queen_api::openapi::{Doc, Tag};
use queen_api::write_json::{escape, put};
use queen_api::{BodyBytes, Cursor, Request, strict_json};
use queen_types::limits;
use queen_types::{GroupName, RequestError};

/// A parsed body, before validation.
#[derive(Default, JsonSchema)]
#[schemars(rename = "EphemeralAck")]
pub(super) struct AckBody<'a> {
    #[schemars(with = "String", length(min = 1))]
    queue: Option<Cow<'a, str>>,
    /// The consumer group. Defaults to `__QUEUE_MODE__`.
    group: Option<Option<Cow<'a, str>>>,
    #[schemars(with = "Vec<Item<'a>>")]
    acks: Option<Vec<AckItem<'a>>>,
}

#[derive(Clone, Copy, EnumString, IntoStaticStr, VariantNames)]
#[strum(serialize_all = "camelCase")]
pub(super) enum BodyKey {
    Queue,
    Group,
    Acks,
}

impl<'a> Fields<'a> for AckBody<'a> {
    type Key = BodyKey;

    const NAME: &'static str = "the body of an ack";

    fn read<A: MapAccess<'a>>(&mut self, key: BodyKey, map: &mut A) -> Result<(), A::Error> {
        let name = key.into();
        match key {
            BodyKey::Queue => store(&mut self.queue, name, map.next_value_seed(Text(name))?),
            BodyKey::Group => {
                let group = map.next_value_seed(NullableText(name))?;
                store(&mut self.group, name, group)
            }
            BodyKey::Acks => {
                let items = map.next_value_seed(Items {
                    key: name,
                    max: limits::BATCH_ITEMS_MAX,
                    finish: Item::<'a>::finish,
                })?;
                store(&mut self.acks, name, items)
            }
        }
    }
}

impl<'a> AckBody<'a> {
    /// The fast decoder. It leaves errors, nulls, escapes and the key `error` to [`Fields::read`].
    #[inline]
    fn read_directly(&mut self, json: &mut Cursor<'a>) -> Option<()> {
        json.items(b"{}", |json| {
            if json.key("queue") {
                set_once(&mut self.queue, json.plain_string()?.into())
            } else if self.acks.is_none() && json.key("acks") {
                let acks = self.acks.insert(Vec::new());
                json.items(b"[]", |json| {
                    acks.push(Item::read_directly(json)?.finish().ok()?);
                    (acks.len() <= limits::BATCH_ITEMS_MAX).then_some(())
                })
            } else if json.key("group") {
                set_once(&mut self.group, Some(json.plain_string()?.into()))
            } else {
                None
            }
        })
    }
}

#[derive(Default, JsonSchema)]
#[schemars(inline)]
struct Item<'a> {
    #[schemars(with = "String")]
    id: Option<Cow<'a, str>>,
    /// `completed` (the default), `failed` or `retry`.
    status: Option<Option<Cow<'a, str>>>,
    /// Restricts the ack to the lease of the delivery with this number. Without it, `completed` also
    /// applies after a lease has expired.
    attempts: Option<Option<u32>>,
}

impl<'a> Item<'a> {
    #[inline(always)]
    fn read_directly(json: &mut Cursor<'a>) -> Option<Item<'a>> {
        let mut item = Item::default();
        json.items(b"{}", |json| {
            if json.key("id") {
                set_once(&mut item.id, json.plain_string()?.into())
            } else if json.key("status") {
                set_once(&mut item.status, Some(json.plain_string()?.into()))
            } else if json.key("attempts") {
                set_once(&mut item.attempts, json.decode()?)
            } else {
                None
            }
        })?;
        Some(item)
    }

    #[inline(always)]
    fn finish(self) -> Result<AckItem<'a>, &'static str> {
        let id = self.id.ok_or("has no id")?;
        // Limit the length, because ids are copied between cores and echoed. A valid id is only
        // slightly longer than a partition name.
        if id.len() > 2 * limits::NAME_BYTES_MAX {
            return Err("has an id that is too long; send the id of a popped message");
        }
        Ok(AckItem {
            id,
            status: parse_status(self.status.flatten().as_deref())?,
            attempts: self.attempts.flatten(),
        })
    }
}

#[derive(Clone, Copy, EnumString, IntoStaticStr, VariantNames)]
#[strum(serialize_all = "camelCase")]
enum ItemKey {
    Id,
    Attempts,
    Status,
}

impl<'a> Fields<'a> for Item<'a> {
    type Key = ItemKey;

    const NAME: &'static str = "an item of acks";
    /// Ephemeral queues have no dead-letter queue in which to record `error`.
    const IGNORED: &'static [&'static str] = &["error"];

    fn read<A: MapAccess<'a>>(&mut self, key: ItemKey, map: &mut A) -> Result<(), A::Error> {
        let name = key.into();
        match key {
            ItemKey::Id => store(&mut self.id, name, map.next_value_seed(Text(name))?),
            ItemKey::Attempts => store(&mut self.attempts, name, strict_json::next_value(map)?),
            ItemKey::Status => {
                let status = map.next_value_seed(NullableText(name))?;
                store(&mut self.status, name, status)
            }
        }
    }
}

fn parse_status(status: Option<&str>) -> Result<AckStatus, &'static str> {
    match status {
        None | Some("completed" | "success" | "acked" | "ok") => Ok(AckStatus::Completed),
        Some("failed" | "retry" | "dlq") => Ok(AckStatus::Retry),
        Some(_) => Err("has an unknown status; use completed, failed or retry"),
    }
}

pub fn decode<'a>(request: &Request<'a>) -> Result<Command<'a>, RequestError> {
    validate(parse(request.body)?).map(Command::Ack)
}

fn parse(body: BodyBytes<'_>) -> Result<AckBody<'_>, RequestError> {
    let (text, mut fields) =
        (body.as_str().map_err(RequestError::bad_request)?, AckBody::default());
    match Cursor::read_all(text, |json| fields.read_directly(json)) {
        Some(()) => Ok(fields),
        None => parse_object(body),
    }
}

fn validate(fields: AckBody<'_>) -> Result<Ack<'_>, RequestError> {
    let queue = queue_name(required(fields.queue, "queue")?)?;
    let group = group_name(fields.group.flatten())?.unwrap_or(GroupName::QUEUE_MODE);
    let acks = required(fields.acks, "acks")?;
    Ok(Ack { queue, group, acks })
}

pub(super) fn write_body(acks: &[AckItem<'_>], outcomes: &[AckOutcome], out: &mut BytesMut) {
    // Clients match results to their acks by position.
    assert_eq!(acks.len(), outcomes.len());
    put(out, "{\"results\":[");
    for (index, (ack, outcome)) in acks.iter().zip(outcomes).enumerate() {
        if index > 0 {
            put(out, ",");
        }
        put(out, r#"{"id":""#);
        put(out, &escape(&ack.id));
        match outcome {
            AckOutcome::Acked => put(out, r#"","outcome":"acked"}"#),
            AckOutcome::Redelivered => put(out, r#"","outcome":"redelivered"}"#),
            AckOutcome::Stale => put(out, r#"","outcome":"stale"}"#),
            AckOutcome::Unknown => put(out, r#"","outcome":"unknown"}"#),
        }
    }
    put(out, "]}");
}

pub const DOC: Doc = Doc::new(Tag::Ephemeral, "Acknowledge ephemeral messages")
    .bounds(
        "At most 10,000 acks, with ids of up to 1,024 bytes. Each is one lookup in memory, and \
         a repeated one finds no lease.",
    )
    .body::<AckBody<'_>>()
    .returns::<schema::EphemeralAcked>();

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::tests::bad_request_text;

    fn ack(body: &str) -> Result<Ack<'_>, RequestError> {
        validate(parse(BodyBytes::borrowed(body.as_bytes()))?)
    }

    #[test]
    fn decoders_agree_after_any_edit() {
        let text = r#"{"queue": "q", "group":"é","acks":[{"id":"e:1:p:0","status":"ok"},
            {"attempts":10, "id":"b"}]}"#;
        assert!(Cursor::read_all(text, |json| AckBody::default().read_directly(json)).is_some());
        let compare = |text: String| {
            let expected = parse_object(BodyBytes::borrowed(text.as_bytes())).and_then(validate);
            assert_eq!(format!("{:?}", ack(&text)), format!("{expected:?}"), "{text}");
        };
        for (at, old) in text.char_indices() {
            let (before, after) = (&text[..at], &text[at + old.len_utf8()..]);
            compare(format!("{before}{after}"));
            for new in '\0'..='\u{80}' {
                compare(format!("{before}{new}{after}"));
                compare(format!("{before}{old}{new}{after}"));
            }
        }
    }

    #[test]
    fn decodes_ack() {
        let body = "{\"queue\":\"q\",\"group\":\"g\",\"acks\":[\
                {\"id\":\"e:1:p:0\",\"status\":\"retry\",\"error\":{\"any\":[1]}},\
                {\"id\":\"a\\\"b\"},{\"id\":\"\",\"status\":null,\"error\":5}]}";
        let ack = ack(body).unwrap();
        assert_eq!(ack.group.as_str(), "g");
        let ids: Vec<&str> = ack.acks.iter().map(|ack| &*ack.id).collect();
        assert_eq!(ids, ["e:1:p:0", "a\"b", ""]);
        let statuses: Vec<AckStatus> = ack.acks.iter().map(|ack| ack.status).collect();
        assert_eq!(statuses, [AckStatus::Retry, AckStatus::Completed, AckStatus::Completed]);
    }

    #[test]
    fn maps_status_values() {
        for (status, expected) in [
            ("completed", AckStatus::Completed),
            ("success", AckStatus::Completed),
            ("acked", AckStatus::Completed),
            ("ok", AckStatus::Completed),
            ("retry", AckStatus::Retry),
            ("failed", AckStatus::Retry),
            ("dlq", AckStatus::Retry),
        ] {
            let body =
                format!("{{\"queue\":\"q\",\"acks\":[{{\"id\":\"i\",\"status\":\"{status}\"}}]}}");
            assert_eq!(ack(&body).unwrap().acks[0].status, expected, "{status}");
        }
    }

    #[test]
    fn group_defaults_to_queue_mode() {
        for group in ["", "\"group\":null,", "\"group\":\"\","] {
            let body = format!("{{{group}\"queue\":\"q\",\"acks\":[]}}");
            let ack = ack(&body).unwrap();
            assert_eq!(ack.group.as_str(), "__QUEUE_MODE__");
            assert!(ack.acks.is_empty());
        }
    }

    #[test]
    fn malformed_acks() {
        for (body, part) in [
            ("", "a JSON body is required"),
            ("{\"queue\":\"q\"}", "acks is required"),
            ("{\"acks\":[]}", "queue is required"),
            ("{\"queue\":\"q\",\"acks\":[{\"status\":\"ok\"}]}", "acks[0] has no id"),
            ("{\"queue\":\"q\",\"acks\":[{\"id\":5}]}", "a string as id"),
            ("{\"queue\":\"q\",\"acks\":[{\"id\":null}]}", "a string as id"),
            ("{\"queue\":\"q\",\"acks\":[{\"id\":\"i\",\"status\":1}]}", "as status"),
            ("{\"queue\":\"q\",\"acks\":[{\"id\":\"i\",\"id\":\"i\"}]}", "duplicate key \"id\""),
            ("{\"queue\":\"q\",\"acks\":[\"i\"]}", "an item of acks"),
            (&format!(r#"{{"queue":"q","acks":[{{"id":"{:1025}"}}]}}"#, ""), "too long"),
            ("{\"queue\":\"q\",\"group\":1,\"acks\":[]}", "as group"),
        ] {
            let text = bad_request_text(ack(body).map(|ack| panic!("{ack:?}")).unwrap_err());
            assert!(text.contains(part), "{body}: {text}");
        }
        let items = vec!["{\"id\":\"i\"}"; limits::BATCH_ITEMS_MAX + 1].join(",");
        let body = format!("{{\"queue\":\"q\",\"acks\":[{items}]}}");
        assert!(bad_request_text(ack(&body).unwrap_err()).contains("more than 10000"));
    }
}
