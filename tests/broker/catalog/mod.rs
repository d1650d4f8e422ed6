//! Ephemeral queue declarations and grants in PostgreSQL: persistence, synchronisation between
//! brokers, and database failures.

mod concurrent_writes;
mod durability;
mod escaping;
mod expiry;
mod failure_cleanup;
mod fault_injection;
pub(crate) mod fixtures;
mod full_disk;
mod grant_requirement;
mod grant_routes;
mod grants;
mod manual_changes;
mod must_exist;
mod outage;
mod overload;
mod pause;
mod persistence;
mod policies;
mod sync;
pub(crate) mod traffic;
