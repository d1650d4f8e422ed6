//! The background work of TTLs: expiring messages and queues that no request touches, and applying
//! changed policies. `queue::expire` has the rules for a message.
//!
//! Writes schedule *checks* in `queen.expiry_check`, and the leader runs those that are due. Its work
//! therefore does not depend on the number of stored messages, and a new leader continues it.

mod checks;
mod policies;
mod rewind;
mod unused;
