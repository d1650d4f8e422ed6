//! Extends and releases leases by id. A lease reserves the messages of one pop for its consumer,
//! and is recorded in the group's cursor of each partition that the pop read.
//!
//! `engine::dispatch` calls [`Planner::extend`] for a client's request, and [`Planner::release`] if
//! a pop's response could not be delivered. The changed cursors commit with the batch.

use hashbrown::HashSet;
use uuid::Uuid;

use super::batch::IDS_PER_WORK;
use super::planner::{Blocked, Plan, Planner, collect_all};
use crate::cache::{CacheEntry, CursorRef, JOB_LOADS_MAX, Load, QueueKey};
use crate::storage::lease_id::lease_scope;
use crate::storage::{CursorState, LeaseLookup, LeasedCursor};
use crate::types::{Extend, Extended};
use queen_types::TenantId;

impl Planner<'_> {
    /// Extends a lease that has not expired. A lease is never shortened.
    pub(crate) fn extend(&mut self, extend: &Extend) -> Plan<Extended> {
        let cursors = self.live_lease(Uuid::try_parse(&extend.lease_id).unwrap_or_default())?;
        let until_us = self.now_us + i64::from(extend.seconds) * 1_000_000;
        let deadlines = cursors.iter().map(|&cursor| {
            let state = self.cache.cursor(cursor);
            let lease_until_us = state.lease_until_us.max(until_us);
            let new_count = extend.expired_leases.get(&cursor.partition.id);
            let expired_leases = new_count.copied().unwrap_or(state.expired_leases);
            self.move_cursor(cursor, CursorState { lease_until_us, expired_leases, ..state });
            lease_until_us
        });
        let expires_us = deadlines.min();
        let partitions = cursors
            .iter()
            .map(|&cursor| (cursor.partition.id, self.cache.cursor(cursor).committed));
        Ok(Extended {
            lease_id: extend.lease_id.clone(),
            partitions: partitions.collect(),
            expires_us,
        })
    }

    /// Undoes a pop whose response was not delivered. Only the broker requests this, for any tenant.
    pub(crate) fn release(&mut self, lease_id: Uuid) -> Plan<()> {
        let candidates = self.lease_candidates(lease_id, None)?.to_vec();
        let owners =
            collect_all(candidates.iter().map(|one| self.partition_owner(one.partition_id)))?;
        self.tenant = owners.iter().flatten().next().map_or(self.tenant, |queue| queue.tenant);
        for cursor in self.leased_cursors(lease_id)? {
            let mut state = self.cache.cursor(cursor);
            state.give_back(state.committed);
            let attempts = (state.attempts - 1).max(0);
            let delivered_us = if attempts == 0 { 0 } else { state.delivered_us };
            // A lone message is marked as isolated, which would count as an earlier delivery.
            if attempts == 0 && state.isolated_end == state.batch_end {
                state.isolated_end = 0;
            }
            self.move_cursor(
                cursor,
                CursorState { lease_id: None, lease_until_us: 0, attempts, delivered_us, ..state },
            );
        }
        Ok(())
    }

    /// The tenant's cursors on which a lease has not expired.
    pub(super) fn live_lease(&mut self, lease_id: Uuid) -> Plan<Vec<CursorRef>> {
        let mut cursors = self.leased_cursors(lease_id)?;
        cursors.retain(|&cursor| self.cache.cursor(cursor).is_leased(self.sent_us));
        Ok(cursors)
    }

    /// The index of the first lease that the tenant does not hold. Each lease is examined once, and
    /// none after that one.
    pub(crate) fn first_lost_lease(&mut self, lease_ids: &[Box<str>]) -> Plan<Option<usize>> {
        let mut examined = HashSet::new();
        let mut misses = 0;
        for (index, text) in lease_ids.iter().enumerate() {
            let lease_id = Uuid::try_parse(text).unwrap_or_default();
            if !examined.insert(lease_id) {
                continue;
            }
            self.batch.work += usize::from(examined.len() % IDS_PER_WORK == 0);
            match self.any_live_cursor(lease_id) {
                Ok(Some(_)) => {}
                Ok(None) if misses == 0 => return Ok(Some(index)),
                Ok(None) => break,
                Err(Blocked) => misses += 1,
            }
            if misses == JOB_LOADS_MAX {
                break;
            }
        }
        if misses == 0 { Ok(None) } else { Err(Blocked) }
    }

    /// The tenant's queues in which a lease has not expired, possibly repeated.
    pub(crate) fn leased_queues(&mut self, lease_id: Uuid) -> Plan<Vec<QueueKey>> {
        let cursors = if lease_scope(lease_id).is_some_and(|scope| scope.is_multi_queue) {
            self.live_lease(lease_id)?
        } else {
            Vec::from_iter(self.any_live_cursor(lease_id)?)
        };
        Ok(cursors.into_iter().map(|cursor| cursor.partition.queue).collect())
    }

    /// One of the tenant's cursors on which the lease has not expired.
    fn any_live_cursor(&mut self, lease_id: Uuid) -> Plan<Option<CursorRef>> {
        let Some(&first) = self.lease_candidates(lease_id, Some(self.tenant))?.first() else {
            return Ok(None);
        };
        let is_live = |planner: &Self, cursor: CursorRef| {
            let state = planner.cache.cursor(cursor);
            state.lease_id == Some(lease_id) && state.is_leased(planner.sent_us)
        };
        // The first cursor usually decides, which saves looking up as many as 255 others.
        let cursor = self.cursor_by_id(first.partition_id, first.group_id)?;
        if cursor.is_some_and(|cursor| is_live(self, cursor)) {
            return Ok(cursor);
        }
        let cursors = self.leased_cursors(lease_id)?;
        Ok(cursors.into_iter().find(|&cursor| is_live(self, cursor)))
    }

    /// The cursors on which the lease was taken. Some may no longer hold it, or belong to another
    /// tenant.
    fn lease_candidates(
        &mut self,
        lease_id: Uuid,
        tenant: Option<TenantId>,
    ) -> Plan<&[LeasedCursor]> {
        if lease_scope(lease_id).is_none() {
            return Ok(&[]);
        }
        self.cache.usage.touch(CacheEntry::Lease(lease_id));
        let cached = self.cache.leases.get(&lease_id);
        if cached.is_none_or(|lease| lease.unknown_to.is_some() && lease.unknown_to != tenant) {
            return self.load(Load::Lease(LeaseLookup { lease_id, tenant }));
        }
        Ok(&self.cache.leases[&lease_id].cursors)
    }

    fn leased_cursors(&mut self, lease_id: Uuid) -> Plan<Vec<CursorRef>> {
        let candidates = self.lease_candidates(lease_id, Some(self.tenant))?.to_vec();
        let cursors = collect_all(
            candidates.iter().map(|one| self.cursor_by_id(one.partition_id, one.group_id)),
        )?;
        let is_leased = |cursor: &CursorRef| self.cache.cursor(*cursor).lease_id == Some(lease_id);
        Ok(cursors.into_iter().flatten().filter(is_leased).collect())
    }
}
