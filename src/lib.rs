//! A message broker for the Queen MQ HTTP/JSON protocol, with ephemeral queues in RAM and durable
//! queues in PostgreSQL.
//!
//! `docs/architecture.md` has the code map and the import rules.

#[path = "api/lib.rs"]
pub mod api;
#[path = "auth/lib.rs"]
pub mod auth;
#[path = "catalog/lib.rs"]
pub mod catalog;
#[path = "channel/lib.rs"]
pub mod channel;
#[path = "cli/lib.rs"]
pub mod cli;
#[path = "cluster/lib.rs"]
pub mod cluster;
#[path = "config/lib.rs"]
pub mod config;
#[path = "durable/lib.rs"]
pub mod durable;
#[path = "ephemeral/lib.rs"]
pub mod ephemeral;
#[path = "http/lib.rs"]
pub mod http;
#[path = "metrics/lib.rs"]
pub mod metrics;
#[path = "net/lib.rs"]
pub mod net;
#[path = "postgres/lib.rs"]
pub mod postgres;
#[path = "runtime/lib.rs"]
pub mod runtime;
#[path = "server/lib.rs"]
pub mod server;
#[path = "types/lib.rs"]
pub mod types;
#[path = "types/limits.rs"]
pub mod limits;
#[path = "types/tls.rs"]
pub mod tls;
