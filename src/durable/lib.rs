//! The durable storage class: queues, consumer groups, KV, timers and transactions in PostgreSQL.
//!
//! Start with `engine`, which executes commands against the `cache` and commits them through
//! `storage`. Listings and statistics bypass it and run in `query`. `docs/architecture.md` has an
//! overview of the other modules.

pub mod admin;
pub mod api;
mod cache;
pub mod dlq;
pub mod engine;
mod expiry;
pub mod groups;
pub mod kv;
pub mod locks;
pub mod messages;
pub mod meter;
pub mod query;
pub mod queue;
pub mod retention;
pub mod spool;
mod state;
pub mod stats;
pub mod status;
pub mod storage;
pub mod streams;
pub mod timers;
pub mod traces;
pub mod transaction;
pub mod types;
