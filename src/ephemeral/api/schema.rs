//! OpenAPI schemas of the ephemeral messages that are read or written without serde types.

#![expect(dead_code, reason = "only the schemas are used")]

use std::collections::BTreeMap;

use schemars::JsonSchema;
use serde_json::Value;

use queen_api::ErrorBody;
use queen_api::openapi::Or;
use queen_api::timestamp::Timestamp;

#[derive(JsonSchema)]
#[schemars(rename_all = "camelCase")]
pub(crate) struct EphemeralPushed {
    pushed: u32,
    /// Messages that were already due on arrival.
    expired: Option<u32>,
    /// Messages for a reply address that has ended.
    discarded: Option<u32>,
    /// The earliest deadline of the messages.
    expires_at: Option<Timestamp>,
}

#[derive(JsonSchema)]
pub(crate) struct EphemeralPopped {
    queue: String,
    /// For a subscriber, the `position` of its next pop.
    position: Option<String>,
    /// For a subscriber, whether messages may be missing before those of this response.
    gap: Option<bool>,
    messages: Vec<EphemeralMessage>,
}

#[derive(JsonSchema)]
#[schemars(rename_all = "camelCase")]
pub(crate) struct EphemeralMessage {
    /// Stays the same across redeliveries.
    id: String,
    partition: String,
    created_at: Timestamp,
    expires_at: Option<Timestamp>,
    /// Deliveries to this group, including this one.
    attempts: u32,
    payload: Value,
}

pub(crate) type Headers = BTreeMap<String, String>;

#[derive(JsonSchema)]
pub(crate) struct EphemeralReply {
    /// Present unless there is `bytes`.
    payload: Option<Value>,
    /// A binary payload, as padded base64.
    bytes: Option<String>,
    headers: Option<Headers>,
}

#[derive(JsonSchema)]
pub(crate) struct EphemeralAcked {
    results: Vec<EphemeralAckResult>,
}

#[derive(JsonSchema)]
pub(crate) struct EphemeralAckResult {
    id: String,
    #[schemars(extend("enum" = ["acked", "redelivered", "stale", "unknown"]))]
    outcome: String,
}

#[derive(JsonSchema)]
pub(crate) struct ExchangeResponse<'a> {
    acks: Vec<Or<WithStatus<EphemeralAcked>, WithStatus<ErrorBody<'a>>>>,
    pushes: Vec<Or<WithStatus<EphemeralPushed>, WithStatus<ErrorBody<'a>>>>,
    pop: Option<Or<WithStatus<EphemeralPopped>, WithStatus<ErrorBody<'a>>>>,
}

#[derive(JsonSchema)]
#[schemars(rename = "{T}Part")]
pub(crate) struct WithStatus<T> {
    /// The HTTP status that a separate request would have had.
    status: u16,
    #[schemars(flatten)]
    body: T,
}
