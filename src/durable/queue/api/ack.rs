//! Decodes `POST /api/v1/ack` and `POST /api/v1/ack/batch`, with which consumers report the outcome
//! of delivered messages, and encodes their results. Transactions reuse the ack decoder.

use std::borrow::Cow;

use bytes::BytesMut;
use schemars::JsonSchema;
use serde::de::MapAccess;
use serde_json::Value;
use serde_json::value::RawValue;
use strum::{EnumString, IntoStaticStr, VariantNames};

use super::push::items;
use super::validate::{group, integer, partition_id, required};
use super::{put_index, schema};
use crate::query::api::invalid_name;
use crate::storage::replace_nul;
use crate::types::{Ack, AckError, AckOutcome, AckStatus, Command};
use queen_api::json::{Fields, LossyText, NullableText, parse_body, store};
use queen_api::openapi::{Doc, Tag};
use queen_api::write_json::{put, put_flag, put_member, put_text};
use queen_api::{ApiError, BodyBytes, Request};
use queen_types::NameError;
use queen_types::limits;

/// Responds with 200 and a one-element array, even if the ack is rejected.
pub fn ack(request: &Request<'_>) -> Result<Command, ApiError> {
    decode(request.body).map(Command::Ack)
}

/// Responds with 200 and one result per ack. Acks succeed or fail individually.
pub fn ack_batch(request: &Request<'_>) -> Result<Command, ApiError> {
    decode_batch(request.body, None).map(Command::Ack)
}

/// An ack before validation. The outer `Option`s detect duplicate keys; the inner ones are JSON
/// null.
#[derive(Default, JsonSchema)]
#[schemars(rename = "Ack", rename_all = "camelCase")]
pub(crate) struct AckFields<'a> {
    #[schemars(with = "String")]
    pub(crate) transaction_id: Option<Option<Cow<'a, str>>>,
    #[schemars(with = "String")]
    partition_id: Option<&'a RawValue>,
    /// `completed` (the default), `failed`, `retry` or `dlq`.
    status: Option<Option<Cow<'a, str>>>,
    /// The consumer group. Defaults to `__QUEUE_MODE__`.
    #[schemars(rename = "consumerGroup")]
    group: Option<Option<Cow<'a, str>>>,
    lease_id: Option<Option<Cow<'a, str>>>,
    error: Option<Option<Cow<'a, str>>>,
    /// The retry limit for this failure, unless the queue or a policy sets `retryLimit`.
    #[schemars(with = "Option<u32>")]
    default_retry_limit: Option<&'a RawValue>,
}

#[derive(Clone, Copy, EnumString, IntoStaticStr, VariantNames)]
#[strum(serialize_all = "camelCase")]
pub(crate) enum AckKey {
    TransactionId,
    PartitionId,
    Status,
    ConsumerGroup,
    LeaseId,
    Error,
    DefaultRetryLimit,
}

impl<'a> Fields<'a> for AckFields<'a> {
    type Key = AckKey;

    const NAME: &'static str = "an ack";

    fn read<A: MapAccess<'a>>(&mut self, key: AckKey, map: &mut A) -> Result<(), A::Error> {
        let name = key.into();
        let slot = match key {
            AckKey::TransactionId => &mut self.transaction_id,
            AckKey::PartitionId => return store(&mut self.partition_id, name, map.next_value()?),
            AckKey::Status => &mut self.status,
            AckKey::ConsumerGroup => &mut self.group,
            AckKey::LeaseId => &mut self.lease_id,
            AckKey::Error => {
                return store(&mut self.error, name, map.next_value_seed(LossyText(name))?);
            }
            AckKey::DefaultRetryLimit => {
                return store(&mut self.default_retry_limit, name, map.next_value()?);
            }
        };
        store(slot, name, map.next_value_seed(NullableText(name))?)
    }
}

#[derive(Default, JsonSchema)]
#[schemars(rename = "AckBatch")]
pub(super) struct BatchBody<'a> {
    #[schemars(with = "Vec<AckFields<'a>>")]
    acknowledgments: Option<Vec<AckFields<'a>>>,
    /// The consumer group. Defaults to `__QUEUE_MODE__`.
    #[schemars(rename = "consumerGroup")]
    group: Option<Option<Cow<'a, str>>>,
}

#[derive(Clone, Copy, EnumString, IntoStaticStr, VariantNames)]
#[strum(serialize_all = "camelCase")]
pub(super) enum BatchKey {
    Acknowledgments,
    ConsumerGroup,
}

impl<'a> Fields<'a> for BatchBody<'a> {
    type Key = BatchKey;

    const NAME: &'static str = "the body of a batch ack";

    fn read<A: MapAccess<'a>>(&mut self, key: BatchKey, map: &mut A) -> Result<(), A::Error> {
        let name = key.into();
        match key {
            BatchKey::Acknowledgments => {
                let acks = map.next_value_seed(items(name))?;
                store(&mut self.acknowledgments, name, acks)
            }
            BatchKey::ConsumerGroup => {
                let group = map.next_value_seed(NullableText(name))?;
                store(&mut self.group, name, group)
            }
        }
    }
}

fn decode(body: BodyBytes<'_>) -> Result<Vec<Ack>, ApiError> {
    let fields: AckFields<'_> = parse_body(body).map_err(ApiError::bad_request)?;
    Ok(vec![fields.validate(None, str::to_owned)?])
}

/// Decodes a batch. An ack's own `consumerGroup` overrides the top-level one, and that `default_group`.
pub(super) fn decode_batch(
    body: BodyBytes<'_>,
    default_group: Option<&str>,
) -> Result<Vec<Ack>, ApiError> {
    let fields: BatchBody<'_> = parse_body(body).map_err(ApiError::bad_request)?;
    let acks = required(fields.acknowledgments, || "acknowledgments".to_owned())?;
    let group = fields.group.flatten();
    let acks = acks.into_iter().enumerate();
    let validated = acks.map(|(position, ack)| {
        let field_path = |field: &str| format!("acknowledgments[{position}].{field}");
        ack.validate(group.as_deref().or(default_group), field_path)
    });
    validated.collect()
}

impl AckFields<'_> {
    /// Whether `key` was sent as `null`.
    pub(crate) fn is_null(&self, key: &str) -> bool {
        let is_null = |raw: Option<&RawValue>| raw.is_some_and(|raw| raw.get() == "null");
        let text = match key {
            "partitionId" => return is_null(self.partition_id),
            "defaultRetryLimit" => return is_null(self.default_retry_limit),
            "transactionId" => &self.transaction_id,
            "status" => &self.status,
            "consumerGroup" => &self.group,
            "leaseId" => &self.lease_id,
            "error" => &self.error,
            _ => return false,
        };
        matches!(text, Some(None))
    }

    /// Validates the ack. `field_path` expands a key to its full path for error messages.
    pub(crate) fn validate(
        self,
        default_group: Option<&str>,
        field_path: impl Fn(&str) -> String,
    ) -> Result<Ack, ApiError> {
        let transaction_id = self.transaction_id.flatten();
        let transaction_id = required(transaction_id, || field_path("transactionId"))?;
        // An id that is invalid in other ways simply matches no message.
        if transaction_id.len() > limits::NAME_BYTES_MAX {
            return Err(invalid_name(&field_path("transactionId"), NameError::TooLong));
        }
        let own_group = self.group.flatten();
        let group_text = own_group.or(default_group.map(Cow::Borrowed));
        let lease_id = self.lease_id.flatten().filter(|text| !text.is_empty());
        let default_retry_limit =
            self.default_retry_limit.filter(|raw| raw.get() != "null").map(|raw| {
                let value = raw.get().parse().map_or(Value::Null, Value::Number);
                integer(
                    &field_path("defaultRetryLimit"),
                    &value,
                    0..=limits::DURABLE_RETRY_LIMIT_MAX,
                )
            });
        Ok(Ack {
            partition_id: partition_id(self.partition_id, || field_path("partitionId"))?,
            transaction_id: transaction_id.into(),
            status: parse_status(self.status.flatten().as_deref(), || field_path("status"))?,
            group: group(group_text, || field_path("consumerGroup"))?,
            lease_id: lease_id.map(Into::into),
            error: self.error.flatten().map(|text| sanitize_error(&text)),
            default_retry_limit: default_retry_limit.transpose()?,
        })
    }
}

pub(crate) fn parse_status(
    status: Option<&str>,
    field: impl FnOnce() -> String,
) -> Result<AckStatus, ApiError> {
    match status {
        None | Some("completed" | "success" | "acked" | "ok") => Ok(AckStatus::Completed),
        Some("failed") => Ok(AckStatus::Failed),
        Some("retry") => Ok(AckStatus::Retry),
        Some("dlq") => Ok(AckStatus::DeadLetter),
        Some(_) => Err(ApiError::bad_request(format!(
            "{} must be completed, failed, retry or dlq",
            field()
        ))),
    }
}

/// Truncates the consumer's error message and replaces NUL, which PostgreSQL cannot store. The
/// message is informational, so it never causes the ack to be rejected.
fn sanitize_error(text: &str) -> Box<str> {
    replace_nul(&text[..text.floor_char_boundary(limits::FAILURE_TEXT_BYTES_MAX)]).into()
}

/// Writes the fields of one element of the response array.
pub(crate) fn put_acked(out: &mut BytesMut, index: usize, outcome: &AckOutcome) {
    put_index(out, index);
    put(out, ",\"transactionId\":");
    put_text(out, &outcome.transaction_id);
    put(out, ",\"success\":");
    put_flag(out, outcome.error.is_none());
    put(out, ",\"error\":");
    match outcome.error {
        None => put(out, "null"),
        Some(err) => put_text(out, ack_error_message(err)),
    }
    put(out, ",\"leaseReleased\":");
    put_flag(out, outcome.lease_released);
    put(out, ",\"dlq\":");
    put_flag(out, outcome.dead_lettered);
    put(out, ",\"noop\":");
    put_flag(out, outcome.noop);
    if let Some(skipped) = outcome.conflated {
        put_member(out, "conflated", skipped);
    }
    if let Some(window_ms) = outcome.retry_window_ms {
        put_member(out, "retryWindowMs", window_ms);
    }
}

/// SDKs match parts of these messages: "lease", "committed", "unresolv" and "consumer not found".
pub(crate) fn ack_error_message(err: AckError) -> &'static str {
    match err {
        AckError::Lease => "invalid or expired lease",
        AckError::Committed => "the message is already committed",
        AckError::Unresolved => {
            "unresolvable transactionId: no such message near this consumer group's position in the partition"
        }
        AckError::NotDelivered => "the message has not been delivered to this consumer group",
        AckError::NoConsumer => {
            "consumer not found: the partition does not exist or the group has never popped from it"
        }
        AckError::Redelivered => {
            "the message would be delivered again, because the transaction fails or retries it or \
             an earlier message of its partition; complete only the messages before that one"
        }
    }
}

const BOUNDS: &str = "At most 10,000 acks. Only dead letters are loaded whole: up to 128 MiB, or one pop. \
    Ids that are not under a lease share one search of at most 196,608 ids around their cursor. \
    Renewing a lease writes its cursors, of which it has at most 256.";

pub const ONE: Doc = Doc::new(Tag::Durable, "Acknowledge a message")
    .bounds(BOUNDS)
    .body::<AckFields<'_>>()
    .returns::<Vec<schema::AckResult>>();
pub const BATCH: Doc = Doc::new(Tag::Durable, "Acknowledge messages")
    .bounds(BOUNDS)
    .body::<BatchBody<'_>>()
    .returns::<Vec<schema::AckResult>>();

#[cfg(test)]
mod tests {
    use super::*;
    use crate::queue::api::testing::assert_rejected;
    use queen_api::ErrorKind;

    fn decode_ack(body: &str) -> Result<Ack, ApiError> {
        let mut acks = decode(BodyBytes::borrowed(body.as_bytes()))?;
        assert_eq!(acks.len(), 1);
        Ok(acks.remove(0))
    }

    /// Decodes an ack with the required fields, followed by `rest`.
    fn ack_with(rest: &str) -> Result<Ack, ApiError> {
        decode_ack(&format!(r#"{{"transactionId":"t","partitionId":"1"{rest}}}"#))
    }

    #[test]
    fn checks_only_transaction_id_length() {
        let with =
            |id: &str| decode_ack(&format!(r#"{{"transactionId":"{id}","partitionId":"1"}}"#));
        assert!(with(&"x".repeat(512)).is_ok());
        assert!(with("\\u0001").is_ok() && with("").is_ok());
        let err = with(&"x".repeat(513)).unwrap_err();
        assert_eq!(err.kind, ErrorKind::NameTooLong);
    }

    #[test]
    fn default_retry_limit_is_a_bounded_number() {
        let with = |text| ack_with(&format!(r#","defaultRetryLimit":{text}"#));
        assert_eq!(
            ["20", "null"].map(|it| with(it).unwrap().default_retry_limit),
            [Some(20), None]
        );
        for text in ["-1", "1.5", "1000001", "1e999", "[]", "\"20\""] {
            let message = with(text).unwrap_err().message;
            assert!(message.contains("defaultRetryLimit must be a whole number"), "{message}");
        }
    }

    fn batch(body: &str) -> Result<Vec<Ack>, ApiError> {
        decode_batch(BodyBytes::borrowed(body.as_bytes()), None)
    }

    #[test]
    fn decodes_full_and_minimal_acks() {
        let ack = decode_ack(
            "{\"transactionId\":\"t\",\"partitionId\":\"17\",\"status\":\"failed\",\
             \"consumerGroup\":\"g\",\"leaseId\":\"l\",\"error\":\"boom\"}",
        );
        let ack = ack.unwrap();
        assert_eq!((&*ack.transaction_id, ack.partition_id), ("t", Some(17)));
        assert_eq!((ack.status, &*ack.group), (AckStatus::Failed, "g"));
        assert_eq!((ack.lease_id, ack.error), (Some("l".into()), Some("boom".into())));
        for rest in [
            "",
            r#","status":null,"consumerGroup":null,"leaseId":null,"error":null"#,
            r#","status":"ok","consumerGroup":"","leaseId":"""#,
        ] {
            let ack = ack_with(rest).unwrap();
            assert_eq!((ack.status, &*ack.group), (AckStatus::Completed, "__QUEUE_MODE__"));
            assert_eq!((ack.lease_id, ack.error), (None, None));
        }
    }

    #[test]
    fn maps_status_values() {
        for (word, status) in [
            ("completed", AckStatus::Completed),
            ("success", AckStatus::Completed),
            ("acked", AckStatus::Completed),
            ("ok", AckStatus::Completed),
            ("retry", AckStatus::Retry),
            ("dlq", AckStatus::DeadLetter),
            ("failed", AckStatus::Failed),
        ] {
            let ack = ack_with(&format!(r#","status":"{word}""#));
            assert_eq!(ack.unwrap().status, status, "{word}");
        }
    }

    #[test]
    fn non_numeric_partition_id_is_unknown() {
        for (id, expected) in [
            ("\"5\"", Some(5)),
            ("5", Some(5)),
            ("\"9223372036854775807\"", Some(i64::MAX)),
            ("\"9223372036854775808\"", None),
            ("\"00000000-0000-0000-0000-000000000000\"", None),
            ("\"-5\"", None),
            ("-5", None),
            ("\"+5\"", None),
            ("1.5", None),
            ("\"\"", None),
        ] {
            let ack = format!(r#"{{"transactionId":"t","partitionId":{id}}}"#);
            assert_eq!(decode_ack(&ack).unwrap().partition_id, expected, "{id}");
        }
    }

    #[test]
    fn ack_group_overrides_batch_group() {
        let acks = batch(
            "{\"consumerGroup\":\"g\",\"acknowledgments\":[\
             {\"transactionId\":\"a\",\"partitionId\":\"1\"},\
             {\"transactionId\":\"b\",\"partitionId\":\"2\",\"consumerGroup\":\"h\"}]}",
        );
        let groups: Vec<_> = acks.unwrap().into_iter().map(|ack| ack.group).collect();
        assert_eq!(groups, ["g".into(), "h".into()] as [Box<str>; 2]);
        let none = batch(r#"{"acknowledgments":[],"consumerGroup":null}"#);
        assert!(none.unwrap().is_empty());
    }

    #[test]
    fn sanitizes_error_message() {
        let ack = |error: &str| {
            let ack = ack_with(&format!(r#","error":"{error}""#));
            ack.unwrap().error.unwrap()
        };
        assert_eq!(&*ack("a\\u0000b"), "a\u{fffd}b");
        let long = ack(&format!("a{}", "\u{e9}".repeat(10_000)));
        assert_eq!(long.len(), limits::FAILURE_TEXT_BYTES_MAX - 1);
    }

    #[test]
    fn rejects_malformed_acks() {
        for (body, expected) in [
            ("", "a JSON body is required"),
            (r#"{"partitionId":"1"}"#, "transactionId is required"),
            (r#"{"transactionId":null,"partitionId":"1"}"#, "transactionId is required"),
            (r#"{"transactionId":1,"partitionId":"1"}"#, "as transactionId"),
            (r#"{"transactionId":"t"}"#, "partitionId is required"),
            (r#"{"transactionId":"t","partitionId":null}"#, "partitionId is required"),
            (r#"{"transactionId":"t","partitionId":{}}"#, "partitionId must be a string"),
            (r#"{"transactionId":"t","partitionId":"\ud800"}"#, "partitionId is not valid Unicode"),
        ] {
            assert_rejected(decode_ack(body), expected);
        }
        for (rest, expected) in [
            (r#","status":1"#, "as status"),
            (r#","error":{}"#, "as error"),
            (r#","leaseId":1"#, "as leaseId"),
            (r#","consumerGroup":"\n""#, "consumerGroup must not"),
        ] {
            assert_rejected(ack_with(rest), expected);
        }
        for (body, expected) in [
            ("{}", "acknowledgments is required"),
            (r#"{"acknowledgments":{}}"#, "an array as acknowledgments"),
            (r#"{"acknowledgments":[1]}"#, "an object as an ack"),
            (r#"{"acknowledgments":[{}]}"#, "acknowledgments[0].transactionId is required"),
        ] {
            let err = batch(body).unwrap_err();
            assert!(err.message.contains(expected), "{body}: {}", err.message);
        }
    }
}
