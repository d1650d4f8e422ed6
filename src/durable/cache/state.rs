//! Cached KV entries, timers and tenant totals, including the keys that are known to be absent.

use hashbrown::HashMap;

use super::{Cache, CacheEntry};
use crate::durable::storage::{StateKey, StateRow};
use crate::durable::types::DueKind;

#[derive(Debug, Default)]
pub(super) struct StateRows {
    /// Each row with the id of its [`CacheEntry::State`].
    rows: HashMap<StateKey, (u64, StateRow)>,
    keys: HashMap<u64, StateKey>,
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
        let (id, cached) = self
            .state
            .rows
            .get_mut(key)
            .expect("validation loaded the row");
        self.usage
            .charge(CacheEntry::State(*id), memory_bytes(key, &row));
        std::mem::replace(cached, row)
    }

    pub(super) fn install_state(&mut self, key: StateKey, row: StateRow) {
        if !self.state.rows.contains_key(&key) {
            let id = self.next_key();
            self.usage
                .charge(CacheEntry::State(id), memory_bytes(&key, &row));
            self.state.keys.insert(id, key.clone());
            self.state.rows.insert(key, (id, row));
        }
    }

    pub(super) fn remove_state(&mut self, id: u64) {
        if let Some(key) = self.state.keys.remove(&id) {
            self.state.rows.remove(&key);
        }
    }

    /// Records that a row becomes due at this time.
    pub(crate) fn note_due(&mut self, kind: DueKind, time_us: i64) {
        let next_us = &mut self.next_due_us[kind as usize];
        *next_us = time_us.min(*next_us);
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
