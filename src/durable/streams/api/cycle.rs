//! `POST /streams/v1/cycle`: commits one *cycle* of a stream query atomically: the changes to its
//! state in one partition, the messages that it produced, and the ack of the messages that it read.

use std::borrow::Cow;
use std::str::FromStr;

use hashlink::LinkedHashMap;
use schemars::JsonSchema;
use serde::de::{IgnoredAny, MapAccess};
use serde::{Deserialize, Serialize};
use serde_json::Number;
use serde_json::value::RawValue;
use strum::VariantNames;

use super::{id, nonempty_name};
use crate::queue::api::ack::{ack_error_message, parse_status};
use crate::queue::api::push::{Item, ItemKey};
use crate::queue::api::validate::{check_nesting, name};
use crate::transaction::api::describe_rollback;
use crate::types::{
    Ack, AckError, AckStatus, Command, Cycle, CycleError, CycleLease, CycleOutcome, PushItem,
    StreamValue, Transaction, TransactionOp,
};
use queen_api::json::{Fields, NullableText, parse_body, store};
use queen_api::openapi::{Doc, Tag};
use queen_api::{ApiError, BodyBytes, JsonResponse, Request};
use queen_types::limits::STREAM_KEY_BYTES_MAX;

#[derive(Deserialize, JsonSchema)]
pub(crate) struct CycleRequest<'a> {
    query_id: String,
    partition_id: String,
    /// Defaults to `streams.` followed by the query's name.
    consumer_group: Option<String>,
    /// Applied in order.
    #[serde(borrow)]
    state_ops: Option<Vec<StateOp<'a>>>,
    /// Items as in a push, where `messageId` is the default `transactionId`. One with an empty `queue` is skipped. A `link` beside a payload is ignored.
    #[serde(borrow)]
    #[schemars(with = "Option<Vec<Item<'a>>>")]
    push_items: Option<Vec<&'a RawValue>>,
    /// Without it the cycle is rolled back if the group has a lease on the partition (`partition_leased`), or if a key that it deletes does not exist (`key_gone`).
    ack: Option<CycleAck>,
    /// With `false`, unsettled messages stay leased until the lease expires.
    release_lease: Option<bool>,
}

#[derive(Deserialize, JsonSchema)]
struct StateOp<'a> {
    /// `upsert` or `delete`.
    #[serde(rename = "type")]
    kind: String,
    key: String,
    #[serde(borrow)]
    value: Option<&'a RawValue>,
}

#[derive(Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
struct CycleAck {
    /// Of the last message to complete. With `failed` or `dlq`, of the batch's first unsettled message, because dead-lettering also settles the earlier ones, without their results.
    transaction_id: Option<String>,
    lease_id: Option<String>,
    status: Option<String>,
    /// 0 under a claim. Otherwise `transactionId` decides which messages are settled.
    count: Option<u32>,
}

/// Decodes a cycle. A negative ack discards the state changes and pushes, because the messages are
/// delivered again.
pub fn cycle(request: &Request<'_>) -> Result<Command, ApiError> {
    let body: CycleRequest<'_> = request.json()?;
    let mut cycle = Cycle {
        query_id: id("query_id", &body.query_id)?,
        partition_id: id("partition_id", &body.partition_id)?,
        group: nonempty_name("consumer_group", body.consumer_group)?,
        state: Vec::new(),
        transaction: Transaction::default(),
        lease: None,
    };
    for (index, op) in body.state_ops.into_iter().flatten().enumerate() {
        let value = op.value(index, request.body)?;
        cycle.state.push((op.key.into(), value));
    }
    let operations = &mut cycle.transaction.operations;
    for (index, item) in body.push_items.into_iter().flatten().enumerate() {
        operations.extend(push_item(index, item, request)?.map(TransactionOp::Push));
    }
    if let Some(ack) = body.ack {
        let lease = cycle.lease.insert(CycleLease {
            id: ack.lease_id.unwrap_or_default().into(),
            count: ack.count.unwrap_or(0),
            release: body.release_lease.unwrap_or(true),
        });
        let status = parse_status(ack.status.as_deref(), || "ack.status".into())?;
        if status != AckStatus::Completed {
            cycle.state.clear();
            operations.clear();
        }
        let transaction_id = ack.transaction_id.unwrap_or_default();
        if lease.count > 0 || !transaction_id.is_empty() {
            operations.push(TransactionOp::Ack(Ack {
                partition_id: cycle.partition_id,
                transaction_id: name(transaction_id.into(), || "ack.transactionId".to_owned())?,
                status,
                group: cycle.group.clone().unwrap_or_default(),
                lease_id: Some(lease.id.clone()),
                error: None,
                default_retry_limit: None,
            }));
        } else if !lease.release {
            let text = "a cycle that settles no message must release its lease, or a retry would be applied twice";
            return Err(ApiError::bad_request(text));
        }
    }
    Ok(Command::Cycle(Box::new(cycle)))
}

impl StateOp<'_> {
    /// Validates the operation. Returns `None` for a delete.
    fn value(&self, index: usize, body: BodyBytes<'_>) -> Result<Option<StreamValue>, ApiError> {
        #[derive(Deserialize)]
        #[serde(rename_all = "camelCase")]
        struct Window<'a> {
            #[serde(borrow)]
            window_end: &'a RawValue,
        }

        let invalid =
            |problem: &str| Err(ApiError::bad_request(format!("state_ops[{index}].{problem}")));
        if self.key.len() > STREAM_KEY_BYTES_MAX {
            return invalid(&format!("key is longer than {STREAM_KEY_BYTES_MAX} bytes"));
        }
        let json = match self.kind.as_str() {
            "upsert" => check_nesting(self.value.unwrap_or(RawValue::NULL).into(), || {
                format!("state_ops[{index}].value")
            })?,
            "delete" => return Ok(None),
            _ => return invalid(r#"type must be "upsert" or "delete""#),
        };
        let window = Some(json)
            .filter(|json| json.starts_with('{'))
            .and_then(|json| serde_json::from_str::<Window<'_>>(json).ok());
        Ok(Some(StreamValue {
            json: body.share_or_copy(json),
            window_end_ms: window
                .and_then(|window| window.window_end.get().parse::<Number>().ok()?.as_f64()),
        }))
    }
}

/// A push item that may also have a `messageId`, which serves as its default `transactionId`.
#[derive(Default)]
struct SinkItem<'a> {
    item: Item<'a>,
    message_id: Option<Option<Cow<'a, str>>>,
    /// Refers to a stored copy of the payload. SDKs send both, for brokers that have no links.
    link: Option<IgnoredAny>,
}

enum SinkKey {
    Item(ItemKey),
    MessageId,
    Link,
}

impl SinkKey {
    const MESSAGE_ID: &str = "messageId";
    const LINK: &str = "link";
}

impl VariantNames for SinkKey {
    const VARIANTS: &[&str] = &{
        let mut keys = [SinkKey::MESSAGE_ID; ItemKey::VARIANTS.len() + 2];
        keys[ItemKey::VARIANTS.len() + 1] = SinkKey::LINK;
        keys.split_at_mut(ItemKey::VARIANTS.len()).0.copy_from_slice(ItemKey::VARIANTS);
        keys
    };
}

impl FromStr for SinkKey {
    type Err = strum::ParseError;

    fn from_str(text: &str) -> Result<SinkKey, Self::Err> {
        match text {
            SinkKey::MESSAGE_ID => Ok(SinkKey::MessageId),
            SinkKey::LINK => Ok(SinkKey::Link),
            _ => text.parse().map(SinkKey::Item),
        }
    }
}

impl<'a> Fields<'a> for SinkItem<'a> {
    type Key = SinkKey;

    const NAME: &'static str = Item::NAME;
    /// Only the broker sets this.
    const IGNORED: &'static [&'static str] = &["producerSub"];

    fn read<A: MapAccess<'a>>(&mut self, key: SinkKey, map: &mut A) -> Result<(), A::Error> {
        match key {
            SinkKey::Item(key) => self.item.read(key, map),
            SinkKey::MessageId => {
                let text = map.next_value_seed(NullableText(SinkKey::MESSAGE_ID))?;
                store(&mut self.message_id, SinkKey::MESSAGE_ID, text)
            }
            SinkKey::Link => store(&mut self.link, SinkKey::LINK, map.next_value()?),
        }
    }
}

fn push_item<'a>(
    index: usize,
    item: &'a RawValue,
    request: &Request<'a>,
) -> Result<Option<PushItem>, ApiError> {
    let path = |field: &str| format!("push_items[{index}].{field}");
    let SinkItem { item, message_id, link } =
        parse_body(BodyBytes::borrowed(item.get().as_bytes()))
            .map_err(|error| ApiError::bad_request(format!("push_items[{index}]: {error}")))?;
    if link.is_some() && !item.has_payload() {
        let text = format!("{} is not supported; send the payload with it", path("link"));
        return Err(ApiError::bad_request(text));
    }
    let Some(item) = item.for_stream(message_id.flatten()) else {
        return Ok(None);
    };
    Ok(Some(PushItem {
        producer: request.principal.subject().cloned(),
        ..item.validate(request.body, "{}", path)?
    }))
}

/// A rollback also has status 200.
#[derive(Default, Serialize, JsonSchema)]
pub(crate) struct CycleResponse<'a> {
    success: bool,
    query_id: String,
    partition_id: String,
    #[serde(rename = "queueName")]
    source_queue: Option<&'a str>,
    state_ops_applied: usize,
    push_results: Vec<SinkResult<'a>>,
    ack_result: Option<CycleAckResult>,
    #[serde(skip_serializing_if = "Option::is_none")]
    error: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    code: Option<&'static str>,
}

#[derive(Serialize, JsonSchema)]
struct SinkResult<'a> {
    queue: &'a str,
    partition: &'a str,
    ok: bool,
    count: usize,
}

#[derive(Serialize, JsonSchema)]
struct CycleAckResult {
    success: bool,
    count: u32,
    lease_released: bool,
    dlq: bool,
}

pub(crate) fn response(CycleOutcome { cycle, result }: &CycleOutcome) -> JsonResponse {
    let [query_id, partition_id] = [cycle.query_id, cycle.partition_id]
        .map(|id| id.map(|id| id.to_string()).unwrap_or_default());
    let response = CycleResponse { query_id, partition_id, ..CycleResponse::default() };
    JsonResponse::ok(&match result {
        Ok(committed) => CycleResponse {
            success: true,
            source_queue: Some(&committed.source_queue),
            state_ops_applied: cycle.state.len(),
            push_results: sink_results(&cycle.transaction),
            ack_result: cycle.lease.as_ref().map(|lease| CycleAckResult {
                success: true,
                count: lease.count,
                lease_released: committed.lease_released,
                dlq: committed.dead_lettered,
            }),
            ..response
        },
        Err(error) => {
            let (code, text) = describe(error);
            CycleResponse {
                error: Some(format!("{text}; the cycle was rolled back")),
                code: Some(code),
                ..response
            }
        }
    })
}

fn sink_results(transaction: &Transaction) -> Vec<SinkResult<'_>> {
    let mut counts = LinkedHashMap::new();
    for operation in &transaction.operations {
        if let TransactionOp::Push(item) = operation {
            *counts.entry((&*item.queue, &*item.partition)).or_insert(0) += 1;
        }
    }
    counts
        .into_iter()
        .map(|((queue, partition), count)| SinkResult { queue, partition, ok: true, count })
        .collect()
}

fn describe(error: &CycleError) -> (&'static str, String) {
    let (code, text) = match error {
        CycleError::Transaction(reason) => return describe_rollback(reason),
        CycleError::UnknownSource => {
            ("not_found", "the query is not registered, or its source has no such partition")
        }
        CycleError::Lease => ("rejected_ack", ack_error_message(AckError::Lease)),
        CycleError::PartitionLeased => {
            ("partition_leased", "a runner has leased the partition; read the state again later")
        }
        CycleError::KeyGone => {
            ("key_gone", "another cycle has already deleted one of the keys; read the state again")
        }
    };
    (code, text.to_owned())
}

pub const DOC: Doc = Doc::new(Tag::Streams, "Commit a stream cycle")
    .bounds(
        "10,000 state operations and 10,000 pushes within `QUEEN_MAX_BODY_BYTES`, and one ack. \
         Without an ack, each deleted key is looked up.",
    )
    .body::<CycleRequest<'_>>()
    .returns::<CycleResponse<'_>>();
