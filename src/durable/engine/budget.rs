//! Budgets that the tenants of an engine share: slots in its inbox, memory for decoded requests, and
//! cache entries that blocked requests keep from being evicted.

use std::sync::{Arc, Mutex};

use hashbrown::HashMap;
use hashlink::LinkedHashSet;

use super::{CacheLimits, EngineRequest};
use crate::queue::task::Ticket;
use queen_metrics::lock;
use queen_types::limits::{ENGINE_REQUESTS_MAX, ENGINE_SHARED_REQUESTS_MAX, UNBUDGETED_BYTES};
use queen_types::{LogGroup, TenantId, TenantLedger};

/// A limit and its use: per tenant with tenancy, and otherwise only in total.
#[derive(Debug)]
pub(super) struct EngineBudget {
    ledger: TenantLedger,
    limit: usize,
    has_tenancy: bool,
}

impl EngineBudget {
    pub(super) fn new(limit: usize, has_tenancy: bool) -> EngineBudget {
        EngineBudget { ledger: TenantLedger::default(), limit, has_tenancy }
    }

    pub(super) fn held(&self, tenant: TenantId) -> usize {
        self.ledger.held(self.has_tenancy.then_some(tenant))
    }

    /// The most that a tenant can hold after repeated requests.
    pub(super) fn share_max(&self) -> usize {
        if self.has_tenancy { self.limit / 2 } else { self.limit }
    }

    pub(super) fn fits(&self, tenant: TenantId, wanted: usize) -> bool {
        self.ledger.fits(self.has_tenancy.then_some(tenant), wanted, self.limit)
    }

    pub(super) fn add(&mut self, tenant: TenantId, amount: usize) {
        self.ledger.add(self.has_tenancy.then_some(tenant), amount);
    }

    pub(super) fn remove(&mut self, tenant: TenantId, amount: usize) {
        self.ledger.subtract(self.has_tenancy.then_some(tenant), amount);
    }
}

/// Limits the cache entries that blocked requests pin.
///
/// One request at a time is exempt, so that a request of any size finishes. Others that do not fit
/// pin nothing, and load again what is evicted while they wait.
pub(super) struct PinBudget {
    bytes: EngineBudget,
    charges: HashMap<Ticket, (TenantId, usize)>,
    /// The requests that did not fit, of which the first is exempt. They take turns, because a long
    /// poll that is woken often could otherwise take the exemption every time. A discovery pop keeps
    /// its turn between its steps, because without pins its position in the search can be evicted.
    turns: LinkedHashSet<Ticket>,
}

impl PinBudget {
    pub(super) fn new(limit_bytes: usize, has_tenancy: bool) -> PinBudget {
        let bytes = EngineBudget::new(limit_bytes, has_tenancy);
        PinBudget { bytes, charges: HashMap::new(), turns: LinkedHashSet::new() }
    }

    /// Even with a small cache, blocked requests may pin enough for two pops.
    pub(super) fn limit_bytes(cache: CacheLimits, pop_max_bytes: usize) -> usize {
        cache.segment_bytes.max(2 * pop_max_bytes)
    }

    /// Whether a request may pin `bytes` until [`PinBudget::refund`]. One that waits for another
    /// request is never exempt, because that request may need the exemption to finish.
    pub(super) fn admit(
        &mut self,
        ticket: Ticket,
        tenant: TenantId,
        bytes: usize,
        has_predecessor: bool,
    ) -> bool {
        if has_predecessor {
            self.turns.remove(&ticket);
        }
        // `fits` alone would let a tenant's first request take everything.
        if bytes <= self.bytes.share_max() && self.bytes.fits(tenant, bytes) {
            self.bytes.add(tenant, bytes);
            self.charges.insert(ticket, (tenant, bytes));
            return true;
        }
        if !has_predecessor {
            // Unlike `insert`, this keeps the request's place.
            self.turns.replace(ticket);
        }
        self.turns.front() == Some(&ticket)
    }

    /// Takes the turn from a request that may now wait for long, unless it is using the exemption.
    pub(super) fn forfeit_unused_turn(&mut self, ticket: Ticket) {
        if self.turns.front() != Some(&ticket) || self.charges.contains_key(&ticket) {
            self.turns.remove(&ticket);
        }
    }

    /// Forgets a request that is no longer blocked.
    pub(super) fn release(&mut self, ticket: Ticket) {
        self.turns.remove(&ticket);
        self.refund(ticket);
    }

    /// Frees the bytes of a request that is planned again. It keeps its turn.
    pub(super) fn refund(&mut self, ticket: Ticket) {
        if let Some((tenant, bytes)) = self.charges.remove(&ticket) {
            self.bytes.remove(tenant, bytes);
        }
    }
}

/// An amount that counts against an [`InboxBudget`] until this is dropped.
#[derive(Debug)]
pub struct InboxCharge {
    budget: Arc<Mutex<EngineBudget>>,
    tenant: TenantId,
    amount: usize,
}

impl InboxCharge {
    fn acquire(
        budget: &Arc<Mutex<EngineBudget>>,
        tenant: TenantId,
        amount: usize,
    ) -> Option<Box<InboxCharge>> {
        let mut locked = lock(budget);
        // A request that exceeds the limit runs alone, instead of being rejected forever.
        let amount = amount.min(locked.limit);
        locked.fits(tenant, amount).then(|| {
            locked.add(tenant, amount);
            Box::new(InboxCharge { budget: Arc::clone(budget), tenant, amount })
        })
    }
}

impl Drop for InboxCharge {
    fn drop(&mut self) {
        lock(&self.budget).remove(self.tenant, self.amount);
    }
}

/// Decides whether a client's request may enter an engine's inbox. Clones share the limits.
#[derive(Clone, Debug)]
pub struct InboxBudget {
    /// By log group, the requests that have not been planned yet. Empty without tenancy, where the
    /// capacity of the inbox suffices.
    slots: Vec<Arc<Mutex<EngineBudget>>>,
    item_bytes: Arc<Mutex<EngineBudget>>,
}

impl InboxBudget {
    pub fn new(log_groups: usize, has_tenancy: bool, item_bytes: usize) -> InboxBudget {
        let budget = |limit| Arc::new(Mutex::new(EngineBudget::new(limit, has_tenancy)));
        let slots = (0..log_groups).filter(|_| has_tenancy);
        InboxBudget {
            slots: slots.map(|_| budget(ENGINE_SHARED_REQUESTS_MAX)).collect(),
            item_bytes: budget(item_bytes),
        }
    }

    /// The capacity that each inbox must have.
    pub fn capacity(&self) -> usize {
        if self.slots.is_empty() { ENGINE_REQUESTS_MAX } else { ENGINE_SHARED_REQUESTS_MAX }
    }

    /// The used part of the fullest limit, from 0 to 1.
    pub fn fill(&self) -> f64 {
        let all = self.slots.iter().chain([&self.item_bytes]).map(|budget| lock(budget));
        all.map(|budget| budget.ledger.total() as f64 / budget.limit as f64).fold(0.0, f64::max)
    }

    /// Charges a request, or returns `None` if it exceeds a limit.
    pub fn admit(&self, log_group: LogGroup, mut request: EngineRequest) -> Option<EngineRequest> {
        if let Some(slots) = self.slots.get(log_group) {
            request.slot = Some(InboxCharge::acquire(slots, request.tenant, 1)?);
        }
        let bytes = request.command.item_bytes();
        if bytes > UNBUDGETED_BYTES {
            request.memory = Some(InboxCharge::acquire(&self.item_bytes, request.tenant, bytes)?);
        }
        Some(request)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn admit(budget: &mut PinBudget, ticket: Ticket, bytes: usize) -> bool {
        budget.refund(ticket);
        budget.admit(ticket, TenantId::DEFAULT, bytes, false)
    }

    #[test]
    fn slow_request_keeps_its_turn_only_while_it_uses_the_exemption() {
        let budget = &mut PinBudget::new(10, false);
        assert_eq!([1, 2, 3].map(|ticket| admit(budget, ticket, 11)), [true, false, false]);
        budget.forfeit_unused_turn(1);
        budget.forfeit_unused_turn(2);
        assert!(!admit(budget, 3, 11));

        assert!(admit(budget, 1, 10));
        budget.forfeit_unused_turn(1);
        assert!(admit(budget, 3, 11));
    }
}
