//! HTTP handlers for `/api/v1/traces`.

pub mod record;
pub mod search;
