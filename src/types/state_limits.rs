//! The operator's limits for KV, locks and timers.

use crate::limits::{TIMER_HORIZON_S_MAX, TIMER_PAYLOAD_BYTES_MAX};

/// Each limit applies to each tenant, across the cluster. Zero means unlimited.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct StateLimits {
    pub reads_per_s: u64,
    pub writes_per_s: u64,
    pub kv_rows: u64,
    pub kv_bytes: u64,
    pub timer_rows: u64,
}

/// Limits on one timer. They apply when it is scheduled, so lowering them affects no stored timer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TimerLimits {
    /// The longest delay.
    pub horizon_s: u32,
    /// Size of the payload, both before and after decompression.
    pub payload_bytes: u32,
}

impl TimerLimits {
    /// The highest limits that can be configured.
    pub const MAX: TimerLimits =
        TimerLimits { horizon_s: TIMER_HORIZON_S_MAX, payload_bytes: TIMER_PAYLOAD_BYTES_MAX };
}
