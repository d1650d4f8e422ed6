//! Extends and releases leases by id. A lease reserves the messages of one pop for its consumer,
//! and is recorded in the group's cursor of each partition that the pop read.
//!
//! `engine::dispatch` calls [`Planner::extend`] for a client's request, and [`Planner::release`] if
//! a pop's response could not be delivered. The changed cursors commit with the batch.

use uuid::Uuid;

use super::planner::{Plan, Planner, collect_all};
use crate::cache::{CacheEntry, CursorRef, Load};
use crate::storage::lease_id::lease_scope;
use crate::storage::{CursorState, LeasedCursor};
use crate::types::{Extend, Extended};

impl Planner<'_> {
    /// Extends a lease that has not expired. A lease is never shortened.
    pub(crate) fn extend(&mut self, extend: &Extend) -> Plan<Extended> {
        let cursors = self.live_lease(&extend.lease_id)?;
        let until_us = self.now_us + i64::from(extend.seconds) * 1_000_000;
        let deadlines = cursors.iter().map(|&cursor| {
            let state = self.cache.cursor(cursor);
            let lease_until_us = state.lease_until_us.max(until_us);
            self.move_cursor(cursor, CursorState { lease_until_us, ..state });
            lease_until_us
        });
        Ok(Extended {
            lease_id: extend.lease_id.clone(),
            renewed: cursors.len() as u32,
            expires_us: deadlines.min(),
        })
    }

    /// Undoes a pop whose response was not delivered. Only the broker requests this, for any tenant.
    pub(crate) fn release(&mut self, lease_id: Uuid) -> Plan<()> {
        let candidates = self.lease_candidates(lease_id)?;
        let owners =
            collect_all(candidates.iter().map(|one| self.partition_owner(one.partition_id)))?;
        self.tenant = owners.iter().flatten().next().map_or(self.tenant, |queue| queue.tenant);
        for cursor in self.leased_cursors(lease_id)? {
            let state = self.cache.cursor(cursor);
            let attempts = (state.attempts - 1).max(0);
            self.move_cursor(
                cursor,
                CursorState { lease_id: None, lease_until_us: 0, attempts, ..state },
            );
        }
        Ok(())
    }

    /// The tenant's cursors on which a lease has not expired. A malformed id has none.
    pub(crate) fn live_lease(&mut self, lease_id: &str) -> Plan<Vec<CursorRef>> {
        let mut cursors = self.leased_cursors(Uuid::try_parse(lease_id).unwrap_or_default())?;
        cursors.retain(|&cursor| self.cache.cursor(cursor).lease_until_us > self.now_us);
        Ok(cursors)
    }

    /// The cursors on which the lease was taken. Some may no longer hold it.
    fn lease_candidates(&mut self, lease_id: Uuid) -> Plan<Vec<LeasedCursor>> {
        self.cache.usage.touch(CacheEntry::Lease(lease_id));
        match self.cache.leases.get(&lease_id) {
            Some(lease) => Ok(lease.cursors.clone()),
            None if lease_scope(lease_id).is_none() => Ok(Vec::new()),
            None => self.load(Load::Lease(lease_id)),
        }
    }

    fn leased_cursors(&mut self, lease_id: Uuid) -> Plan<Vec<CursorRef>> {
        let candidates = self.lease_candidates(lease_id)?;
        let cursors = collect_all(
            candidates.iter().map(|one| self.cursor_by_id(one.partition_id, one.group_id)),
        )?;
        let is_leased = |cursor: &CursorRef| self.cache.cursor(*cursor).lease_id == Some(lease_id);
        Ok(cursors.into_iter().flatten().filter(is_leased).collect())
    }
}
