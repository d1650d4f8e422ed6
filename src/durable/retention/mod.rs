//! Retention: deletes consumed messages, idle partitions and the rows of deleted queues and groups.

pub mod config;
mod plan;
pub mod scan;
pub(super) mod worker;
