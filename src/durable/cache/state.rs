//! Cached KV entries, timers and tenant usage totals, including keys that are known to be absent.
//!
//! Also tracks when the next row of each [`DueKind`], such as a timer or an expiring key, is due,
//! and where the database scan for such rows starts.
//!
//! `load` installs the rows, and the planner reads and replaces them in `state::plan`.
//! `engine::ticker` starts a scan when a due time has passed.

use hashbrown::HashMap;

use super::{Cache, CacheEntry};
use crate::storage::{DueScan, StateKey, StateRow};
use crate::types::{DueKind, DueStep};

#[derive(Debug, Default)]
pub(super) struct StateRows {
    /// Each row with the id of its [`CacheEntry::State`].
    rows: HashMap<StateKey, (u64, StateRow)>,
    keys: HashMap<u64, StateKey>,
}

/// Where the next scan for due rows starts, so that it skips the index entries of deleted rows.
///
/// It never moves past a row that a scan returned, so it stays valid if processing that row fails.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct ScanStart {
    /// No stored row is due before this time.
    from_us: i64,
    /// The earliest due time of the rows written since the last scan began, which it may have
    /// missed.
    written_us: i64,
}

impl Cache {
    /// Returns a row, and marks it as used.
    pub(crate) fn state(&mut self, key: &StateKey) -> Option<StateRow> {
        let (id, row) = self.state.rows.get(key)?;
        self.usage.touch(CacheEntry::State(*id));
        Some(row.clone())
    }

    /// Replaces a cached row, and returns the previous one.
    pub(crate) fn replace_state(&mut self, key: &StateKey, row: StateRow) -> StateRow {
        self.update_semaphore(key, &row);
        let (id, cached) = self.state.rows.get_mut(key).expect("validation loaded the row");
        self.usage.charge(CacheEntry::State(*id), memory_bytes(key, &row));
        std::mem::replace(cached, row)
    }

    pub(super) fn install_state(&mut self, key: StateKey, row: StateRow) {
        if !self.state.rows.contains_key(&key) {
            let id = self.next_key();
            self.usage.charge(CacheEntry::State(id), memory_bytes(&key, &row));
            self.usage.assign(CacheEntry::State(id), key.tenant);
            self.state.keys.insert(id, key.clone());
            self.state.rows.insert(key, (id, row));
        }
    }

    pub(super) fn remove_state(&mut self, id: u64) {
        if let Some(key) = self.state.keys.remove(&id) {
            self.state.rows.remove(&key);
        }
    }

    /// Records that a row becomes due at this time. Scans may skip a row that is written without this.
    pub(crate) fn note_due(&mut self, kind: DueKind, time_us: i64) {
        let next_us = &mut self.next_due_us[kind as usize];
        *next_us = time_us.min(*next_us);
        let start = &mut self.scan_starts[kind as usize];
        start.from_us = start.from_us.min(time_us);
        start.written_us = start.written_us.min(time_us);
    }

    /// Records that due rows remain, so that the next scan starts without a pause.
    pub(crate) fn note_backlog(&mut self, kind: DueKind) {
        self.next_due_us[kind as usize] = 0;
    }

    /// Returns a scan to run after the current batch has committed. Scans of one kind must not overlap.
    pub(crate) fn begin_scan(&mut self, step: &DueStep, now_us: i64) -> DueScan {
        let start = &mut self.scan_starts[step.kind as usize];
        start.written_us = i64::MAX;
        DueScan { from_us: start.from_us, now_us, rows_max: step.rows_max }
    }

    /// Records that the scan found no row that is due before `first_due_us`.
    pub(crate) fn end_scan(&mut self, kind: DueKind, first_due_us: i64) {
        let start = &mut self.scan_starts[kind as usize];
        start.from_us = first_due_us.min(start.written_us);
    }
}

fn memory_bytes(key: &StateKey, row: &StateRow) -> usize {
    let text_bytes = match row {
        StateRow::Kv(row) => row.value.len(),
        StateRow::Timer(timer) => timer.transaction_id.len(),
        StateRow::Absent | StateRow::Usage(_) => 0,
    };
    2 * size_of::<(StateKey, StateKey, StateRow)>() + key.scope.len() + key.name.len() + text_bytes
}
