//! End-to-end tests of the ephemeral queue API, using raw HTTP against the broker binary. Tests
//! that share a broker use unique queue names so that they can run in parallel.

#[path = "../support/mod.rs"]
mod support;

mod accepted_input;
mod auth;
mod browsers;
mod buffers;
mod busy_poll;
mod capacity;
mod concurrency;
mod cores;
mod delivery;
mod disconnect;
mod errors;
mod exchange;
mod expiry;
mod groups;
mod idle_collection;
mod ids;
mod jwks;
mod large_requests;
mod lifecycle;
mod listing;
mod long_poll;
mod memory;
mod methods;
mod metrics;
mod names;
mod options;
mod partitions;
mod pause;
mod payloads;
mod process;
mod request_reply;
mod tenancy;
mod tls;
mod ttl;
mod unsupported_input;
mod window;
mod without_database;

/// Query of a long poll that outlasts the client's read timeout, so only a wake-up can complete it.
const UNTIL_WOKEN: &str = "wait=true&timeout=300000";
