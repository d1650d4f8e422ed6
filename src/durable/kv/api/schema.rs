//! OpenAPI schemas of the KV operations that are read or written without serde types.

#![expect(dead_code, reason = "only the schemas are used")]

use schemars::JsonSchema;
use serde_json::Value;

use crate::types::KvConflict;
use queen_api::timestamp::Timestamp;

#[derive(JsonSchema)]
pub(crate) struct KvOperation {
    #[schemars(extend("enum" = ["get", "getMany", "getPrefix", "put", "putIfAbsent", "delete", "incr", "check"]))]
    op: String,
    ns: String,
    /// Required except by `getMany` and `getPrefix`.
    key: Option<String>,
    /// For `getMany`.
    keys: Option<Vec<String>>,
    #[schemars(flatten)]
    page: KvPage,
    #[schemars(flatten)]
    write: KvPut,
    /// For `incr`, as are `min` and `max`.
    delta: Option<f64>,
    min: Option<f64>,
    max: Option<f64>,
}

#[derive(JsonSchema)]
#[schemars(rename_all = "camelCase")]
pub(crate) struct KvPut {
    value: Option<Value>,
    /// A write needs either this or `forever`.
    ttl_seconds: Option<u64>,
    forever: Option<bool>,
    #[schemars(flatten)]
    condition: KvCondition,
}

#[derive(JsonSchema)]
pub(crate) struct KvCondition {
    /// The version that the key must have, or 0 if it must not exist.
    expect: Option<u64>,
    /// Rolls back the whole request if this operation is not applied.
    required: Option<bool>,
}

#[derive(JsonSchema)]
#[schemars(rename_all = "camelCase")]
pub(crate) struct KvPage {
    prefix: Option<String>,
    after: Option<String>,
    limit: Option<u32>,
    keys_only: Option<bool>,
}

#[derive(JsonSchema)]
#[schemars(rename_all = "camelCase")]
pub(crate) struct KvResult {
    index: u32,
    op: String,
    key: Option<String>,
    /// For `get`.
    found: Option<bool>,
    /// For writes and `check`.
    applied: Option<bool>,
    reason: Option<KvConflict>,
    value: Option<Value>,
    version: Option<i64>,
    expires_at: Option<Timestamp>,
    updated_at: Option<Timestamp>,
    /// For `getMany` and `getPrefix`.
    rows: Option<Vec<KvEntry>>,
    missing: Option<Vec<String>>,
    truncated: Option<bool>,
    next_after: Option<String>,
}

#[derive(JsonSchema)]
pub(crate) struct KvResults {
    results: Vec<KvResult>,
    /// `kv_precondition` if a required operation failed and nothing was applied.
    reason: Option<String>,
    #[schemars(flatten)]
    failure: KvFailure,
}

#[derive(JsonSchema)]
#[schemars(rename_all = "camelCase")]
pub(crate) struct KvFailure {
    ok: Option<bool>,
    /// The required KV operation that failed.
    failed_index: Option<u32>,
    kv_reason: Option<KvConflict>,
    value: Option<Value>,
    version: Option<i64>,
}

#[derive(JsonSchema)]
#[schemars(rename_all = "camelCase")]
pub(crate) struct KvEntry {
    key: String,
    value: Option<Value>,
    version: i64,
    expires_at: Option<Timestamp>,
    updated_at: Timestamp,
    /// Only with `includeExpired`.
    expired: Option<bool>,
}

#[derive(JsonSchema)]
#[schemars(rename_all = "camelCase")]
pub(crate) struct KvListBody {
    namespace: String,
    #[schemars(flatten)]
    page: KvPage,
    include_expired: Option<bool>,
}

#[derive(JsonSchema)]
#[schemars(rename_all = "camelCase")]
pub(crate) struct KvList {
    rows: Vec<KvEntry>,
    truncated: bool,
    next_after: Option<String>,
    bytes: u64,
}

#[derive(JsonSchema)]
#[schemars(rename_all = "camelCase")]
pub(crate) struct KvNamespaceList {
    namespaces: Vec<KvNamespace>,
    truncated: bool,
    next_after: Option<String>,
}

#[derive(JsonSchema)]
pub(crate) struct KvNamespace {
    namespace: String,
    rows: u64,
}
