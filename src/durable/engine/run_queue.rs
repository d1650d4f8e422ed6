//! The requests that the scheduler can plan now. Tenants take turns, and each tenant's requests are
//! planned first in first out.

use hashlink::{LinkedHashMap, LinkedHashSet};

use crate::queue::task::Ticket;
use queen_types::TenantId;

/// The work after which a tenant's turn ends: an eighth of a batch. Turns are measured in work, so
/// that a tenant with small requests gets as much of the engine as one with large requests.
const TURN_WORK: usize = 1_024;

#[derive(Default)]
pub(super) struct RunQueue {
    /// The tenant whose turn it is comes first. No set is empty.
    tenants: LinkedHashMap<TenantId, LinkedHashSet<Ticket>>,
    /// An emptied set, kept so that a single tenant causes no allocations.
    spare: LinkedHashSet<Ticket>,
    len: usize,
    turn_work: usize,
}

impl RunQueue {
    pub(super) fn len(&self) -> usize {
        self.len
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &Ticket> {
        self.tenants.values().flatten()
    }

    /// Adds a request. One that is already queued keeps its place.
    pub(super) fn push(&mut self, tenant: TenantId, ticket: Ticket) {
        let is_new = match self.tenants.get_mut(&tenant) {
            Some(tickets) => tickets.replace(ticket).is_none(),
            None => {
                self.spare.insert(ticket);
                self.tenants.insert(tenant, std::mem::take(&mut self.spare));
                true
            }
        };
        self.len += usize::from(is_new);
    }

    pub(super) fn front(&self) -> Option<Ticket> {
        self.tenants.front()?.1.front().copied()
    }

    pub(super) fn pop_front(&mut self) {
        let Some(tickets) = self.tenants.values_mut().next() else {
            return;
        };
        tickets.pop_front();
        self.len -= 1;
        if tickets.is_empty() {
            self.spare = self.tenants.pop_front().expect("it was just used").1;
            self.turn_work = 0;
        }
    }

    /// Records the work of the request that was last removed.
    pub(super) fn charge(&mut self, tenant: TenantId, work: usize) {
        if self.tenants.front().is_some_and(|(first, _)| *first == tenant) {
            self.turn_work += work;
            if self.turn_work >= TURN_WORK {
                self.turn_work = 0;
                self.tenants.to_back(&tenant);
            }
        }
    }
}
