//! Validates a *flush*: a cycle without an ack, with which a runner closes the windows of an idle
//! partition. No lease excludes other runners, and the protocol has no version of the state, so the
//! keys that it deletes serve as its fence.
//!
//! `streams::plan` calls [`Planner::validate_flush`]. The engine does not cache state, so a worker
//! looks the keys up. The answer stays true, because the lookup follows the commit of the
//! partition's earlier cycles, and the later ones wait for this one (see `dispatch::order_keys`).

use hashbrown::HashSet;

use super::plan::Source;
use crate::queue::planner::{Plan, Planner};
use crate::queue::task::StepOutcome;
use crate::types::{Cycle, CycleError};

impl Planner<'_> {
    pub(super) fn validate_flush(
        &mut self,
        cycle: &Cycle,
        source: &Source,
    ) -> Plan<Result<(), CycleError>> {
        // The holder may have read the same windows. Its cycle needs the lease only at the time
        // when it is sent, so a lease that has expired since this one was sent still counts.
        if source.cursor.is_some_and(|cursor| self.cache.cursor(cursor).is_leased(self.sent_us)) {
            return Ok(Err(CycleError::PartitionLeased));
        }
        if let Some(has_keys) = self.scratch.has_flushed_keys {
            return Ok(has_keys.then_some(()).ok_or(CycleError::KeyGone));
        }
        let keys = deleted_keys(cycle);
        if keys.is_empty() {
            return Ok(Ok(()));
        }
        let (query_id, partition_id) = (source.query_id, source.partition.id);
        self.spawn_bounded_read(move |store| {
            let sql = include_str!("sql/missing_key.sql");
            let has_keys = store.read(sql, &[&query_id, &partition_id, &keys])?.is_empty();
            Ok(StepOutcome::resume(move |_, scratch| scratch.has_flushed_keys = Some(has_keys)))
        })
    }
}

/// The stored keys that a cycle deletes: those whose first operation is a delete.
fn deleted_keys(cycle: &Cycle) -> Vec<Vec<u8>> {
    let mut seen = HashSet::new();
    let deletes = cycle.state.iter().filter(|(key, value)| seen.insert(key) && value.is_none());
    deletes.map(|(key, _)| key.as_bytes().to_vec()).collect()
}
