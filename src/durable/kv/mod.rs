//! The key-value store: versioned JSON values with a lifetime. See `docs/guides/kv.md`.

pub mod api;
mod cleanup;
pub(super) mod plan;
pub(super) mod scan;
