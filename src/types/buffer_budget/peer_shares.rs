//! Limits the buffers held for any one peer (another broker of the cluster) to half of a budget, so
//! that a slow peer cannot block other traffic. Shards, the engine and peer links call this before
//! they hold a buffer for a peer, and keep the charge until they free it.

use std::sync::Arc;

use super::{BufferBudget, Charge};
use crate::PeerSlot;
use crate::limits::MEDIUM_BUFFER_BYTES;

/// Creates the shares of a budget of `limit_bytes`, one per peer slot.
pub(super) fn of(limit_bytes: usize) -> Arc<[BufferBudget]> {
    let share = |_| BufferBudget::with_shares(limit_bytes / 2, Arc::default());
    (0..PeerSlot::COUNT).map(share).collect()
}

impl BufferBudget {
    /// A peer's share. Charging it directly leaves the whole budget unchanged.
    pub fn share(&self, peer: PeerSlot) -> &BufferBudget {
        &self.peer_shares[peer.index()]
    }

    /// Like [`Self::allowed_bytes`], within the share of `peer` if there is one.
    #[inline]
    pub fn allowed_bytes_for(&self, peer: Option<PeerSlot>) -> usize {
        let in_share = peer.map_or(usize::MAX, |peer| self.share(peer).allowed_bytes());
        self.allowed_bytes().min(in_share)
    }

    /// Like [`Self::charge`], and also charges the share of `peer` if there is one.
    #[inline]
    pub fn charge_for(&self, peer: Option<PeerSlot>, bytes: usize) -> Charge {
        let mut charge = self.charge(bytes);
        if let (Some(entry), Some(peer)) = (&mut charge.entry, peer) {
            entry.peer_share = self.share(peer).charge(bytes);
        }
        charge
    }

    /// Like [`Self::try_charge`], within the share of `peer` if there is one.
    pub fn try_charge_for(&self, peer: Option<PeerSlot>, bytes: usize) -> Option<Charge> {
        (bytes <= self.allowed_bytes_for(peer)).then(|| self.charge_for(peer, bytes))
    }

    /// Whether a buffer would be allowed without the charges of [`Self::charge_for`] for peers.
    pub fn allows_ignoring_peers(&self, bytes: usize) -> bool {
        self.allows(bytes) || {
            let for_peers = self.peer_shares.iter().map(Self::used_bytes).sum();
            let reserved = match bytes {
                ..=MEDIUM_BUFFER_BYTES => self.medium.limit,
                _ => 0,
            };
            self.used_bytes().saturating_sub(for_peers) < self.general.limit + reserved
        }
    }
}
