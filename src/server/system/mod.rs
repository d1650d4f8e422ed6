//! The routes for grants, the cluster's brokers and probes.

pub(super) mod brokers;
pub(super) mod grants;
pub(super) mod probes;
