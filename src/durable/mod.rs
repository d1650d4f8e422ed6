//! The durable storage class: queues, consumer groups, KV, timers and transactions in PostgreSQL.

pub mod admin;
pub mod api;
mod cache;
pub mod dlq;
pub mod engine;
mod expiry;
pub mod groups;
pub mod kv;
pub mod locks;
pub(crate) mod messages;
pub mod meter;
pub mod query;
pub mod queue;
pub mod retention;
pub mod spool;
mod state;
pub(crate) mod stats;
pub mod status;
pub mod storage;
pub mod streams;
pub mod timers;
pub mod traces;
pub mod transaction;
pub mod types;
