//! Decides which waiting query runs next. Tenants take turns, and the queries of one tenant start
//! in order of arrival.

use std::collections::VecDeque;

use queen_types::{TenantId, fits_fair_share};

#[derive(Debug)]
pub(super) struct FairQueue<T> {
    /// The tenants that have waiting or running queries, the least recently served first.
    tenants: VecDeque<TenantQueue<T>>,
    waiting: usize,
    idle_workers: usize,
    /// Without tenancy, the only tenant may use every worker and slot.
    has_tenancy: bool,
}

#[derive(Debug)]
struct TenantQueue<T> {
    tenant: TenantId,
    waiting: VecDeque<T>,
    running: usize,
}

/// Whether a tenant that holds `held` slots may take another, if `used` of `limit` are taken.
pub(super) fn has_slot(has_tenancy: bool, held: usize, used: usize, limit: usize) -> bool {
    let held = if has_tenancy { held } else { 0 };
    fits_fair_share(held as u64, 1, used as u64, limit as u64)
}

impl<T> FairQueue<T> {
    pub(super) fn new(workers: usize, has_tenancy: bool) -> FairQueue<T> {
        FairQueue { tenants: VecDeque::new(), waiting: 0, idle_workers: workers, has_tenancy }
    }

    pub(super) fn waiting(&self) -> usize {
        self.waiting
    }

    pub(super) fn idle_workers(&self) -> usize {
        self.idle_workers
    }

    /// Whether the tenant may add a query, if at most `limit` may wait.
    pub(super) fn has_room(&self, tenant: TenantId, limit: usize) -> bool {
        let held = self.position(tenant).map_or(0, |index| self.tenants[index].waiting.len());
        has_slot(self.has_tenancy, held, self.waiting, limit)
    }

    pub(super) fn push(&mut self, tenant: TenantId, query: T) {
        let index = self.position(tenant).unwrap_or_else(|| {
            self.tenants.push_back(TenantQueue { tenant, waiting: VecDeque::new(), running: 0 });
            self.tenants.len() - 1
        });
        self.tenants[index].waiting.push_back(query);
        self.waiting += 1;
    }

    /// Takes the next query for an idle worker, which must then call [`Self::finish`]. The last
    /// idle worker is kept for tenants that have no query running.
    pub(super) fn start(&mut self) -> Option<T> {
        let is_reserved = self.has_tenancy && self.idle_workers == 1;
        let index = self
            .tenants
            .iter()
            .position(|queue| !queue.waiting.is_empty() && (queue.running == 0 || !is_reserved))?;
        let mut queue = self.tenants.remove(index)?;
        let query = queue.waiting.pop_front();
        queue.running += 1;
        self.tenants.push_back(queue);
        self.waiting -= 1;
        self.idle_workers -= 1;
        query
    }

    /// Frees a worker. The tenant goes behind those that arrived while its query ran.
    pub(super) fn finish(&mut self, tenant: TenantId) {
        let queue = self.position(tenant).and_then(|index| self.tenants.remove(index));
        let mut queue = queue.expect("the tenant has a running query");
        queue.running -= 1;
        self.idle_workers += 1;
        if queue.running > 0 || !queue.waiting.is_empty() {
            self.tenants.push_back(queue);
        }
    }

    fn position(&self, tenant: TenantId) -> Option<usize> {
        self.tenants.iter().position(|queue| queue.tenant == tenant)
    }
}

#[cfg(test)]
mod tests {
    use std::iter::from_fn;

    use super::*;

    const A: TenantId = TenantId::from_u128(1);
    const B: TenantId = TenantId::from_u128(2);
    const C: TenantId = TenantId::from_u128(3);

    fn fill(queue: &mut FairQueue<TenantId>, tenant: TenantId) -> usize {
        let before = queue.waiting();
        while queue.has_room(tenant, 16) {
            queue.push(tenant, tenant);
        }
        queue.waiting() - before
    }

    #[test]
    fn one_tenant_leaves_a_worker_and_slots_for_others() {
        let mut queue = FairQueue::new(3, true);
        assert_eq!(fill(&mut queue, A), 8);
        assert_eq!(fill(&mut queue, B), 4);
        assert_eq!(Vec::from_iter(from_fn(|| queue.start())), [A, B]);
        queue.push(C, C);
        assert_eq!(queue.start(), Some(C));
    }

    #[test]
    fn a_new_tenant_gets_the_next_free_worker() {
        let mut queue = FairQueue::new(1, true);
        fill(&mut queue, A);
        assert_eq!(queue.start(), Some(A));
        queue.push(B, B);
        queue.finish(A);
        assert_eq!(queue.start(), Some(B));
        queue.finish(B);
        assert_eq!(queue.start(), Some(A));
        assert_eq!(queue.tenants.len(), 1);
    }

    #[test]
    fn a_new_tenant_goes_before_all_that_occupy_the_workers() {
        let newcomer = TenantId::from_u128(4);
        for busy in [[A, B, C], [A, A, B]] {
            for finished in busy {
                let mut queue = FairQueue::new(3, true);
                for tenant in busy {
                    queue.push(tenant, tenant);
                    assert_eq!(queue.start(), Some(tenant));
                }
                busy.into_iter().for_each(|tenant| queue.push(tenant, tenant));
                queue.push(newcomer, newcomer);
                queue.finish(finished);
                assert_eq!(queue.start(), Some(newcomer));
            }
        }
    }

    #[test]
    fn without_tenancy_nothing_is_reserved() {
        let mut queue = FairQueue::new(3, false);
        assert_eq!(fill(&mut queue, A), 16);
        assert_eq!([queue.start(), queue.start(), queue.start()], [Some(A); 3]);
    }
}
