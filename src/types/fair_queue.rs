//! A round-robin queue, in which tenants take turns.

use std::collections::VecDeque;
use std::hash::Hash;

use hashlink::LinkedHashMap;

/// Limits the capacity that an empty queue keeps after a burst.
const SPARE_ITEMS_MAX: usize = 256;

/// One FIFO queue per key, usually a tenant, with the keys in the order of their turns.
///
/// A key goes to the back when it gets its first item, and is forgotten with its last. The caller
/// decides when a turn ends, and limits the number of items. Each operation takes constant time.
#[derive(Debug)]
pub struct FairQueue<K: Hash + Eq, T> {
    /// No queue is empty.
    queues: LinkedHashMap<K, VecDeque<T>>,
    /// An emptied queue, kept so that a single key causes no allocations.
    spare: VecDeque<T>,
    len: usize,
}

impl<K: Hash + Eq, T> Default for FairQueue<K, T> {
    fn default() -> Self {
        FairQueue { queues: LinkedHashMap::new(), spare: VecDeque::new(), len: 0 }
    }
}

impl<K: Copy + Hash + Eq, T> FairQueue<K, T> {
    /// The number of items of all keys.
    pub fn len(&self) -> usize {
        self.len
    }

    pub fn is_empty(&self) -> bool {
        self.len == 0
    }

    pub fn len_of(&self, key: K) -> usize {
        self.queues.get(&key).map_or(0, VecDeque::len)
    }

    /// The keys that have items, in the order of their turns.
    pub fn keys(&self) -> impl Iterator<Item = K> {
        self.queues.keys().copied()
    }

    pub fn items(&self) -> impl Iterator<Item = &T> {
        self.queues.values().flatten()
    }

    pub fn push(&mut self, key: K, item: T) {
        self.len += 1;
        if let Some(items) = self.queues.get_mut(&key) {
            items.push_back(item);
        } else {
            self.spare.push_back(item);
            self.queues.insert(key, std::mem::take(&mut self.spare));
        }
    }

    /// The key whose turn it is, and its oldest item.
    pub fn front(&self) -> Option<(K, &T)> {
        let (key, items) = self.queues.front()?;
        Some((*key, items.front()?))
    }

    /// Removes the [`Self::front`] item. The key keeps its turn if it has more.
    pub fn pop_front(&mut self) -> Option<(K, T)> {
        let (key, _) = self.front()?;
        Some((key, self.pop_of(key)?))
    }

    /// Removes the oldest item of any key, and ends that key's turn.
    pub fn take_turn(&mut self, key: K) -> Option<T> {
        self.end_turn(key);
        self.pop_of(key)
    }

    /// Moves a key behind all others, if it has items.
    pub fn end_turn(&mut self, key: K) {
        self.queues.to_back(&key);
    }

    fn pop_of(&mut self, key: K) -> Option<T> {
        let items = self.queues.get_mut(&key)?;
        let item = items.pop_front();
        self.len -= 1;
        if items.is_empty() {
            self.spare = self.queues.remove(&key)?;
            self.spare.shrink_to(SPARE_ITEMS_MAX);
        }
        item
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn queue_of(keys: &str) -> FairQueue<char, usize> {
        let mut queue = FairQueue::default();
        keys.chars().zip(0..).for_each(|(key, number)| queue.push(key, number));
        queue
    }

    #[test]
    fn a_key_keeps_its_turn_until_it_is_ended() {
        let mut queue = queue_of("abaab");
        assert_eq!([queue.pop_front(), queue.pop_front()], [Some(('a', 0)), Some(('a', 2))]);
        queue.end_turn('a');
        let rest = Vec::from_iter(std::iter::from_fn(|| queue.pop_front()));
        assert_eq!(rest, [('b', 1), ('b', 4), ('a', 3)]);
        assert!(queue.is_empty());
    }

    #[test]
    fn a_key_that_is_served_or_returns_goes_to_the_back() {
        let mut queue = queue_of("abbc");
        assert_eq!(['b', 'a', 'a'].map(|key| queue.take_turn(key)), [Some(1), Some(0), None]);
        assert_eq!(String::from_iter(queue.keys()), "cb");
        queue.push('a', 4);
        queue.push('c', 5);
        assert_eq!(String::from_iter(queue.keys()), "cba");
        assert_eq!((queue.len(), queue.len_of('c')), (4, 2));
    }
}
