//! Code shared by KV, locks and timers: row access with quotas, admission, and request parsing.

pub(super) mod admission;
pub(super) mod api;
mod plan;
