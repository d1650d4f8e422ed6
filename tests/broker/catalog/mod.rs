//! End-to-end tests of the broker with PostgreSQL: persistence of ephemeral queue declarations,
//! synchronisation between brokers, and database failures.

#[path = "../support/mod.rs"]
mod support;

mod catalog_sync;
mod concurrent_writes;
mod durability;
mod embedded;
mod escaping;
mod expiry;
mod failure_cleanup;
mod fault_injection;
mod fixture_checks;
mod fixtures;
mod full_disk;
mod grant_requirement;
mod grant_routes;
mod grants;
mod interrupted_startup;
mod manual_changes;
mod outage;
mod overload;
mod passwords;
mod pause;
mod persistence;
mod readiness;
mod server_requirements;
mod startup;
mod traffic;
mod unprivileged;
