//! The operator's limits for KV, locks and timers.

/// Each limit applies to each tenant, across the cluster. Zero means unlimited.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct StateLimits {
    pub reads_per_s: u64,
    pub writes_per_s: u64,
    pub kv_rows: u64,
    pub kv_bytes: u64,
    pub timer_rows: u64,
}
