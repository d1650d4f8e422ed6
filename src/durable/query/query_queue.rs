//! Decides which waiting query runs next. Tenants take turns, and the queries of one tenant start
//! in order of arrival.

use queen_types::{FairQueue, TenantId, TenantLedger, fits_fair_share};

#[derive(Debug)]
pub(super) struct QueryQueue<T> {
    waiting: FairQueue<TenantId, T>,
    running: TenantLedger,
    workers: usize,
    /// Without tenancy, the only tenant may use every worker and slot.
    has_tenancy: bool,
}

impl<T> QueryQueue<T> {
    pub(super) fn new(workers: usize, has_tenancy: bool) -> QueryQueue<T> {
        QueryQueue {
            waiting: FairQueue::default(),
            running: TenantLedger::default(),
            workers,
            has_tenancy,
        }
    }

    pub(super) fn waiting(&self) -> usize {
        self.waiting.len()
    }

    pub(super) fn idle_workers(&self) -> usize {
        self.workers - self.running.total()
    }

    /// Whether the tenant may add a query, if at most `limit` may wait.
    pub(super) fn has_room(&self, tenant: TenantId, limit: usize) -> bool {
        let held = if self.has_tenancy { self.waiting.len_of(tenant) } else { 0 };
        fits_fair_share(held as u64, 1, self.waiting() as u64, limit as u64)
    }

    pub(super) fn push(&mut self, tenant: TenantId, query: T) {
        self.waiting.push(tenant, query);
    }

    /// Takes the next query for an idle worker, which must then call [`Self::finish`]. The last
    /// idle worker is kept for tenants that have no query running.
    pub(super) fn start(&mut self) -> Option<T> {
        let is_reserved = self.has_tenancy && self.idle_workers() == 1;
        let may_start = |tenant: &TenantId| !is_reserved || self.running.held(Some(*tenant)) == 0;
        let tenant = self.waiting.keys().find(may_start)?;
        self.running.add(Some(tenant), 1);
        self.waiting.take_turn(tenant)
    }

    /// Frees a worker. The tenant goes behind those that arrived while its query ran.
    pub(super) fn finish(&mut self, tenant: TenantId) {
        self.running.subtract(Some(tenant), 1);
        self.waiting.end_turn(tenant);
    }
}

#[cfg(test)]
mod tests {
    use std::iter::from_fn;

    use super::*;

    const A: TenantId = TenantId::from_u128(1);
    const B: TenantId = TenantId::from_u128(2);
    const C: TenantId = TenantId::from_u128(3);

    fn fill(queue: &mut QueryQueue<TenantId>, tenant: TenantId) -> usize {
        let before = queue.waiting();
        while queue.has_room(tenant, 16) {
            queue.push(tenant, tenant);
        }
        queue.waiting() - before
    }

    #[test]
    fn one_tenant_leaves_a_worker_and_slots_for_others() {
        let mut queue = QueryQueue::new(3, true);
        assert_eq!(fill(&mut queue, A), 8);
        assert_eq!(fill(&mut queue, B), 4);
        assert_eq!(Vec::from_iter(from_fn(|| queue.start())), [A, B]);
        queue.push(C, C);
        assert_eq!(queue.start(), Some(C));
    }

    #[test]
    fn a_new_tenant_gets_the_next_free_worker() {
        let mut queue = QueryQueue::new(1, true);
        fill(&mut queue, A);
        assert_eq!(queue.start(), Some(A));
        queue.push(B, B);
        queue.finish(A);
        assert_eq!(queue.start(), Some(B));
        queue.finish(B);
        assert_eq!(queue.start(), Some(A));
        assert_eq!(Vec::from_iter(queue.waiting.keys()), [A]);
        assert_eq!(queue.running.tenants(), 1);
    }

    #[test]
    fn a_new_tenant_goes_before_all_that_occupy_the_workers() {
        let newcomer = TenantId::from_u128(4);
        for busy in [[A, B, C], [A, A, B]] {
            for finished in busy {
                let mut queue = QueryQueue::new(3, true);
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
        let mut queue = QueryQueue::new(3, false);
        assert_eq!(fill(&mut queue, A), 16);
        assert_eq!([queue.start(), queue.start(), queue.start()], [Some(A); 3]);
    }
}
