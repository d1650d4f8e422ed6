//! A compact hash index from (tenant, queue name) to a shard's slab keys.

use std::hash::BuildHasher;
use std::sync::Arc;

use hashbrown::{DefaultHashBuilder, Equivalent};

use crate::registry::SharedQueue;
use crate::shard::collections::split_table::SplitTable;
use crate::shard::keys::{HibernatedId, QueueId, SlabKey};
use queen_types::TenantId;

/// An owned map key that can be looked up by [`NameRef`] without allocating.
#[derive(Debug, PartialEq, Eq, Hash)]
pub(crate) struct QueueName(pub(crate) TenantId, pub(crate) Arc<str>);

#[derive(Hash)]
pub(crate) struct NameRef<'a>(pub(crate) TenantId, pub(crate) &'a str);

impl Equivalent<QueueName> for NameRef<'_> {
    fn equivalent(&self, key: &QueueName) -> bool {
        self.0 == key.0 && self.1 == key.1.as_ref()
    }
}

/// A key into `Store::queues` or `Store::hibernated`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum QueueKey {
    Active(QueueId),
    Hibernated(HibernatedId),
}

/// A [`QueueKey`] with the variant stored in the top bit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct PackedKey(u32);

const HIBERNATED_BIT: u32 = 1 << 31;

impl QueueKey {
    fn pack(self) -> PackedKey {
        let (key, tag) = match self {
            QueueKey::Active(key) => (key.raw(), 0),
            QueueKey::Hibernated(key) => (key.raw(), HIBERNATED_BIT),
        };
        assert!(key < HIBERNATED_BIT);
        PackedKey(key | tag)
    }
}

impl PackedKey {
    fn unpack(self) -> QueueKey {
        if self.0 < HIBERNATED_BIT {
            QueueKey::Active(QueueId::from_raw(self.0))
        } else {
            QueueKey::Hibernated(HibernatedId::from_raw(self.0 & !HIBERNATED_BIT))
        }
    }
}

/// Entries take 8 bytes because they omit the name; lookups read it from the [`SharedQueue`].
#[derive(Debug, Default)]
pub(crate) struct NameIndex {
    entries: SplitTable<NameEntry>,
    hasher: DefaultHashBuilder,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct NameEntry {
    /// Upper half of the name's hash, so that resizing does not need the names.
    hash: u32,
    key: PackedKey,
}

const _: () = assert!(size_of::<NameEntry>() == 8);

/// Expands a stored hash to the 64 bits that the table needs (Fibonacci hashing).
fn spread(hash: u32) -> u64 {
    u64::from(hash).wrapping_mul(0x9e37_79b9_7f4a_7c15)
}

impl NameEntry {
    fn spread_hash(&self) -> u64 {
        spread(self.hash)
    }
}

impl NameIndex {
    pub(crate) fn len(&self) -> usize {
        self.entries.len()
    }

    fn hash(&self, name: NameRef<'_>) -> u32 {
        (self.hasher.hash_one(name) >> 32) as u32
    }

    fn entry(&self, shared: &SharedQueue, key: QueueKey) -> NameEntry {
        NameEntry { hash: self.hash(NameRef(shared.tenant().id(), shared.name())), key: key.pack() }
    }

    /// Looks up a name. `resolve` maps a candidate key to its queue for comparison.
    pub(crate) fn find<'a>(
        &self,
        tenant: TenantId,
        name: &str,
        resolve: impl Fn(QueueKey) -> &'a SharedQueue,
    ) -> Option<QueueKey> {
        let hash = self.hash(NameRef(tenant, name));
        let matches = |entry: &NameEntry| {
            entry.hash == hash && {
                let shared = resolve(entry.key.unpack());
                **shared.name() == *name && shared.tenant().id() == tenant
            }
        };
        let entry = self.entries.find(spread(hash), matches)?;
        Some(entry.key.unpack())
    }

    pub(crate) fn has(&self, shared: &SharedQueue, key: QueueKey) -> bool {
        let entry = self.entry(shared, key);
        let found = self.entries.find(entry.spread_hash(), |candidate| *candidate == entry);
        found.is_some()
    }

    /// Adds a queue. Its name must not be in the index.
    pub(crate) fn insert(&mut self, shared: &SharedQueue, key: QueueKey) {
        let entry = self.entry(shared, key);
        self.entries.insert(entry, NameEntry::spread_hash);
    }

    pub(crate) fn remove(&mut self, shared: &SharedQueue, key: QueueKey) {
        let entry = self.entry(shared, key);
        let matches = |candidate: &NameEntry| *candidate == entry;
        let removed = self.entries.remove(entry.spread_hash(), matches, NameEntry::spread_hash);
        removed.expect("queue is indexed");
    }

    /// Updates a queue's key when it hibernates or is restored.
    pub(crate) fn replace(&mut self, shared: &SharedQueue, before: QueueKey, after: QueueKey) {
        let entry = self.entry(shared, before);
        let found = self.entries.find_mut(entry.spread_hash(), |candidate| *candidate == entry);
        found.expect("queue is indexed").key = after.pack();
    }
}
