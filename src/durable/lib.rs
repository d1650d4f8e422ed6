//! The durable storage class: queues, consumer groups, KV, timers and transactions in PostgreSQL.
//!
//! A route handler in a feature's `api` module turns a request into a [`types::Command`] or a
//! [`query::Query`]. The [`engine`] executes commands against the `cache` and commits them through
//! [`storage`], and [`api`] encodes its replies. Most listings and statistics bypass the engine and
//! run in the [`query`] pool. Start with [`engine`]; `docs/internals/architecture.md` has the layers
//! of modules.

// The threads that the server starts, and the values that it exchanges with them.
pub mod api;
pub mod clock;
pub mod disk_reserve;
pub mod engine;
pub mod meter;
pub mod permissions;
pub mod query;
pub mod replay_order;
pub mod status;
pub mod types;

// Features. Each exports its route handlers as `api`, and keeps its planning code private.
pub mod dlq;
pub mod groups;
pub mod kv;
pub mod locks;
pub mod messages;
pub mod queue;
pub mod spool;
pub mod stats;
pub mod streams;
pub mod timers;
pub mod traces;
pub mod transaction;

// Database access. The server needs only settings and lease ids from these; the rest is exported
// for the tests that run their SQL against PostgreSQL.
pub mod admin;
pub mod retention;
pub mod storage;

mod cache;
mod expiry;
mod failures;
mod last_writes;
mod queue_meter;
mod state;
