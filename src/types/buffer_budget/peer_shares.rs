//! Limits the buffers held for any one peer (another broker of the cluster) to half of a budget, so
//! that a slow peer cannot block other traffic. Shards, the engine and peer links call this before
//! they hold a buffer for a peer, and keep the charge until they free it.

use std::ops::Deref;

use super::pool::is_below_share;
use super::{BufferBudget, BufferCharge, Pools, TenantBudget};
use crate::PeerSlot;
use crate::limits::MEDIUM_BUFFER_BYTES;

/// Creates the shares of a budget of `limit_bytes`, one per peer slot.
pub(super) fn of(limit_bytes: usize, has_tenancy: bool) -> Vec<Pools> {
    (0..PeerSlot::COUNT).map(|_| Pools::new(limit_bytes / 2, has_tenancy)).collect()
}

impl<P: Deref<Target = Pools>> BufferBudget<P> {
    /// A peer's share, for the same tenant. Charging it directly leaves the whole budget unchanged.
    pub fn share(&self, peer: PeerSlot) -> TenantBudget<'_> {
        let pools = &self.pools.peer_shares[peer.index()];
        BufferBudget { pools, tenant: self.tenant, is_for_end_user: false }
    }

    /// Like [`Self::allowed_bytes`], within the share of `peer` if there is one.
    #[inline]
    pub fn allowed_bytes_for(&self, peer: Option<PeerSlot>) -> usize {
        let in_share = peer.map_or(usize::MAX, |peer| self.share(peer).allowed_bytes());
        self.allowed_bytes().min(in_share)
    }

    /// Like [`Self::charge`], and also charges the share of `peer` if there is one.
    #[inline]
    pub fn charge_for(&self, peer: Option<PeerSlot>, bytes: usize) -> BufferCharge {
        let mut charge = self.charge(bytes);
        if let (Some(entry), Some(peer)) = (&mut charge.entry, peer) {
            entry.peer_share = self.share(peer).charge(bytes);
        }
        charge
    }

    /// Like [`Self::try_charge`], within the share of `peer` if there is one.
    pub fn try_charge_for(&self, peer: Option<PeerSlot>, bytes: usize) -> Option<BufferCharge> {
        (bytes <= self.allowed_bytes_for(peer)).then(|| self.charge_for(peer, bytes))
    }

    /// Whether a buffer would be allowed without the charges of [`Self::charge_for`] for peers.
    pub fn allows_ignoring_peers(&self, bytes: usize) -> bool {
        if self.allows(bytes) {
            return true;
        }
        let mut used_bytes = self.trusted_bytes();
        let mut held_bytes = self.held_bytes();
        for pools in &self.pools.peer_shares {
            let share = BufferBudget { pools, tenant: self.tenant, is_for_end_user: false };
            used_bytes = used_bytes.saturating_sub(share.used_bytes());
            held_bytes = held_bytes.saturating_sub(share.held_bytes());
        }
        let reserved = if bytes <= MEDIUM_BUFFER_BYTES { self.pools.medium.limit } else { 0 };
        is_below_share(held_bytes, used_bytes, self.pools.general.limit + reserved)
    }
}
