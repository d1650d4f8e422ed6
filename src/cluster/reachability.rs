//! Detects that no other broker can connect to this one.
//!
//! Every broker keeps links open to all others, and a link closes when it falls silent. A broker
//! that has peers but no inbound link is therefore unreachable, even if its own connections work.

use std::time::{Duration, Instant};

/// Time for the peers to learn of a new broker and connect to it, or to reconnect.
const GRACE_PERIOD: Duration = Duration::from_secs(3);

#[derive(Default)]
pub(super) struct Reachability {
    /// Since when there have been peers but no inbound link.
    unlinked_since: Option<Instant>,
}

impl Reachability {
    /// Records the current state, and returns whether this broker is unreachable.
    pub(super) fn observe(&mut self, has_peers: bool, inbound_links: usize, now: Instant) -> bool {
        if !has_peers || inbound_links > 0 {
            self.unlinked_since = None;
            return false;
        }
        now - *self.unlinked_since.get_or_insert(now) >= GRACE_PERIOD
    }
}
