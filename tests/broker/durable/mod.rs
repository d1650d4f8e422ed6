//! Durable queues over HTTP, with a real PostgreSQL server.

mod access;
mod auth;
mod clock;
mod conflation;
mod deletion;
mod dlq;
mod encryption;
pub(crate) mod fixture;
mod full_disk;
mod groups;
mod idle_partitions;
mod kills;
mod monitoring;
mod outage;
mod paused;
mod pops;
mod purge;
mod python_sdk;
mod reads;
mod replication;
mod restarts;
mod retention;
mod spool_recovery;
mod traces;
mod ttl;
pub(crate) mod upgrade;
mod warnings;
