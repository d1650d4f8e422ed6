//! Locks and semaphores.
//!
//! A lock has numbered *slots*, one per allowed holder. An occupied slot is a *permit*, stored as a
//! KV row whose version is the fencing token. A transaction can therefore include a KV `check` that
//! fails if the lock has been lost.

pub mod api;
mod plan;
