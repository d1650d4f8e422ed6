//! The JSON form of a queue's effective options, as returned by `configure` and the listing.

use schemars::JsonSchema;
use serde::Serialize;
use serde_json::Number;

use crate::types::{EffectiveOptions, Policy, WindowBuffer};
use queen_api::write_json::thousandths;

#[derive(Serialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
#[schemars(rename = "EffectiveEphemeralOptions")]
pub(super) struct OptionsView {
    max_bytes: u64,
    max_length: u64,
    policy: Policy,
    ttl_seconds: Option<Number>,
    ttl_ms: Option<u64>,
    queue_expires_ms: Option<u64>,
    group_expires_ms: Option<u64>,
    lease_seconds: Number,
    retry_limit: u32,
    window_buffer: WindowBuffer,
}

impl OptionsView {
    /// Seconds may be fractional, and `ttlSeconds` is null without a TTL.
    pub(super) fn exact(options: &EffectiveOptions) -> OptionsView {
        OptionsView {
            max_bytes: options.max_bytes,
            max_length: options.max_length,
            policy: options.policy,
            ttl_seconds: options.ttl_ms.map(thousandths),
            ttl_ms: options.ttl_ms,
            queue_expires_ms: options.queue_expires_ms,
            group_expires_ms: options.group_expires_ms,
            lease_seconds: thousandths(options.lease_ms),
            retry_limit: options.retry_limit,
            window_buffer: options.window_buffer,
        }
    }

    /// Seconds are integers, rounded up so that `ttlSeconds` is 0 only without a TTL.
    pub(super) fn rounded(options: &EffectiveOptions) -> OptionsView {
        OptionsView {
            ttl_seconds: Some(options.ttl_ms.map_or(0, |ms| ms.div_ceil(1_000).max(1)).into()),
            lease_seconds: options.lease_ms.div_ceil(1_000).into(),
            ..OptionsView::exact(options)
        }
    }
}
