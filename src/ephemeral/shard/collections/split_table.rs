//! A hash table that resizes in parts. One of 100,000 partition names takes 8 ms to resize as a whole.

use hashbrown::HashTable;

/// A power of two.
const PARTS: usize = 128;
/// The table has one part until it reaches this length, and again from a sixteenth of it.
const SPLIT_LEN: usize = 896;
/// Parts up to this capacity are never shrunk.
const RETAINED_CAPACITY: usize = 16;

/// The methods take hashes and closures like those of [`HashTable`].
#[derive(Debug)]
pub(crate) struct SplitTable<T> {
    parts: Box<[HashTable<T>]>,
    len: usize,
}

impl<T> Default for SplitTable<T> {
    fn default() -> Self {
        SplitTable { parts: Box::new([HashTable::new()]), len: 0 }
    }
}

impl<T> SplitTable<T> {
    pub(crate) fn len(&self) -> usize {
        self.len
    }

    /// Uses bits that a part does not use itself.
    #[inline]
    fn part(&self, hash: u64) -> usize {
        (hash >> 40) as usize & (self.parts.len() - 1)
    }

    #[inline]
    pub(crate) fn find(&self, hash: u64, matches: impl Fn(&T) -> bool) -> Option<&T> {
        self.parts[self.part(hash)].find(hash, matches)
    }

    pub(crate) fn find_mut(&mut self, hash: u64, matches: impl Fn(&T) -> bool) -> Option<&mut T> {
        self.parts[self.part(hash)].find_mut(hash, matches)
    }

    /// The table must not contain an equal entry.
    pub(crate) fn insert(&mut self, entry: T, hash_of: impl Fn(&T) -> u64) {
        if self.len == SPLIT_LEN && self.parts.len() == 1 {
            self.divide_into(PARTS, &hash_of);
        }
        self.place(entry, &hash_of);
        self.len += 1;
    }

    pub(crate) fn remove(
        &mut self,
        hash: u64,
        matches: impl Fn(&T) -> bool,
        hash_of: impl Fn(&T) -> u64,
    ) -> Option<T> {
        let part = &mut self.parts[self.part(hash)];
        let (entry, _) = part.find_entry(hash, matches).ok()?.remove();
        if part.capacity() > RETAINED_CAPACITY.max(8 * part.len()) {
            part.shrink_to(2 * part.len(), &hash_of);
        }
        self.len -= 1;
        if self.len == SPLIT_LEN / 16 && self.parts.len() > 1 {
            self.divide_into(1, &hash_of);
        }
        Some(entry)
    }

    fn place(&mut self, entry: T, hash_of: &impl Fn(&T) -> u64) {
        let hash = hash_of(&entry);
        self.parts[self.part(hash)].insert_unique(hash, entry, hash_of);
    }

    #[cold]
    fn divide_into(&mut self, parts: usize, hash_of: &impl Fn(&T) -> u64) {
        let empty = (0..parts).map(|_| HashTable::new()).collect();
        for entry in std::mem::replace(&mut self.parts, empty).into_iter().flatten() {
            self.place(entry, hash_of);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;

    #[test]
    fn no_change_rehashes_many_entries() {
        const COUNT: u64 = 50_000;
        let hash = |number: u64| number.wrapping_mul(0x9e37_79b9_7f4a_7c15);
        let hashed = Cell::new(0);
        let hash_of = |&number: &u64| {
            hashed.set(hashed.get() + 1);
            hash(number)
        };
        let mut table = SplitTable::default();
        for number in 0..COUNT {
            table.insert(number, hash_of);
            assert!(hashed.take() < 3_000, "insert {number}");
        }
        for number in 0..COUNT {
            assert_eq!(table.remove(hash(number), |&it| it == number, hash_of), Some(number));
            assert!(hashed.take() < 3_000, "remove {number}");
        }
        assert_eq!((table.len(), table.parts.len()), (0, 1));
    }
}
