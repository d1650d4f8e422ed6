//! The broker process, mostly without a database: authentication, TLS, HTTP handling, metrics and signals.

mod audit;
mod auth;
mod balancing;
mod browsers;
mod buffers;
mod busy_poll;
pub(crate) mod caching;
mod cores;
mod exposure;
pub(crate) mod jwks;
mod large_requests;
mod methods;
mod metrics;
mod pinning;
mod process;
mod tails;
mod tls;
mod unix_socket;
mod wakeups;
mod without_database;
