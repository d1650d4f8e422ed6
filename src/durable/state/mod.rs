//! What KV, locks and timers share: row access with quotas, admission, and request parsing.

pub(super) mod admission;
pub(super) mod api;
mod plan;
