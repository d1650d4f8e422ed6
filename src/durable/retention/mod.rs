//! Retention: deletes consumed, expired or purged messages, idle partitions and the rows of deleted
//! queues and groups.
//!
//! `worker` is the thread, `schedule` chooses its queues, `scan` runs its SQL, and `plan` applies its
//! results to the engine's cache.

pub mod config;
mod plan;
pub mod scan;
pub(super) mod schedule;
pub(super) mod worker;
