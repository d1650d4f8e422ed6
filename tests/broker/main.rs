//! Black-box tests of the broker, with a module per feature. They form one binary so that it is
//! linked once, and so that tests that wait overlap.
//!
//! All tests share one process: none may change its environment, signal handlers, CPU affinity or
//! global `tracing` subscriber, or lower a resource limit.

mod ack_and_pop;
mod acks;
mod activity;
mod bounded;
mod calls;
mod catalog;
mod clients;
mod cluster;
mod compatibility;
mod durable;
mod ephemeral;
mod fixture_checks;
mod kv;
mod locks;
mod network;
mod openapi;
mod postgres;
mod random_api;
mod regressions;
mod request_route;
mod reserved_key;
mod scopes;
mod server;
mod sessions;
mod startup;
mod state_limits;
mod streams;
mod tenant;
mod timers;
mod topics;
mod transactions;
mod tuning;

use queen_test_support as support;
