//! Decodes `POST /api/v1/push`, which appends messages to queues, and encodes its results.
//! Transactions reuse the item decoder.

use std::borrow::Cow;

use bytes::BytesMut;
use schemars::JsonSchema;
use serde::de::MapAccess;
use serde_json::value::RawValue;
use strum::{EnumString, IntoStaticStr, VariantNames};
use uuid::Uuid;

use super::validate::{check_nesting, name, partition, required};
use super::{new_id, put_expiry, put_index, put_uuid, schema};
use crate::types::{Command, PushItem, PushOutcome, PushStatus, PushWarnings};
use queen_api::json::{Fields, Items, NullableText, parse_body, store};
use queen_api::openapi::{Doc, Tag};
use queen_api::raw_json::JsonPayload;
use queen_api::ttl::TTL;
use queen_api::unknown::unknown_name;
use queen_api::write_json::{put, put_json, put_number, put_text};
use queen_api::{ApiError, BodyBytes, ErrorKind, FieldError, Request};
use queen_types::limits;

/// Content type of the SDKs' opt-in binary push format, which this broker does not support.
const BINARY_PUSH: &str = "application/x-queen-push";

/// Responds with 201 and one result per item.
pub fn push(request: &Request<'_>) -> Result<Command, ApiError> {
    reject_binary(request)?;
    let mut items = decode(request.body)?;
    if let Some(subject) = request.principal.subject() {
        for item in &mut items {
            item.producer = Some(subject.clone());
        }
    }
    Ok(Command::Push(items))
}

/// Rejects the binary push format with 415 instead of a confusing JSON syntax error.
pub(crate) fn reject_binary(request: &Request<'_>) -> Result<(), ApiError> {
    let is_binary = |value: &[u8]| {
        let end = memchr::memchr(b';', value).unwrap_or(value.len());
        let media_type = value[..end].trim_ascii();
        media_type.eq_ignore_ascii_case(BINARY_PUSH.as_bytes())
    };
    if request.headers("content-type").any(is_binary) {
        let text = "only JSON bodies are supported; disable binary push in the client";
        return Err(ApiError::new(ErrorKind::UnsupportedMediaType, text));
    }
    Ok(())
}

#[derive(Default, JsonSchema)]
struct PushBody<'a> {
    #[schemars(with = "Vec<Item<'a>>")]
    items: Option<Vec<Item<'a>>>,
}

#[derive(Clone, Copy, EnumString, IntoStaticStr, VariantNames)]
#[strum(serialize_all = "camelCase")]
enum BodyKey {
    Items,
}

impl<'a> Fields<'a> for PushBody<'a> {
    type Key = BodyKey;

    const NAME: &'static str = "the body of a push";

    fn read<A: MapAccess<'a>>(&mut self, key: BodyKey, map: &mut A) -> Result<(), A::Error> {
        let name = key.into();
        match key {
            BodyKey::Items => store(&mut self.items, name, map.next_value_seed(items(name))?),
        }
    }
}

/// Deserializes an array of at most [`limits::BATCH_ITEMS_MAX`] items.
pub(crate) fn items<T>(key: &'static str) -> Items<T, T> {
    Items { key, max: limits::BATCH_ITEMS_MAX, finish: Ok }
}

/// A push item before validation. The outer `Option`s detect duplicate keys; the inner ones are
/// JSON null.
#[derive(Default, JsonSchema)]
#[schemars(rename = "PushItem", rename_all = "camelCase")]
pub(crate) struct Item<'a> {
    #[schemars(with = "String", length(min = 1))]
    queue: Option<Option<Cow<'a, str>>>,
    /// Defaults to `Default`.
    partition: Option<Option<Cow<'a, str>>>,
    /// The deduplication key. Generated if absent.
    transaction_id: Option<Option<Cow<'a, str>>>,
    #[schemars(with = "Option<serde_json::Value>")]
    payload: Option<JsonPayload<'a>>,
    /// Alias of `payload`, accepted only in transactions.
    #[schemars(skip)]
    data: Option<JsonPayload<'a>>,
    /// A UUID. Stored only by transactions and stream cycles.
    #[schemars(with = "Option<String>")]
    trace_id: Option<&'a RawValue>,
    #[schemars(with = "Option<u64>")]
    ttl_ms: Option<&'a RawValue>,
    #[schemars(with = "Option<u64>")]
    ttl_seconds: Option<&'a RawValue>,
}

#[derive(Clone, Copy, EnumString, IntoStaticStr, VariantNames)]
#[strum(serialize_all = "camelCase")]
pub(crate) enum ItemKey {
    Queue,
    Partition,
    TransactionId,
    Payload,
    Data,
    TraceId,
    TtlMs,
    TtlSeconds,
}

impl<'a> Fields<'a> for Item<'a> {
    type Key = ItemKey;

    const NAME: &'static str = "an item";
    /// Only the broker sets these.
    const IGNORED: &'static [&'static str] = &["producerSub", "createdAt", "timestamp"];

    fn read<A: MapAccess<'a>>(&mut self, key: ItemKey, map: &mut A) -> Result<(), A::Error> {
        let name = key.into();
        let text = match key {
            ItemKey::Queue => &mut self.queue,
            ItemKey::Partition => &mut self.partition,
            ItemKey::TransactionId => &mut self.transaction_id,
            ItemKey::Payload => return store(&mut self.payload, name, map.next_value()?),
            ItemKey::Data => return store(&mut self.data, name, map.next_value()?),
            ItemKey::TraceId => return store(&mut self.trace_id, name, map.next_value()?),
            ItemKey::TtlMs => return store(&mut self.ttl_ms, name, map.next_value()?),
            ItemKey::TtlSeconds => return store(&mut self.ttl_seconds, name, map.next_value()?),
        };
        store(text, name, map.next_value_seed(NullableText(name))?)
    }
}

/// Decodes a push body, preserving each payload byte for byte.
fn decode(body: BodyBytes<'_>) -> Result<Vec<PushItem>, ApiError> {
    let fields: PushBody<'_> = parse_body(body).map_err(ApiError::bad_request)?;
    let items = required(fields.items, || "items".to_owned())?;
    let mut validated = Vec::with_capacity(items.len());
    for (position, item) in items.into_iter().enumerate() {
        if item.data.is_some() {
            let problem = unknown_name("field", "data", ItemKey::VARIANTS);
            return Err(ApiError::bad_request(format!("items[{position}]: {problem}")));
        }
        let field_path = |field: &str| format!("items[{position}].{field}");
        let mut item = item.validate(body, "null", field_path)?;
        item.warnings.has_ignored_trace_id |= item.trace_id.take().is_some();
        validated.push(item);
    }
    Ok(validated)
}

impl<'a> Item<'a> {
    /// Sets the transaction id, for callers that parse that key themselves.
    pub(crate) fn with_transaction_id(self, text: Option<Option<Cow<'a, str>>>) -> Item<'a> {
        Item { transaction_id: text, ..self }
    }

    /// Whether `key` was sent as `null`.
    pub(crate) fn is_null(&self, key: &str) -> bool {
        let json = match key {
            "queue" => return matches!(self.queue, Some(None)),
            "partition" => return matches!(self.partition, Some(None)),
            "payload" => self.payload.map(|payload| payload.text),
            "data" => self.data.map(|payload| payload.text),
            "traceId" => self.trace_id.map(RawValue::get),
            "ttlMs" => self.ttl_ms.map(RawValue::get),
            "ttlSeconds" => self.ttl_seconds.map(RawValue::get),
            _ => None,
        };
        json == Some("null")
    }

    pub(crate) fn has_payload(&self) -> bool {
        self.payload.is_some() || self.data.is_some()
    }

    /// Adapts an item that a stream query emits. Returns `None` if its queue name is empty. An
    /// empty partition name selects the default partition, and `default_id` replaces a missing
    /// transaction id.
    pub(crate) fn for_stream(mut self, default_id: Option<Cow<'a, str>>) -> Option<Item<'a>> {
        self.transaction_id = Some(self.transaction_id.flatten().or(default_id));
        self.partition.take_if(|name| name.as_deref() == Some(""));
        (self.queue != Some(Some("".into()))).then_some(self)
    }

    /// Validates the item and assigns its ids. `field_path` expands a key to its full path for
    /// error messages.
    pub(crate) fn validate(
        self,
        body: BodyBytes<'a>,
        default_payload: &'static str,
        field_path: impl Fn(&str) -> String,
    ) -> Result<PushItem, ApiError> {
        let lacks_payload = !self.has_payload();
        let queue = required(self.queue.flatten(), || field_path("queue"))?;
        let transaction_id = self.transaction_id.flatten().filter(|text| !text.is_empty());
        let payload = match (self.payload, self.data) {
            (Some(unset), Some(payload)) | (Some(payload), Some(unset)) if unset.text == "null" => {
                Some(payload)
            }
            (Some(_), Some(_)) => {
                return Err(ApiError::bad_request(format!(
                    "{} is an alias of payload; send only one",
                    field_path("data")
                )));
            }
            (payload, data) => payload.or(data),
        };
        let payload = match payload {
            None => default_payload.into(),
            Some(payload) => body.share_or_copy(check_nesting(payload, || field_path("payload"))?),
        };
        let sent_trace_id = self.trace_id.filter(|trace_id| trace_id.get() != "null");
        let trace_id = sent_trace_id.and_then(|trace_id| {
            let text: String = serde_json::from_str(trace_id.get()).ok()?;
            Uuid::try_parse(&text).ok()
        });
        let message_id = new_id();
        Ok(PushItem {
            planned_offset: None,
            queue: name(queue, || field_path("queue"))?,
            partition: partition(self.partition.flatten(), || field_path("partition"))?,
            message_id,
            has_generated_id: transaction_id.is_none(),
            transaction_id: match transaction_id {
                None => message_id.to_string().into(),
                Some(text) => name(text, || field_path("transactionId"))?,
            },
            payload,
            ttl_ms: TTL
                .read(self.ttl_ms, self.ttl_seconds)
                .map_err(|err| FieldError { field: field_path(&err.field), ..err })?,
            trace_id,
            producer: None,
            warnings: PushWarnings {
                lacks_payload,
                has_ignored_trace_id: sent_trace_id.is_some() && trace_id.is_none(),
            },
        })
    }
}

/// Writes the fields of one element of the response array.
pub(crate) fn put_pushed(out: &mut BytesMut, index: usize, outcome: &PushOutcome) {
    put_index(out, index);
    put(out, ",\"message_id\":");
    put_uuid(out, &outcome.message_id);
    put(out, ",\"transaction_id\":");
    put_text(out, &outcome.transaction_id);
    put(out, ",\"queueName\":");
    put_text(out, &outcome.queue);
    put_expiry(out, outcome.expires_us);
    let (status, offset) = match outcome.status {
        PushStatus::Queued { offset } => (",\"status\":\"queued\"", Some(offset)),
        PushStatus::Duplicate { offset } => (",\"status\":\"duplicate\"", Some(offset)),
        PushStatus::Buffered => (",\"status\":\"buffered\"", None),
    };
    put(out, status);
    if let Some(offset) = offset {
        put(out, ",\"offset\":");
        put_number(out, offset);
    }
    if outcome.warnings != PushWarnings::default() {
        put(out, ",\"warnings\":");
        put_json(out, &outcome.warnings.sentences());
    }
}

pub const DOC: Doc = Doc::new(Tag::Durable, "Push messages")
    .bounds("At most 10,000 messages and `QUEEN_MAX_BODY_BYTES`. Deduplication uses an index limited by \
        `QUEEN_DEDUP_CACHE_BYTES`, and beyond it reads the ids of the window in steps of 32,768.")
    .body::<PushBody<'_>>()
    .creates::<Vec<schema::PushedMessage>>();

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;
    use crate::queue::api::testing::assert_rejected;

    fn push(body: &str) -> Result<Vec<PushItem>, ApiError> {
        decode(BodyBytes::borrowed(body.as_bytes()))
    }

    fn decode_item(item: &str) -> Result<PushItem, ApiError> {
        let mut items = push(&format!(r#"{{"items":[{item}]}}"#))?;
        assert_eq!(items.len(), 1);
        Ok(items.remove(0))
    }

    #[test]
    fn decodes_full_and_minimal_items() {
        let item = decode_item(
            "{\"queue\":\"a/b\",\"partition\":\"p\\u00e9\",\"transactionId\":\"t 1\",\
             \"payload\": {\"n\" : [1.0] } ,\"traceId\":[7],\"producerSub\":5}",
        );
        let item = item.unwrap();
        assert_eq!((&*item.queue, &*item.partition), ("a/b", "p\u{e9}"));
        assert_eq!(&*item.transaction_id, "t 1");
        assert!(!item.has_generated_id);
        assert_eq!(item.payload, "{\"n\" : [1.0] }");
        assert_eq!((item.trace_id, item.producer), (None, None));
        let trace = "018f4d3e-2b7c-7e0f-9d6e-0a1b2c3d4e5f";
        for text in ["", r#","partition":null,"transactionId":null"#, r#","transactionId":"""#] {
            let item = format!(r#"{{"queue":"q"{text},"traceId":"{trace}"}}"#);
            let item = decode_item(&item).unwrap();
            assert_eq!(&*item.partition, "Default");
            assert_eq!(item.payload, "null");
            assert_eq!(item.trace_id, None, "`traceId` is only read in transactions");
            let generated = Uuid::try_parse(&item.transaction_id).unwrap();
            assert_eq!(generated.get_version_num(), 7);
            assert!(item.has_generated_id && generated == item.message_id);
        }
        assert_eq!(push(r#"{"items":[]}"#).unwrap().len(), 0);
    }

    #[test]
    fn preserves_payload_bytes() {
        for payload in ["null", "1e400", "\"\\ud800\"", r#"{ "b":1,"b":2 }"#, "[[],{}]", "true"] {
            let item =
                decode_item(&format!("{{\"queue\":\"q\",\"payload\":\t{payload}\n}}")).unwrap();
            assert_eq!(item.payload, payload);
        }
    }

    #[test]
    fn rejects_malformed_pushes() {
        let long = "x".repeat(513);
        let deep = format!("{}{}", "[".repeat(121), "]".repeat(121));
        for (body, expected) in [
            ("", "a JSON body is required"),
            ("{}", "items is required"),
            ("[]", "an object as the body of a push"),
            (r#"{"items":{}}"#, "an array as items"),
            (r#"{"items":[],"items":[]}"#, "duplicate key"),
            (r#"{"items":[1]}"#, "an object as an item"),
            (r#"{"items":[{}]}"#, "items[0].queue is required"),
            (r#"{"items":[{"queue":null}]}"#, "items[0].queue is required"),
            (r#"{"items":[{"queue":1}]}"#, "as queue"),
            (r#"{"items":[{"queue":""}]}"#, "items[0].queue must not be empty"),
            (r#"{"items":[{"queue":"a\u0000"}]}"#, "control characters"),
            (r#"{"items":[{"queue":"q","partition":""}]}"#, "items[0].partition"),
            (r#"{"items":[{"queue":"q","partition":1}]}"#, "as partition"),
            (r#"{"items":[{"queue":"q","transactionId":1}]}"#, "as transactionId"),
            (r#"{"items":[{"queue":"q","transactionId":"\n"}]}"#, "transactionId must not"),
            (&format!(r#"{{"items":[{{"queue":"q","payload":{deep}}}]}}"#), "120 levels"),
        ] {
            assert_rejected(push(body), expected);
        }
        for key in ["queue", "partition", "transactionId"] {
            let rest = if key == "queue" { "" } else { r#""queue":"q","# };
            let err = decode_item(&format!(r#"{{{rest}"{key}":"{long}"}}"#)).unwrap_err();
            assert_eq!(err.kind, ErrorKind::NameTooLong);
            assert!(err.message.starts_with(&format!("items[0].{key} ")));
        }
    }

    #[test]
    fn limits_items_and_shares_large_payloads() {
        let items = vec![r#"{"queue":"q"}"#; limits::BATCH_ITEMS_MAX + 1].join(",");
        let err = push(&format!(r#"{{"items":[{items}]}}"#)).unwrap_err();
        assert!(err.message.contains("more than 10000"), "{}", err.message);
        let payload = format!("\"{}\"", "x".repeat(100_000));
        let body = Bytes::from(format!(r#"{{"items":[{{"queue":"q","payload":{payload}}}]}}"#));
        let items = decode(BodyBytes::owned(&body)).unwrap();
        assert!(body.as_ptr_range().contains(&items[0].payload.as_ptr()));
    }
}
