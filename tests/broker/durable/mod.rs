//! Black-box tests of durable queues: the broker binary over HTTP, with a real PostgreSQL server.

#[path = "../support/mod.rs"]
mod support;

mod access;
mod auth;
mod clock;
mod cluster;
mod dlq;
mod encryption;
mod fixture;
mod groups;
mod idle_partitions;
mod kills;
mod monitoring;
mod openapi;
mod outage;
mod paused;
mod pops;
mod python_sdk;
mod random_api;
mod reads;
mod replication;
mod restarts;
mod retention;
mod state;
mod traces;
