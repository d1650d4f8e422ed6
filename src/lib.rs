//! A message broker for the Queen MQ HTTP/JSON protocol, with ephemeral queues in RAM and durable
//! queues in PostgreSQL.
//!
//! `docs/architecture.md` has the code map and the import rules.

pub mod catalog;
pub mod durable;
pub mod ephemeral;
pub mod limits;

pub mod cli;
pub mod cluster;
pub mod config;
pub mod tls;
pub mod types;

pub mod runtime;

pub mod http;

pub mod net;

pub mod auth;

pub mod api;

pub mod channel;

pub mod postgres;

pub mod server;

pub mod metrics;
