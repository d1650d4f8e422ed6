//! OpenAPI schemas of the timer operations that are read or written without serde types.

#![expect(dead_code, reason = "only the schemas are used")]

use schemars::JsonSchema;

use queen_api::timestamp::Timestamp;

#[derive(JsonSchema)]
#[schemars(rename_all = "camelCase")]
pub(crate) struct TimerOperation {
    #[schemars(extend("enum" = ["schedule", "reschedule", "cancel"]))]
    op: String,
    queue: String,
    timer_key: String,
    partition: Option<String>,
    /// Required for scheduling, as are `txn` and `payload`.
    delay_ms: Option<f64>,
    /// The transaction id of the message.
    txn: Option<String>,
    /// JSON text in base64.
    payload: Option<String>,
    payload_zstd: Option<bool>,
    encrypted: Option<bool>,
}

#[derive(JsonSchema)]
pub(crate) struct TimerResults {
    results: Vec<TimerResult>,
}

#[derive(JsonSchema)]
#[schemars(rename_all = "camelCase")]
pub(crate) struct TimerResult {
    ok: bool,
    #[schemars(extend("enum" = ["scheduled", "rescheduled", "cancelled", "absent"]))]
    status: String,
    queue: String,
    timer_key: String,
    txn: Option<String>,
    message_id: Option<String>,
    deliver_at: Option<Timestamp>,
}

#[derive(JsonSchema)]
pub(crate) struct CancelParams {
    /// Echoed if the timer is absent.
    txn: Option<String>,
}

#[derive(JsonSchema)]
pub(crate) struct ListParams {
    /// `list` (the default) or `count`.
    mode: Option<String>,
    /// Selects the keys with this prefix. Required for `count`.
    prefix: Option<String>,
    after: Option<String>,
    /// Defaults to 100, and is clamped to 1 to 1,000.
    limit: Option<u32>,
}

#[derive(JsonSchema)]
#[schemars(rename_all = "camelCase")]
pub(crate) struct TimerList {
    rows: Vec<PendingTimer>,
    truncated: bool,
    next_after: Option<String>,
}

#[derive(JsonSchema)]
pub(crate) struct TimerCount {
    count: u64,
}

#[derive(JsonSchema)]
#[schemars(rename_all = "camelCase")]
pub(crate) struct PendingTimer {
    queue: String,
    timer_key: String,
    partition: String,
    deliver_at: Timestamp,
    txn: String,
    message_id: String,
    payload_zstd: bool,
    encrypted: bool,
    producer_sub: Option<String>,
    attempts: u32,
    last_error: Option<String>,
    claimed: bool,
    created_at: Timestamp,
    updated_at: Timestamp,
}

#[derive(JsonSchema)]
pub(crate) struct FoundTimer {
    found: bool,
    #[schemars(flatten)]
    timer: PendingTimer,
    /// In base64.
    payload: String,
}

#[derive(JsonSchema)]
#[schemars(rename_all = "camelCase")]
pub(crate) struct AbsentTimer {
    found: bool,
    queue: String,
    timer_key: String,
}
