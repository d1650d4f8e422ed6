//! Deduplicates pushes against the most recently spooled messages, in bounded memory. Replay
//! deduplicates against older ones, as it does against stored messages.

use std::hash::{BuildHasher, RandomState};

use hashbrown::HashMap;
use uuid::Uuid;

use crate::types::SpoolEntry;

/// A keyed 128-bit hash of the tenant, queue, partition and transaction id.
pub(super) type DedupKey = [u64; 2];

#[derive(Debug)]
struct Original {
    message_id: Uuid,
    ordinal: u64,
}

/// Remembers between `capacity` and twice as many ids, at about 55 bytes each.
#[derive(Debug)]
pub(super) struct RecentIds {
    capacity: usize,
    hashers: [RandomState; 2],
    newer: HashMap<DedupKey, Original>,
    older: HashMap<DedupKey, Original>,
}

impl RecentIds {
    pub(super) fn new(capacity: usize) -> RecentIds {
        RecentIds {
            capacity,
            hashers: Default::default(),
            newer: HashMap::new(),
            older: HashMap::new(),
        }
    }

    pub(super) fn key_of(&self, entry: &SpoolEntry) -> DedupKey {
        let key = (entry.tenant, &entry.queue, &entry.partition, &entry.record.transaction_id);
        self.hashers.each_ref().map(|hasher| hasher.hash_one(key))
    }

    pub(super) fn insert(&mut self, entry: &SpoolEntry, ordinal: u64) {
        if self.newer.len() >= self.capacity {
            self.older = std::mem::take(&mut self.newer);
        }
        let original = Original { message_id: entry.record.message_id, ordinal };
        self.newer.insert(self.key_of(entry), original);
    }

    /// Returns the id of the message with this key, unless it is among the first `replayed`.
    pub(super) fn get(&self, key: &DedupKey, replayed: u64) -> Option<Uuid> {
        let original = self.newer.get(key).or_else(|| self.older.get(key))?;
        (original.ordinal >= replayed).then_some(original.message_id)
    }
}
