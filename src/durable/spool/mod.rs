//! The spool: an on-disk log of pushes accepted while PostgreSQL is unavailable.
//!
//! A push is acknowledged as `buffered` only after fsync. Entries are numbered consecutively, and
//! the replay position is committed together with the replayed messages, so a crash never stores an
//! entry twice.
//!
//! `spooler` decides what to write and replay. `log` manages the files, `file` finds them, and
//! `format` and `entry` define their contents. `api` carries a replay to the leader, where `plan`
//! deduplicates and stores it. `ledger` divides the space among tenants, and `prototype` converts
//! files from before 0.1.0.

pub mod api;
mod entry;
mod file;
mod format;
mod ledger;
mod log;
mod plan;
mod prototype;
pub mod spooler;

#[cfg(test)]
pub(crate) use self::entry::test;
pub use self::format::{body_at, parse_header};
pub(crate) use self::log::SpoolError;
