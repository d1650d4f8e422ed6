//! The size of a spool, which the durable engine measures and the cluster publishes.

use serde::{Deserialize, Serialize};

/// The messages that await replay under one spool identity.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SpoolBacklog {
    /// The UUID under which the database stores the replay position.
    pub identity: u128,
    /// The replay position once all of the messages are stored.
    pub end_position: u64,
    pub messages: u64,
}
