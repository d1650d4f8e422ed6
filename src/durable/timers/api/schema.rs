//! OpenAPI schemas of the timer requests, which are read without serde types.

#![expect(dead_code, reason = "only the schemas are used")]

use schemars::JsonSchema;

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
