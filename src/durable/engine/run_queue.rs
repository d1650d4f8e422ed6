//! The requests that the scheduler can plan now. Tenants take turns, and each tenant's requests are
//! planned first in first out.

use hashbrown::HashSet;

use crate::queue::task::Ticket;
use queen_types::{FairQueue, TenantId};

/// The work after which a tenant's turn ends: an eighth of a batch. Turns are measured in work, so
/// that a tenant with small requests gets as much of the engine as one with large requests.
const TURN_WORK: usize = 1_024;

#[derive(Default)]
pub(super) struct RunQueue {
    queue: FairQueue<TenantId, Ticket>,
    /// The tickets in `queue`.
    tickets: HashSet<Ticket>,
    turn_work: usize,
}

impl RunQueue {
    pub(super) fn len(&self) -> usize {
        self.queue.len()
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &Ticket> {
        self.queue.items()
    }

    /// Adds a request. One that is already queued keeps its place.
    pub(super) fn push(&mut self, tenant: TenantId, ticket: Ticket) {
        if self.tickets.insert(ticket) {
            self.queue.push(tenant, ticket);
        }
    }

    pub(super) fn front(&self) -> Option<Ticket> {
        self.queue.front().map(|(_, ticket)| *ticket)
    }

    pub(super) fn pop_front(&mut self) {
        if let Some((tenant, ticket)) = self.queue.pop_front() {
            self.tickets.remove(&ticket);
            if !self.has_turn(tenant) {
                self.turn_work = 0;
            }
        }
    }

    /// Records the work of the request that was last removed.
    pub(super) fn charge(&mut self, tenant: TenantId, work: usize) {
        if self.has_turn(tenant) {
            self.turn_work += work;
            if self.turn_work >= TURN_WORK {
                self.turn_work = 0;
                self.queue.end_turn(tenant);
            }
        }
    }

    fn has_turn(&self, tenant: TenantId) -> bool {
        self.queue.keys().next() == Some(tenant)
    }
}
