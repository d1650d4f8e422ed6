//! OpenAPI schemas of the KV requests, which are read without serde types.

#![expect(dead_code, reason = "only the schemas are used")]

use schemars::JsonSchema;
use serde_json::Value;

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
    /// The version that the key must have, or 0 if it must not exist. Omit it for an unconditional write: `null` is rejected.
    #[schemars(with = "u64", default, skip_serializing_if = "Option::is_none")]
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
pub(crate) struct KvListBody {
    namespace: String,
    #[schemars(flatten)]
    page: KvPage,
    include_expired: Option<bool>,
}
