//! Deletes expired KV entries. Reads already ignore them, so this only frees space and quota.
//!
//! `engine::dispatch` calls [`Planner::delete_expired_keys`] for each step that `engine::ticker`
//! submits. A worker finds the keys, and the next call adds their deletion to the batch.

use crate::queue::planner::{Plan, Planner, collect_all};
use crate::queue::task::StepOutcome;
use crate::types::{DueKind, DueStep};

impl Planner<'_> {
    /// Reads a page of expired keys on a worker, and deletes them when the request is planned
    /// again.
    pub(crate) fn delete_expired_keys(&mut self, step: &DueStep) -> Plan<()> {
        let Some(page) = self.scratch.expired_keys.clone() else {
            let scan = self.cache.begin_scan(step, self.now_us);
            return self.spawn_bounded_read(move |store| {
                let page = store.find_expired_keys(scan)?;
                Ok(StepOutcome::resume(|cache, scratch| {
                    cache.end_scan(DueKind::ExpiredKeys, page.first_due_us(|row| row.0));
                    scratch.expired_keys = Some(page);
                }))
            });
        };
        // A key may have been written again since the scan.
        let current = collect_all(page.rows.iter().map(|(_, key)| self.live_value(key)))?;
        for ((_, key), _) in page.rows.into_iter().zip(current).filter(|(_, row)| row.is_none()) {
            self.write_value(key, None);
        }
        self.cache.note_due(DueKind::ExpiredKeys, page.next_due_us);
        Ok(())
    }
}
