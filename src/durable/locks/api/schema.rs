//! OpenAPI schemas of the lock operations that are read or written without serde types.

#![expect(dead_code, reason = "only the schemas are used")]

use schemars::JsonSchema;
use serde_json::Value;

use queen_api::timestamp::Timestamp;

#[derive(JsonSchema)]
#[schemars(rename_all = "camelCase")]
pub(crate) struct LockOperation {
    #[schemars(extend("enum" = ["acquire", "renew", "release", "get"]))]
    op: String,
    name: String,
    owner: Option<String>,
    /// Required by `acquire` and `renew`.
    ttl_seconds: Option<u64>,
    /// The number of permits. Defaults to 1.
    limit: Option<u32>,
    slot: Option<u32>,
    /// Required by `renew` and `release`.
    token: Option<i64>,
}

#[derive(JsonSchema)]
pub(crate) struct LockResults {
    results: Vec<LockResult>,
}

#[derive(JsonSchema)]
pub(crate) struct LockResult {
    index: u32,
    op: String,
    name: String,
    acquired: Option<bool>,
    renewed: Option<bool>,
    released: Option<bool>,
    held: Option<bool>,
    /// The owner held the lock before this request.
    already: Option<bool>,
    /// `held` or `lost`.
    reason: Option<String>,
    slot: Option<u32>,
    /// The fencing token.
    token: Option<i64>,
    owner: Option<String>,
    /// A KV operation that fails a transaction if the lock has been lost.
    guard: Option<Value>,
    holders: Option<Vec<LockHolder>>,
}

#[derive(JsonSchema)]
#[schemars(rename_all = "camelCase")]
pub(crate) struct LockHolder {
    slot: u32,
    owner: Option<String>,
    token: Option<i64>,
    since: Option<Timestamp>,
    expires_at: Option<Timestamp>,
    renewed_at: Option<Timestamp>,
}
