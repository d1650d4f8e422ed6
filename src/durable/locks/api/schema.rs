//! OpenAPI schema of a lock operation, which is read without serde types.

#![expect(dead_code, reason = "only the schema is used")]

use schemars::JsonSchema;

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
