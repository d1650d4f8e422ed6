//! Decodes `POST /api/v1/transaction`. A transaction commits acks, pushes, KV operations and timer
//! operations atomically.

mod response;
mod schema;

use std::borrow::Cow;

use schemars::JsonSchema;
use serde::de::{Error, MapAccess};
use serde_json::value::RawValue;
use strum::{EnumString, IntoStaticStr, VariantNames};

pub(crate) use self::response::{TransactionResponse, describe_rollback};
use crate::queue::api::ack::{AckFields, AckKey};
use crate::queue::api::push::{Item, ItemKey, items, reject_binary};
use crate::types::{Command, Transaction, TransactionOp};
use crate::{kv, timers};
use queen_api::json::{Fields, Nullable, NullableText, parse_body, store};
use queen_api::openapi::{Doc, Tag};
use queen_api::{ApiError, BodyBytes, ErrorKind, ROLLED_BACK, Request, strict_json};
use queen_auth::Access;
use queen_types::limits;

/// Applies acks, pushes, KV operations and timer operations atomically.
///
/// Requires read-write access. Write-only access is enough if the transaction schedules at least
/// one timer and contains nothing else but pushes.
pub fn transaction(request: &Request<'_>) -> Result<Command, ApiError> {
    reject_binary(request)?;
    let mut transaction = decode(request)?;
    let is_ack = |operation| matches!(operation, &TransactionOp::Ack(_));
    if transaction.timers.is_empty()
        || !transaction.kv.is_empty()
        || !transaction.required_leases.is_empty()
        || transaction.operations.iter().any(is_ack)
    {
        request.principal.require(Access::ReadWrite)?;
    }
    if let Some(subject) = request.principal.subject() {
        for operation in &mut transaction.operations {
            if let TransactionOp::Push(item) = operation {
                item.producer = Some(subject.clone());
            }
        }
    }
    Ok(Command::Transaction(transaction))
}

#[derive(Default, JsonSchema)]
#[schemars(rename_all = "camelCase")]
struct TransactionBody<'a> {
    #[schemars(with = "Option<Vec<schema::TransactionOperation<'a>>>")]
    operations: Option<Option<Vec<Operation<'a>>>>,
    required_leases: Option<Option<Vec<Box<str>>>>,
    #[schemars(with = "Option<Vec<kv::api::schema::KvOperation>>")]
    kv: Option<&'a RawValue>,
    #[schemars(with = "Option<Vec<timers::api::schema::TimerOperation>>")]
    timers: Option<&'a RawValue>,
}

#[derive(Clone, Copy, EnumString, IntoStaticStr, VariantNames)]
#[strum(serialize_all = "camelCase")]
enum BodyKey {
    Operations,
    RequiredLeases,
    Kv,
    Timers,
}

impl<'a> Fields<'a> for TransactionBody<'a> {
    type Key = BodyKey;

    const NAME: &'static str = "the body of a transaction";

    fn read<A: MapAccess<'a>>(&mut self, key: BodyKey, map: &mut A) -> Result<(), A::Error> {
        let name = key.into();
        match key {
            BodyKey::Operations => {
                store(&mut self.operations, name, map.next_value_seed(Nullable(items(name)))?)
            }
            BodyKey::RequiredLeases => {
                let leases = strict_json::next_value(map).map_err(|_| {
                    A::Error::custom(format_args!(
                        "requiredLeases must be an array of strings, at most {}",
                        limits::BATCH_ITEMS_MAX
                    ))
                })?;
                store(&mut self.required_leases, name, leases)
            }
            BodyKey::Kv => store(&mut self.kv, name, map.next_value()?),
            BodyKey::Timers => store(&mut self.timers, name, map.next_value()?),
        }
    }
}

/// An operation before validation. A push has either `items` or the fields of one item inline.
#[derive(Default)]
struct Operation<'a> {
    kind: Option<Option<Cow<'a, str>>>,
    items: Option<Option<Vec<Item<'a>>>>,
    item: Item<'a>,
    ack: AckFields<'a>,
    /// The keys that were present, one bit per [`OperationKey`].
    present: u32,
}

#[derive(Clone, Copy, EnumString, IntoStaticStr, VariantNames)]
#[strum(serialize_all = "camelCase")]
enum OperationKey {
    Type,
    Items,
    TransactionId,
    Queue,
    Partition,
    Payload,
    Data,
    TraceId,
    TtlMs,
    TtlSeconds,
    PartitionId,
    Status,
    ConsumerGroup,
    LeaseId,
    Error,
    DefaultRetryLimit,
}

impl<'a> Fields<'a> for Operation<'a> {
    type Key = OperationKey;

    const NAME: &'static str = "an operation";
    const IGNORED: &'static [&'static str] = Item::IGNORED;

    fn read<A: MapAccess<'a>>(&mut self, key: OperationKey, map: &mut A) -> Result<(), A::Error> {
        let name: &str = key.into();
        self.present |= 1 << key as u32;
        match key {
            OperationKey::Type => {
                store(&mut self.kind, name, map.next_value_seed(NullableText(name))?)
            }
            OperationKey::Items => {
                store(&mut self.items, name, map.next_value_seed(Nullable(items(name)))?)
            }
            // Pushes and acks share `transactionId`; it is stored with the ack fields.
            _ if let Ok(key) = AckKey::try_from(name) => self.ack.read(key, map),
            _ if let Ok(key) = ItemKey::try_from(name) => self.item.read(key, map),
            _ => unreachable!("{name} is neither an ack key nor an item key"),
        }
    }

    fn nested_items(&self) -> usize {
        self.items.iter().flatten().map(Vec::len).sum()
    }
}

fn decode(request: &Request<'_>) -> Result<Transaction, ApiError> {
    let body = request.body;
    let fields: TransactionBody<'_> = parse_body(body).map_err(ApiError::bad_request)?;
    let operations = fields.operations.flatten().unwrap_or_default();
    let kv = decode_array(fields.kv, kv::api::request::in_transaction)?;
    let timers =
        decode_array(fields.timers, |array| timers::api::schedule::in_transaction(array, request))?;
    let mut validated = Vec::with_capacity(operations.len());
    for (position, operation) in operations.into_iter().enumerate() {
        operation.validate(position, body, &mut validated)?;
    }
    if validated.is_empty() && kv.is_empty() && timers.is_empty() {
        let text = "operations must have at least one push or ack, unless kv or timers is set";
        return Err(ApiError::bad_request(text));
    }
    if validated.len() > limits::BATCH_ITEMS_MAX {
        let max = limits::BATCH_ITEMS_MAX;
        let text = format!("operations has more than {max} messages and acks");
        return Err(ApiError::bad_request(text));
    }
    let mut required_leases = fields.required_leases.flatten().unwrap_or_default();
    required_leases.retain(|lease_id| !lease_id.is_empty());
    Ok(Transaction { operations: validated, required_leases, kv, timers })
}

/// Decodes `kv` or `timers`. Status 400 is kept. As the protocol requires, other errors of an
/// operation, such as an oversized value, become rollbacks with status 200.
fn decode_array<T>(
    array: Option<&RawValue>,
    decode: impl FnOnce(&RawValue) -> Result<Vec<T>, ApiError>,
) -> Result<Vec<T>, ApiError> {
    let ops = array.filter(|array| array.get() != "null").map_or(Ok(Vec::new()), decode);
    ops.map_err(|err| match err.kind {
        ErrorKind::Operation(mut cause) => {
            let message = format!("{}: {}; {ROLLED_BACK}", cause.reason, err.message);
            match std::mem::replace(&mut cause.status, 200) {
                400 => ApiError::bad_request(message),
                _ => ApiError::new(ErrorKind::Operation(cause), message),
            }
        }
        _ => err,
    })
}

impl<'a> Operation<'a> {
    /// Returns a key that belongs to another form of operation.
    fn misplaced_key(&self) -> Option<&'static str> {
        let allowed = match self.kind.as_ref()?.as_deref()? {
            "push" if matches!(self.items, Some(Some(_))) => &["items"],
            "push" => ItemKey::VARIANTS,
            "ack" => AckKey::VARIANTS,
            _ => return None,
        };
        let present = OperationKey::VARIANTS
            .iter()
            .enumerate()
            .filter(|(index, _)| self.present & (1 << index) != 0);
        let mut keys = present.map(|(_, key)| *key);
        keys.find(|key| *key != "type" && !allowed.contains(key) && !self.is_null(key))
    }

    /// Whether `key` was sent as `null`, as by a client with one type for all operations.
    fn is_null(&self, key: &str) -> bool {
        match key {
            "items" => matches!(self.items, Some(None)),
            _ => self.ack.is_null(key) || self.item.is_null(key),
        }
    }

    /// Validates the operation and appends it to `validated`, one entry per pushed item or ack.
    fn validate(
        self,
        position: usize,
        body: BodyBytes<'a>,
        validated: &mut Vec<TransactionOp>,
    ) -> Result<(), ApiError> {
        const PAYLOAD_DEFAULT: &str = "{}";
        let field_path = |field: &str| format!("operations[{position}].{field}");
        if let Some(key) = self.misplaced_key() {
            return Err(ApiError::bad_request(format!(
                "{} does not apply to this operation; remove it",
                field_path(key)
            )));
        }
        match (self.kind.flatten().as_deref(), self.items.flatten()) {
            (Some("push"), Some(items)) => {
                for (index, item) in items.into_iter().enumerate() {
                    let field_path = |field: &str| field_path(&format!("items[{index}].{field}"));
                    let item = item.validate(body, PAYLOAD_DEFAULT, field_path)?;
                    validated.push(TransactionOp::Push(item));
                }
            }
            (Some("push"), None) => {
                let item = self.item.with_transaction_id(self.ack.transaction_id);
                let item = item.validate(body, PAYLOAD_DEFAULT, field_path)?;
                validated.push(TransactionOp::Push(item));
            }
            (Some("ack"), _) => {
                validated.push(TransactionOp::Ack(self.ack.validate(None, field_path)?))
            }
            _ => {
                let text = format!("{} must be \"push\" or \"ack\"", field_path("type"));
                return Err(ApiError::bad_request(text));
            }
        }
        Ok(())
    }
}

pub const DOC: Doc = Doc::new(Tag::Durable, "Run a transaction")
    .bounds("At most 10,000 messages and acks, with the limits of pushes, acks, KV and timers. Each of up to \
        10,000 required leases is checked once; uncached ones are found 1,024 per pass over \
        the tenant's own groups.")
    .note("Needs read-write access, unless it only schedules timers, with or without pushes.")
    .body::<TransactionBody<'_>>()
    .returns::<TransactionResponse<'_>>();

#[cfg(test)]
mod tests {
    use super::*;
    use crate::queue::api::testing::assert_rejected;
    use crate::types::{Ack, AckStatus, PushItem};

    fn transaction(body: &str) -> Result<Transaction, ApiError> {
        decode(&Request::for_test("", "", body))
    }

    fn pushes(transaction: Transaction) -> Vec<PushItem> {
        let operations = transaction.operations.into_iter();
        let pushes = operations.map(|operation| match operation {
            TransactionOp::Push(item) => item,
            TransactionOp::Ack(ack) => panic!("{ack:?}"),
        });
        pushes.collect()
    }

    fn acks(transaction: Transaction) -> Vec<Ack> {
        let operations = transaction.operations.into_iter();
        let acks = operations.map(|operation| match operation {
            TransactionOp::Ack(ack) => ack,
            TransactionOp::Push(item) => panic!("{item:?}"),
        });
        acks.collect()
    }

    #[test]
    fn preserves_operation_order() {
        let body = "{\"operations\":[\
            {\"type\":\"push\",\"items\":[{\"queue\":\"a\"},{\"queue\":\"b\"}]},\
            {\"type\":\"ack\",\"transactionId\":\"t\",\"partitionId\":\"1\"},\
            {\"type\":\"push\",\"queue\":\"c\",\"transactionId\":\"u\"}],\
            \"requiredLeases\":[\"l\",\"\",\"m\"],\"kv\":[],\"timers\":null}";
        let transaction = transaction(body).unwrap();
        let kinds = transaction.operations.iter().map(|operation| match operation {
            TransactionOp::Push(item) => item.queue.clone(),
            TransactionOp::Ack(ack) => ack.transaction_id.clone(),
        });
        assert_eq!(kinds.collect::<Vec<_>>().join(" "), "a b t c");
        assert_eq!(transaction.required_leases, ["l".into(), "m".into()] as [Box<str>; 2]);
    }

    #[test]
    fn push_accepts_trace_id_and_data_alias() {
        let trace = "018f4d3e-2b7c-7e0f-9d6e-0a1b2c3d4e5f";
        for (rest, payload, has_trace) in [
            ("", "{}", false),
            (r#","payload":null"#, "null", false),
            (r#","data":[1]"#, "[1]", false),
            (&*format!(r#","traceId":"{trace}""#), "{}", true),
            (r#","traceId":"no uuid""#, "{}", false),
            (r#","traceId":null"#, "{}", false),
            (r#","traceId":5"#, "{}", false),
        ] {
            for operation in [
                format!(r#"{{"type":"push","queue":"q"{rest}}}"#),
                format!(r#"{{"type":"push","items":[{{"queue":"q"{rest}}}]}}"#),
            ] {
                let body = format!(r#"{{"operations":[{operation}]}}"#);
                let item = pushes(transaction(&body).unwrap()).remove(0);
                assert_eq!(item.payload, payload, "{rest}");
                assert_eq!(item.trace_id.is_some(), has_trace, "{rest}");
                assert_eq!(&*item.partition, "Default");
                assert_eq!(item.transaction_id.len(), 36, "expected a generated UUID");
            }
        }
    }

    #[test]
    fn decodes_acks() {
        let body = "{\"operations\":[{\"type\":\"ack\",\"transactionId\":\"t\",\
            \"partitionId\":\"x\",\"status\":\"failed\",\"consumerGroup\":\"\",\
            \"leaseId\":\"l\",\"error\":\"e\"}]}";
        let ack = acks(transaction(body).unwrap()).remove(0);
        assert_eq!((ack.partition_id, ack.status), (None, AckStatus::Failed));
        assert_eq!(&*ack.group, "__QUEUE_MODE__");
        assert_eq!((ack.lease_id, ack.error), (Some("l".into()), Some("e".into())));
    }

    #[test]
    fn rejects_malformed_transactions() {
        let ack = r#"{"type":"ack","transactionId":"t","partitionId":"1"}"#;
        for (body, expected) in [
            ("", "a JSON body is required"),
            ("{}", "at least one push or ack"),
            (r#"{"operations":null}"#, "at least one push or ack"),
            (r#"{"operations":5}"#, "an array as operations"),
            (r#"{"operations":[]}"#, "at least one push or ack"),
            (r#"{"operations":[{"type":"push","items":[]}]}"#, "at least one"),
            (r#"{"operations":[5]}"#, "an object as an operation"),
            (r#"{"operations":[{}]}"#, "operations[0].type must be"),
            (r#"{"operations":[{"type":"kv"}]}"#, "operations[0].type must be"),
            (r#"{"operations":[{"type":"push"}]}"#, "operations[0].queue is required"),
            (
                r#"{"operations":[{"type":"push","items":[{"queue":"q"},{}]}]}"#,
                "operations[0].items[1].queue is required",
            ),
            (r#"{"operations":[{"type":"ack"}]}"#, "operations[0].transactionId is required"),
            (
                &format!(r#"{{"operations":[{ack}],"requiredLeases":"l"}}"#),
                "requiredLeases must be an array of strings",
            ),
            (
                &format!(r#"{{"operations":[{ack}],"requiredLeases":[5]}}"#),
                "requiredLeases must be an array of strings",
            ),
            (&format!(r#"{{"operations":[{ack}],"kv":{{}}}}"#), "kv must be an array"),
        ] {
            assert_rejected(transaction(body), expected);
        }
    }

    #[test]
    fn limits_operation_count() {
        let items = vec![r#"{"queue":"q"}"#; limits::BATCH_ITEMS_MAX].join(",");
        let push = format!(r#"{{"type":"push","items":[{items}]}}"#);
        assert!(transaction(&format!(r#"{{"operations":[{push}]}}"#)).is_ok());
        let err = transaction(&format!(r#"{{"operations":[{push},{push}]}}"#)).unwrap_err();
        assert!(err.message.contains("more than 10000 messages and acks"));
    }
}
