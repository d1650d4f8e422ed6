//! Message expiry and retention.

pub mod config;
mod plan;
pub mod scan;
pub(super) mod worker;
