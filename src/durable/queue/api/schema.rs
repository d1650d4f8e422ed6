//! OpenAPI schemas of the durable messages that are read or written without serde types.

#![expect(dead_code, reason = "only the schemas are used")]

use schemars::JsonSchema;
use serde_json::Value;

use crate::types::Autopilot;
use queen_api::timestamp::Timestamp;

#[derive(JsonSchema)]
#[schemars(rename_all = "camelCase")]
pub(crate) struct PushedMessage {
    index: u32,
    #[schemars(rename = "message_id")]
    message_id: String,
    #[schemars(rename = "transaction_id")]
    transaction_id: String,
    queue_name: String,
    #[schemars(extend("enum" = ["queued", "duplicate", "buffered"]))]
    status: String,
    /// Absent while the message is in the spool.
    offset: Option<i64>,
    expires_at: Option<Timestamp>,
    /// Likely mistakes in the item, if any.
    warnings: Option<Vec<String>>,
}

#[derive(JsonSchema)]
#[schemars(rename_all = "camelCase")]
pub(crate) struct PopParams {
    /// The consumer group. Defaults to `__QUEUE_MODE__`.
    consumer_group: Option<String>,
    /// The maximum number of messages over all partitions. Defaults to 200.
    batch: Option<u32>,
    /// The maximum number of partitions to lease. Defaults to 1.
    partitions: Option<u32>,
    /// Lets the broker choose an omitted `batch` (up to 200) and `partitions` (up to 64).
    autopilot: Option<bool>,
    /// Long-polls if there is no message.
    wait: Option<bool>,
    /// The long-poll timeout in milliseconds. Defaults to 30,000.
    timeout: Option<u32>,
    /// Acknowledges on delivery.
    auto_ack: Option<bool>,
    /// An alias of `autoAck`.
    commit_on_delivery: Option<bool>,
    /// Defaults to the queue's `leaseTime`.
    lease_seconds: Option<u32>,
    /// The start of a new group: `all` (the default) or `new`.
    subscription_mode: Option<String>,
    /// The start of a new group: `now` or a time. Overrides the mode.
    subscription_from: Option<String>,
    /// Delivers only the newest message of each partition.
    conflation: Option<bool>,
}

#[derive(JsonSchema)]
pub(crate) struct DiscoveryParams {
    namespace: Option<String>,
    task: Option<String>,
}

#[derive(JsonSchema)]
#[schemars(rename_all = "camelCase")]
pub(crate) struct PopResponse {
    success: bool,
    queue: Option<String>,
    partition: Option<String>,
    partition_id: Option<String>,
    /// Empty with `autoAck`.
    lease_id: Option<String>,
    consumer_group: Option<String>,
    messages: Vec<DeliveredMessage>,
    partitions_claimed: Option<u32>,
    autopilot: Option<Autopilot>,
    conflation: Option<bool>,
    conflation_conflict: Option<bool>,
}

#[derive(JsonSchema)]
#[schemars(rename_all = "camelCase")]
pub(crate) struct DeliveredMessage {
    id: String,
    transaction_id: String,
    trace_id: Option<String>,
    /// The payload.
    data: Value,
    producer_sub: Option<String>,
    created_at: Timestamp,
    expires_at: Option<Timestamp>,
    offset: i64,
    partition_id: String,
    partition: String,
    /// Only in a pop by namespace or task.
    queue: Option<String>,
    lease_id: String,
    consumer_group: String,
    delivery_attempt: u32,
    /// The expired leases that count against the partition's first message. Absent below 4, or below
    /// 2 if the queue has `maxDeliveries`.
    expired_leases: Option<u32>,
}

#[derive(JsonSchema)]
#[schemars(rename_all = "camelCase")]
pub(crate) struct AckResult {
    index: u32,
    transaction_id: String,
    success: bool,
    error: Option<String>,
    lease_released: bool,
    dlq: bool,
    noop: bool,
    /// Messages that a conflating group skipped.
    conflated: Option<u64>,
    /// The sum of the pauses between a message's retries. Only for an ack with `defaultRetryLimit`.
    retry_window_ms: Option<u64>,
}

#[derive(JsonSchema)]
#[schemars(rename_all = "camelCase")]
pub(crate) struct AckAndPopParams {
    /// A group that has popped from this queue before. Defaults to `__QUEUE_MODE__`.
    consumer_group: Option<String>,
    /// As for a pop.
    batch: Option<u32>,
    /// As for a pop.
    partitions: Option<u32>,
    /// As for a pop.
    autopilot: Option<bool>,
    /// As for a pop.
    lease_seconds: Option<u32>,
}

#[derive(JsonSchema)]
pub(crate) struct AckAndPopResponse {
    results: Vec<AckResult>,
    messages: Vec<DeliveredMessage>,
}
