//! Deadlines, and the removal of expired or unused messages, groups and queues.

pub(super) mod abandoned;
pub(super) mod expiry;
mod reclaim;
pub(super) mod unused;

#[cfg(test)]
mod tests;
