//! Limits on the memory of request bodies and of unsent responses, shared by all threads.
//!
//! Buffers fall into three sizes, so that larger ones cannot crowd out smaller ones:
//!
//! - Up to [`UNBUDGETED_BYTES`], a buffer is always allowed and is not counted.
//! - Up to [`MEDIUM_BUFFER_BYTES`], it may use the whole budget.
//! - Above that, it may use three quarters.
//!
//! A buffer is allowed as long as the part that it may use is not full, even if the buffer is
//! larger than the rest of that part. Large buffers therefore cannot starve. The limit is exceeded
//! by at most one buffer through [`BufferBudget::try_charge`], and by one per thread otherwise.
//!
//! With tenancy, a part also counts as full for a tenant that has its fair share of it.
//!
//! The output of end users has a limit of its own, [`UserTotals`](crate::UserTotals). It takes
//! nothing from these parts, and counts only towards [`BufferBudget::is_overdrawn`].

mod peer_shares;
mod pool;

use std::ops::Deref;
use std::sync::Arc;
use std::sync::atomic::AtomicUsize;

use pool::{Pool, TenantSlot};

use super::{RequestError, TenantId};
use crate::limits::{MEDIUM_BUFFER_BYTES, UNBUDGETED_BYTES};

/// The request was not executed, because its response would not fit in the budget.
pub const RESPONSE_BUDGET_FULL: RequestError = RequestError::Overloaded {
    text: "too many large responses are waiting to be read (QUEEN_RESPONSE_BUFFER_BYTES); retry shortly",
};

/// A broker's memory budgets for request bodies and for unsent responses.
#[derive(Clone, Debug)]
pub struct BufferBudgets {
    pub requests: BufferBudget,
    pub responses: BufferBudget,
    /// The usage of `link_bytes_max`.
    pub link_bytes: Arc<AtomicUsize>,
    /// At most [`LINKS_BYTES_MAX`](crate::limits::LINKS_BYTES_MAX).
    pub link_bytes_max: usize,
}

impl Default for BufferBudgets {
    fn default() -> BufferBudgets {
        BufferBudgets {
            requests: BufferBudget::default(),
            responses: BufferBudget::default(),
            link_bytes: Arc::default(),
            link_bytes_max: crate::limits::LINKS_BYTES_MAX,
        }
    }
}

/// A limit on the total size of buffers. Clones share the same budget. The default is unlimited.
#[derive(Clone, Copy, Debug)]
pub struct BufferBudget<P = Arc<Pools>> {
    pools: P,
    /// The tenant whose share limits and counts the buffers, in addition to the whole budget.
    tenant: Option<TenantSlot>,
    is_for_end_user: bool,
}

/// The part of a [`BufferBudget`] that one tenant may use.
pub type TenantBudget<'a> = BufferBudget<&'a Pools>;

/// The counters of a [`BufferBudget`].
#[derive(Debug)]
pub struct Pools {
    /// The quarter reserved for buffers of up to [`MEDIUM_BUFFER_BYTES`].
    medium: Arc<Pool>,
    /// The other three quarters, for buffers of any size.
    general: Arc<Pool>,
    /// Only counts. It is not a part of the limit.
    end_users: Arc<Pool>,
    /// A smaller budget for the traffic of each other broker, indexed by `PeerSlot`.
    peer_shares: Vec<Pools>,
    has_tenancy: bool,
}

impl Pools {
    fn new(limit_bytes: usize, has_tenancy: bool) -> Pools {
        Pools {
            medium: Pool::new(limit_bytes / 4),
            general: Pool::new(limit_bytes / 4 * 3),
            end_users: Pool::new(usize::MAX),
            peer_shares: Vec::new(),
            has_tenancy,
        }
    }
}

impl Default for BufferBudget {
    fn default() -> BufferBudget {
        BufferBudget::new(usize::MAX)
    }
}

impl BufferBudget {
    pub fn new(limit_bytes: usize) -> BufferBudget {
        BufferBudget::with_tenancy(limit_bytes, false)
    }

    /// Without tenancy, [`Self::for_tenant`] and [`Self::set_tenant`] have no effect.
    pub fn with_tenancy(limit_bytes: usize, has_tenancy: bool) -> BufferBudget {
        let peer_shares = peer_shares::of(limit_bytes, has_tenancy);
        let pools = Pools { peer_shares, ..Pools::new(limit_bytes, has_tenancy) };
        BufferBudget { pools: Arc::new(pools), tenant: None, is_for_end_user: false }
    }

    pub fn has_tenancy(&self) -> bool {
        self.pools.has_tenancy
    }

    /// Makes this clone behave like [`Self::for_tenant`].
    pub fn set_tenant(&mut self, tenant: TenantId) {
        self.tenant = self.for_tenant(tenant).tenant;
    }

    /// Makes this clone count its buffers as those of end users.
    pub fn set_end_user(&mut self) {
        self.is_for_end_user = true;
    }
}

impl<P: Deref<Target = Pools>> BufferBudget<P> {
    /// The budget for the buffers of `tenant`, or the whole budget for `None`.
    #[inline]
    pub fn for_tenant(&self, tenant: impl Into<Option<TenantId>>) -> TenantBudget<'_> {
        let tenant = tenant.into().filter(|_| self.pools.has_tenancy);
        let tenant = tenant.map(TenantSlot::of);
        BufferBudget { pools: &*self.pools, tenant, is_for_end_user: false }
    }

    /// The total for all tenants, including end users.
    pub fn used_bytes(&self) -> usize {
        self.trusted_bytes() + self.pools.end_users.used_bytes()
    }

    fn trusted_bytes(&self) -> usize {
        self.pools.medium.used_bytes() + self.pools.general.used_bytes()
    }

    /// The used part of what large buffers may use, from 0 to about 1.
    pub fn fill(&self) -> f64 {
        self.pools.general.used_bytes() as f64 / self.pools.general.limit as f64
    }

    /// The total for the tenant, or 0 if there is none.
    fn held_bytes(&self) -> usize {
        self.pools.medium.held_bytes(self.tenant) + self.pools.general.held_bytes(self.tenant)
    }

    /// Whether buffers that could not be refused have taken more than twice the limit, or those of
    /// the tenant more than half of it.
    pub fn is_overdrawn(&self) -> bool {
        let limit = self.pools.medium.limit + self.pools.general.limit;
        self.used_bytes() / 2 > limit || self.held_bytes() > limit / 2
    }

    /// Whether even a buffer of `bytes` whose loss has a cost must be refused.
    #[inline]
    pub fn is_overdrawn_by(&self, bytes: usize) -> bool {
        bytes > UNBUDGETED_BYTES && self.is_overdrawn()
    }

    /// Whether buffers that can just as well wait may be added. They leave half of the budget to the
    /// others, and a tenant's leave half of the rest to the other tenants.
    pub fn has_spare_room(&self) -> bool {
        self.has_spare_room_for(0)
    }

    /// Whether there would still be spare room with `bytes` more.
    pub fn has_spare_room_for(&self, bytes: usize) -> bool {
        let limit = self.pools.medium.limit + self.pools.general.limit;
        let held_bytes = self.tenant.map_or(0, |_| self.held_bytes() + bytes);
        self.trusted_bytes() + bytes <= limit / 2 && held_bytes <= limit / 4
    }

    /// Whether one buffer of `bytes` that can just as well wait may be added. A tenant without
    /// buffers needs no spare room, so that other tenants cannot block it.
    pub fn allows_deferrable(&self, bytes: usize) -> bool {
        let is_first = self.tenant.is_some() && self.held_bytes() == 0;
        self.has_spare_room() || (is_first && self.allows(bytes))
    }

    /// The largest buffer that is currently allowed.
    #[inline]
    pub fn allowed_bytes(&self) -> usize {
        if self.pools.general.has_room(self.tenant) {
            usize::MAX
        } else if self.pools.medium.has_room(self.tenant) && !self.is_overdrawn() {
            MEDIUM_BUFFER_BYTES
        } else {
            UNBUDGETED_BYTES
        }
    }

    #[inline]
    pub fn allows(&self, bytes: usize) -> bool {
        bytes <= UNBUDGETED_BYTES || bytes <= self.allowed_bytes()
    }

    /// Counts a buffer if it is allowed.
    pub fn try_charge(&self, bytes: usize) -> Option<BufferCharge> {
        if bytes <= UNBUDGETED_BYTES {
            return Some(BufferCharge::NONE);
        }
        // Another thread may fill the pool after the first check.
        let (charge, had_room) = self.allows(bytes).then(|| self.add(bytes))?;
        had_room.then_some(charge)
    }

    /// Raises the `charge` of input that is still arriving to at least `bytes`, if that is allowed.
    ///
    /// Without spare room, it is raised to the input's `final_bytes`. Partial inputs could otherwise
    /// use up the budget, and wait for each other.
    pub fn try_grow(&self, charge: &mut BufferCharge, bytes: usize, final_bytes: usize) -> bool {
        if bytes <= charge.bytes().max(UNBUDGETED_BYTES) {
            return true;
        }
        // The old charge does not count, or the input could wait for itself.
        let old_bytes = std::mem::take(charge).bytes();
        let grown = self.try_charge(if self.has_spare_room() { bytes } else { final_bytes });
        let is_allowed = grown.is_some();
        *charge = grown.unwrap_or_else(|| self.charge(old_bytes));
        is_allowed
    }

    /// Counts a buffer, even beyond the limit.
    #[inline]
    pub fn charge(&self, bytes: usize) -> BufferCharge {
        if bytes <= UNBUDGETED_BYTES { BufferCharge::NONE } else { self.add(bytes).0 }
    }

    /// Counts a buffer. Also returns whether its pool was below the limit.
    fn add(&self, bytes: usize) -> (BufferCharge, bool) {
        let Pools { medium, general, end_users, .. } = &*self.pools;
        let tenant = self.tenant;
        let is_medium =
            bytes <= MEDIUM_BUFFER_BYTES && (medium.has_room(tenant) || !general.has_room(tenant));
        let part = if is_medium { medium } else { general };
        let pool = if self.is_for_end_user { end_users } else { part };
        let had_room = pool.add(tenant, bytes) < pool.limit;
        let entry = Entry { pool: Arc::clone(pool), tenant, bytes, peer_share: BufferCharge::NONE };
        (BufferCharge { entry: Some(Box::new(entry)) }, had_room)
    }
}

/// Bytes that count against a [`BufferBudget`] until this is dropped.
#[derive(Debug, Default)]
pub struct BufferCharge {
    entry: Option<Box<Entry>>,
}

impl BufferCharge {
    pub const NONE: BufferCharge = BufferCharge { entry: None };

    /// The size of the buffer, or 0 if it is too small to be counted.
    #[inline]
    pub fn bytes(&self) -> usize {
        self.entry.as_ref().map_or(0, |entry| entry.bytes)
    }
}

#[derive(Debug)]
struct Entry {
    pool: Arc<Pool>,
    tenant: Option<TenantSlot>,
    bytes: usize,
    /// The same bytes, charged to another broker's share if the buffer is for that broker.
    peer_share: BufferCharge,
}

impl Drop for Entry {
    fn drop(&mut self) {
        self.pool.subtract(self.tenant, self.bytes);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn inputs_that_grow_in_step_do_not_wait_for_each_other() {
        const FINAL_BYTES: usize = 8 << 20;
        let budget = BufferBudget::new(256 << 20);
        let mut inputs = Vec::from_iter((0..200).map(|_| (BufferCharge::NONE, UNBUDGETED_BYTES)));
        while !inputs.is_empty() {
            let mut has_progress = false;
            for (charge, bytes) in &mut inputs {
                let next = FINAL_BYTES.min(4 * *bytes);
                if budget.try_grow(charge, next, FINAL_BYTES) {
                    (*bytes, has_progress) = (next, true);
                }
            }
            assert!(has_progress, "{} inputs are stuck", inputs.len());
            inputs.retain(|&(_, bytes)| bytes < FINAL_BYTES);
        }
    }
    use crate::PeerSlot;

    #[test]
    fn larger_buffers_leave_room_for_smaller_ones() {
        let budget = BufferBudget::new(8 << 20);
        let fill = |bytes| Vec::from_iter((0..100).map_while(|_| budget.try_charge(bytes)));
        let charges = [7 << 20, MEDIUM_BUFFER_BYTES, UNBUDGETED_BYTES].map(fill);
        assert_eq!(charges.each_ref().map(Vec::len), [1, 2, 100]);

        drop(charges);
        assert_eq!(budget.used_bytes(), 0);
        assert_eq!(fill(MEDIUM_BUFFER_BYTES).len(), 8);
    }

    #[test]
    fn tenant_that_holds_nothing_needs_no_spare_room() {
        for has_tenancy in [false, true] {
            let budget = BufferBudget::with_tenancy(4 << 20, has_tenancy);
            let [first, second, third] =
                [1, 2, 3].map(|n| budget.for_tenant(TenantId::from_u128(n)));
            let _unread = first.charge(2_700_000);
            assert!(!first.allows_deferrable(1 << 20));
            assert_eq!(second.allows_deferrable(1 << 20), has_tenancy);
            let _unread = second.charge(2 << 20);
            assert!(!second.allows_deferrable(20_000));
            assert!(!third.allows_deferrable(2 << 20), "the part for large buffers is full");
        }
    }

    #[test]
    fn tenants_get_fair_shares_only_with_tenancy() {
        let peer = Some(PeerSlot::of(1));
        for (has_tenancy, peer, expected) in [
            (false, None, [48, 0, 0]),
            (true, None, [24, 12, 6]),
            (false, peer, [24, 0, 0]),
            (true, peer, [12, 6, 3]),
        ] {
            let budget = BufferBudget::with_tenancy(128 << 20, has_tenancy);
            let fill = |number| {
                let share = budget.for_tenant(TenantId::from_u128(number));
                Vec::from_iter(std::iter::from_fn(|| share.try_charge_for(peer, 2 << 20)))
            };
            // The second round shows that the shares are released.
            for _ in 0..2 {
                assert_eq!([1, 2, 3].map(fill).each_ref().map(Vec::len), expected);
            }
        }
    }
}
