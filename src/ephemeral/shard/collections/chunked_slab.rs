//! A slab with stable, typed keys that releases memory as it empties.
//!
//! Entries are stored in fixed-size chunks, and an empty chunk is freed. Inserts go to the lowest
//! chunk with a vacancy, so that higher chunks drain after a burst.

use std::collections::BTreeSet;
use std::marker::PhantomData;
use std::ops::{Index, IndexMut};

use crate::shard::keys::SlabKey;

/// Equals the width of the `u32` vacancy bitmask.
const CHUNK_ENTRIES: usize = 32;

type Chunk<T> = Box<[Option<T>; CHUNK_ENTRIES]>;

#[derive(Debug)]
pub(crate) struct ChunkedSlab<K, T> {
    /// `None` for a chunk with no occupied entries.
    chunks: Vec<Option<Chunk<T>>>,
    /// Bitmask of the vacant entries in each chunk.
    free: Vec<u32>,
    non_full_chunks: BTreeSet<u32>,
    count: usize,
    key: PhantomData<K>,
}

impl<K: SlabKey, T> ChunkedSlab<K, T> {
    pub(crate) fn new() -> ChunkedSlab<K, T> {
        ChunkedSlab {
            chunks: Vec::new(),
            free: Vec::new(),
            non_full_chunks: BTreeSet::new(),
            count: 0,
            key: PhantomData,
        }
    }

    pub(crate) fn len(&self) -> usize {
        self.count
    }

    /// All raw keys are below this.
    pub(crate) fn key_end(&self) -> u32 {
        (self.chunks.len() * CHUNK_ENTRIES) as u32
    }

    /// Inserts a value and returns its key.
    pub(crate) fn insert(&mut self, value: T) -> K {
        if self.non_full_chunks.is_empty() {
            let index = u32::try_from(self.chunks.len()).expect("chunk index fits in u32");
            self.chunks.push(None);
            self.free.push(u32::MAX);
            self.non_full_chunks.insert(index);
        }
        let index = *self.non_full_chunks.first().expect("a chunk has a vacancy");
        let chunk = self.chunks[index as usize]
            .get_or_insert_with(|| Box::new([const { None }; CHUNK_ENTRIES]));
        let free = &mut self.free[index as usize];
        let entry = free.trailing_zeros();
        *free &= !(1 << entry);
        if *free == 0 {
            self.non_full_chunks.remove(&index);
        }
        let before = chunk[entry as usize].replace(value);
        assert!(before.is_none(), "vacant entry was occupied");
        self.count += 1;
        K::from_raw(index * CHUNK_ENTRIES as u32 + entry)
    }

    /// Removes and returns a value. Panics if `key` is vacant.
    pub(crate) fn remove(&mut self, key: K) -> T {
        let (index, entry) = split(key);
        let chunk = self.chunks[index].as_mut().expect("chunk is allocated");
        let value = chunk[entry].take().expect("slab key is occupied");
        let free = &mut self.free[index];
        *free |= 1 << entry;
        if *free == u32::MAX {
            self.chunks[index] = None;
        }
        self.non_full_chunks.insert(index as u32);
        self.count -= 1;
        value
    }

    pub(crate) fn get(&self, key: K) -> Option<&T> {
        let (index, entry) = split(key);
        self.chunks.get(index)?.as_ref()?[entry].as_ref()
    }

    pub(crate) fn get_mut(&mut self, key: K) -> Option<&mut T> {
        let (index, entry) = split(key);
        self.chunks.get_mut(index)?.as_mut()?[entry].as_mut()
    }

    /// Iterates in ascending key order.
    pub(crate) fn iter(&self) -> impl Iterator<Item = (K, &T)> {
        let chunks = self.chunks.iter().enumerate();
        chunks.flat_map(|(index, chunk)| {
            let entries = chunk.iter().flat_map(|entries| entries.iter().enumerate());
            entries.filter_map(move |(entry, value)| {
                let key = index * CHUNK_ENTRIES + entry;
                Some((K::from_raw(key as u32), value.as_ref()?))
            })
        })
    }
}

/// Splits a key into the chunk index and the index within the chunk.
fn split(key: impl SlabKey) -> (usize, usize) {
    let key = key.raw() as usize;
    (key / CHUNK_ENTRIES, key % CHUNK_ENTRIES)
}

impl<K: SlabKey, T> Index<K> for ChunkedSlab<K, T> {
    type Output = T;

    fn index(&self, key: K) -> &T {
        self.get(key).expect("slab key is occupied")
    }
}

impl<K: SlabKey, T> IndexMut<K> for ChunkedSlab<K, T> {
    fn index_mut(&mut self, key: K) -> &mut T {
        self.get_mut(key).expect("slab key is occupied")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    impl SlabKey for u32 {
        fn from_raw(raw: u32) -> u32 {
            raw
        }

        fn raw(self) -> u32 {
            self
        }
    }

    #[test]
    fn keys_are_stable_and_reused_lowest_first() {
        let mut slab = ChunkedSlab::<u32, i32>::new();
        let keys: Vec<u32> = (0..100).map(|value| slab.insert(value)).collect();
        assert_eq!(keys, (0..100).collect::<Vec<_>>());
        assert_eq!((slab.remove(70), slab.remove(3)), (70, 3));
        assert_eq!((slab.get(3), slab.get(4), slab.len()), (None, Some(&4), 98));
        assert_eq!((slab.insert(-1), slab.insert(-2)), (3, 70));
        assert_eq!((slab[3], slab[70]), (-1, -2));
        assert_eq!(slab.get(1_000), None);
        let seen: Vec<u32> = slab.iter().map(|(key, _)| key).collect();
        assert_eq!(seen, keys);
    }

    #[test]
    fn empty_chunk_is_freed_and_reused() {
        let mut slab = ChunkedSlab::<u32, i32>::new();
        for value in 0..96 {
            slab.insert(value);
        }
        for key in 32..64 {
            slab.remove(key);
        }
        assert_eq!(slab.chunks.iter().flatten().count(), 2);
        let seen: Vec<u32> = slab.iter().map(|(key, _)| key).collect();
        assert_eq!(seen, (0..32).chain(64..96).collect::<Vec<_>>());
        assert_eq!(slab.insert(7), 32);
        for key in (0..33).chain(64..96) {
            slab.remove(key);
        }
        assert_eq!((slab.len(), slab.chunks.iter().flatten().count()), (0, 0));
    }
}
