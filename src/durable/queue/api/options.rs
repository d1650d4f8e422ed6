//! Queue options as they appear in responses.

use schemars::JsonSchema;
use serde::Serialize;

use crate::types::{OnExpired, OptionLayer, QueueOptions};
use queen_api::write_json::thousandths;

/// The protocol's nominal default for `retryDelay`, reported when the option is unset.
const REPORTED_RETRY_DELAY_MS: u32 = 1_000;

/// [`QueueOptions`] under their API names. `QueueOptions` itself serializes to the storage format.
#[derive(Debug, Serialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub(crate) struct OptionsView {
    lease_time: u32,
    retry_limit: u32,
    retry_delay: u32,
    dead_letter_queue: bool,
    dlq_after_max_retries: bool,
    delayed_processing: u32,
    window_buffer: u32,
    retention_enabled: bool,
    retention_seconds: u32,
    completed_retention_seconds: u32,
    max_wait_time_seconds: u32,
    encryption_enabled: bool,
    dedup_window_seconds: u32,
    min_pop_wait_time: u32,
    max_size: u64,
    overflow: &'static str,
    max_deliveries: u32,
    /// The lowest of the option, `maxWaitTimeSeconds` and the policy.
    ttl_ms: Option<u64>,
    ttl_seconds: Option<serde_json::Number>,
    on_expired: &'static str,
    expired_queue: Option<Box<str>>,
    queue_expires_ms: Option<u64>,
    ttl: u32,
    priority: i32,
    retention_sink_hold: Box<str>,
    retention_sink_hold_max_seconds: u32,
}

impl From<&QueueOptions> for OptionsView {
    fn from(options: &QueueOptions) -> OptionsView {
        let (on_expired, expired_queue) = match &options.on_expired {
            OnExpired::Dlq => ("dlq", None),
            OnExpired::Forward(queue) => ("forward", Some(queue.clone())),
            OnExpired::Drop => ("drop", None),
        };
        OptionsView {
            lease_time: options.lease_s,
            retry_limit: options.retry_limit,
            retry_delay: options.retry_delay_ms.unwrap_or(REPORTED_RETRY_DELAY_MS),
            dead_letter_queue: options.dead_letter_queue,
            dlq_after_max_retries: options.dead_letter_after_retries,
            delayed_processing: options.delay_s,
            window_buffer: options.window_s,
            retention_enabled: options.retention_enabled,
            retention_seconds: options.retention_s,
            completed_retention_seconds: options.completed_retention_s,
            max_wait_time_seconds: options.max_wait_s,
            encryption_enabled: options.encryption,
            dedup_window_seconds: options.dedup_window_s,
            min_pop_wait_time: options.min_pop_wait_ms,
            max_size: options.max_size,
            overflow: if options.drop_oldest { "dropOldest" } else { "reject" },
            max_deliveries: options.max_deliveries,
            ttl_ms: options.ttl().ttl_ms,
            ttl_seconds: options.ttl().ttl_ms.map(thousandths),
            on_expired,
            expired_queue,
            queue_expires_ms: options.expires_ms(),
            ttl: options.ttl_s,
            priority: options.priority,
            retention_sink_hold: options.sink_hold.clone(),
            retention_sink_hold_max_seconds: options.sink_hold_max_s,
        }
    }
}

/// The options that both `configure` and a policy can set. Null means not set.
#[derive(Debug, Serialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub(crate) struct OptionLayerView {
    lease_time: Option<u32>,
    retry_limit: Option<u32>,
    retry_delay: Option<u32>,
    max_deliveries: Option<u32>,
    dedup_window_seconds: Option<u32>,
    /// 0 if retention is turned off.
    retention_seconds: Option<u32>,
    ttl_ms: Option<u64>,
    queue_expires_ms: Option<u64>,
}

impl From<OptionLayer> for OptionLayerView {
    fn from(OptionLayer { defaults, ttl_ms, expires_ms }: OptionLayer) -> OptionLayerView {
        OptionLayerView {
            lease_time: defaults.lease_s,
            retry_limit: defaults.retry_limit,
            retry_delay: defaults.retry_delay_ms,
            max_deliveries: defaults.max_deliveries,
            dedup_window_seconds: defaults.dedup_window_s,
            retention_seconds: defaults.retention_s,
            ttl_ms,
            queue_expires_ms: expires_ms,
        }
    }
}

/// The options that neither `configure` nor a policy has set, and whose value in an [`OptionsView`]
/// is only nominal: a consumer can choose the retry limit, and the delay grows with each retry.
pub(crate) fn unset_options(options: &QueueOptions) -> Vec<&'static str> {
    let limit = options.configured_retry_limit().is_none().then_some("retryLimit");
    let delay = options.retry_delay_ms.is_none().then_some("retryDelay");
    limit.into_iter().chain(delay).collect()
}
