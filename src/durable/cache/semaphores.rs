//! The permits of each semaphore by slot, so that an acquire need not look up and parse the KV row
//! of every slot.
//!
//! `locks::plan` builds an entry from cached rows. Every write of a row passes through
//! [`Cache::replace_state`], which updates the entry, so it stays valid after its rows are evicted.

use std::sync::Arc;

use hashbrown::HashMap;

use super::{Cache, CacheEntry};
use crate::storage::{StateKey, StateKind, StateRow};
use crate::types::{LOCKS_NAMESPACE, Permit, split_permit_key};
use queen_types::TenantId;

type SemaphoreKey = (TenantId, Arc<str>);

#[derive(Debug, Default)]
pub(super) struct Semaphores {
    by_name: HashMap<SemaphoreKey, Semaphore>,
    /// By the id of the [`CacheEntry::Semaphore`].
    keys: HashMap<u64, SemaphoreKey>,
}

#[derive(Debug)]
struct Semaphore {
    id: u64,
    /// Up to the highest limit that an acquire has used. Includes expired permits.
    slots: Vec<Option<Permit>>,
    text_bytes: usize,
}

impl Semaphore {
    fn set(&mut self, slot: usize, row: &StateRow) {
        let text_bytes = |permit: &Option<Permit>| permit.as_ref().map_or(0, Permit::text_bytes);
        let Some(permit) = self.slots.get_mut(slot) else { return };
        self.text_bytes -= text_bytes(permit);
        *permit = match row {
            StateRow::Kv(row) => Some(Permit::from_row(slot as u32, row.clone())),
            _ => None,
        };
        self.text_bytes += text_bytes(permit);
    }

    fn memory_bytes(&self, name: &str) -> usize {
        let tables_bytes = 2 * size_of::<(SemaphoreKey, SemaphoreKey, Semaphore)>();
        tables_bytes + name.len() + size_of_val(&*self.slots) + self.text_bytes
    }
}

impl Cache {
    /// Returns the cached slots of a semaphore, which start at slot 0, and marks them as used.
    pub(crate) fn semaphore(&mut self, tenant: TenantId, name: &Arc<str>) -> &[Option<Permit>] {
        let Some(semaphore) = self.semaphores.by_name.get(&(tenant, Arc::clone(name))) else {
            return &[];
        };
        self.usage.touch(CacheEntry::Semaphore(semaphore.id));
        &semaphore.slots
    }

    /// Adds the rows of the slots that follow the cached ones.
    pub(crate) fn extend_semaphore(
        &mut self,
        tenant: TenantId,
        name: &Arc<str>,
        rows: &[StateRow],
    ) {
        let id = self.next_key();
        let key = (tenant, Arc::clone(name));
        let semaphore = self.semaphores.by_name.entry(key).or_insert_with_key(|key| {
            self.semaphores.keys.insert(id, key.clone());
            Semaphore { id, slots: Vec::new(), text_bytes: 0 }
        });
        semaphore.slots.reserve_exact(rows.len());
        for row in rows {
            semaphore.slots.push(None);
            semaphore.set(semaphore.slots.len() - 1, row);
        }
        let entry = CacheEntry::Semaphore(semaphore.id);
        self.usage.charge(entry, semaphore.memory_bytes(name));
        self.usage.assign(entry, tenant);
    }

    /// Records the new row of `key`, if that is a slot of a cached semaphore.
    pub(super) fn update_semaphore(&mut self, key: &StateKey, row: &StateRow) {
        if key.kind == StateKind::Kv
            && *key.scope == *LOCKS_NAMESPACE
            && let Some((name, slot)) = split_permit_key(&key.name)
            && let Some(semaphore) = self.semaphores.by_name.get_mut(&(key.tenant, name.into()))
        {
            semaphore.set(slot as usize, row);
            self.usage.charge(CacheEntry::Semaphore(semaphore.id), semaphore.memory_bytes(name));
        }
    }

    pub(super) fn remove_semaphore(&mut self, id: u64) {
        if let Some(key) = self.semaphores.keys.remove(&id) {
            self.semaphores.by_name.remove(&key);
        }
    }
}
