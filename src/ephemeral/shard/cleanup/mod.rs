//! Deadlines, and the removal of expired or unused messages, groups and queues.

pub(super) mod abandoned;
mod cursor_rules;
pub(super) mod deadlines;
pub(super) mod expiry;
mod kept;
pub(super) mod left_partitions;
pub(super) mod linger;
mod partition_limit;
pub(super) mod reclaim;
pub(super) mod unused;

#[cfg(test)]
mod tests;
