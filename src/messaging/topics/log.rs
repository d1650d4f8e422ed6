//! The messages of one topic that some subscriber of this shard has yet to receive.
//!
//! Each entry counts the readers whose next entry it is. The log thus knows in constant time when
//! its oldest entry is no longer needed, and eviction does not visit the readers.

use std::cell::RefCell;
use std::collections::VecDeque;
use std::sync::{Arc, Weak};

use bytes::Bytes;

use queen_types::{BufferCharge, MonoTime};

/// The estimated memory of an entry, apart from its payload.
pub(super) const ENTRY_BYTES: u64 = 128;

/// An empty log keeps this much capacity.
const RETAINED_ENTRIES: usize = 4;

/// A message as subscribers receive it.
#[derive(Debug)]
pub struct Published {
    /// Valid JSON.
    pub payload: Bytes,
    /// The subject of the publisher's token.
    pub subject: Option<Arc<str>>,
    /// [`MonoTime::NEVER`] if it has no TTL.
    pub expires_at: MonoTime,
    /// Alive while an event stream has yet to write a large payload.
    pub(crate) event_payload: RefCell<Weak<EventPayload>>,
}

impl Published {
    pub(super) fn new(payload: Bytes, subject: Option<Arc<str>>, expires_at: MonoTime) -> Self {
        Published { payload, subject, expires_at, event_payload: RefCell::default() }
    }

    /// Whether another event stream can hold the payload without using more memory.
    pub fn has_event_payload(&self) -> bool {
        self.event_payload.borrow().strong_count() > 0
    }
}

/// A payload without line breaks. It counts against the response budget once for all event streams
/// of the shard, so that those that stall on one message leave room for the others.
#[derive(Debug)]
pub(crate) struct EventPayload {
    pub(crate) bytes: Bytes,
    pub(crate) _charge: BufferCharge,
}

#[derive(Debug)]
struct Entry {
    /// `None` marks a gap.
    message: Option<Published>,
    readers: u32,
}

impl Entry {
    fn bytes(&self) -> u64 {
        ENTRY_BYTES + self.message.as_ref().map_or(0, |message| message.payload.len() as u64)
    }
}

/// A *position* is the number of an entry. A reader whose position is before [`Self::first`] has
/// missed some.
#[derive(Debug, Default)]
pub(super) struct Log {
    entries: VecDeque<Entry>,
    first: u64,
    /// The readers that have received everything.
    readers_at_end: u32,
    payload_bytes: u64,
}

impl Log {
    pub(super) fn first(&self) -> u64 {
        self.first
    }

    /// The position of the next entry.
    pub(super) fn end(&self) -> u64 {
        self.first + self.len()
    }

    pub(super) fn len(&self) -> u64 {
        self.entries.len() as u64
    }

    pub(super) fn payload_bytes(&self) -> u64 {
        self.payload_bytes
    }

    /// The estimated memory of the entries.
    pub(super) fn bytes(&self) -> u64 {
        self.payload_bytes + self.len() * ENTRY_BYTES
    }

    /// Returns `None` at the end, and `Some(None)` at a gap. `position` must not be before the first.
    #[inline]
    pub(super) fn get(&self, position: u64) -> Option<Option<&Published>> {
        self.entries.get((position - self.first) as usize).map(|entry| entry.message.as_ref())
    }

    /// When the oldest entry expires. A gap must not keep the messages behind it.
    pub(super) fn next_expiry(&self) -> MonoTime {
        let oldest = self.entries.iter().find_map(|entry| entry.message.as_ref());
        oldest.map_or(MonoTime::NEVER, |message| message.expires_at)
    }

    /// Adds a message, or a gap for `None`.
    pub(super) fn append(&mut self, message: Option<Published>) {
        let follows_gap = self.entries.back().is_some_and(|last| last.message.is_none());
        let is_needed = self.readers_at_end > 0
            || (!self.entries.is_empty() && (message.is_some() || !follows_gap));
        if is_needed {
            let entry = Entry { message, readers: std::mem::take(&mut self.readers_at_end) };
            self.payload_bytes += entry.bytes() - ENTRY_BYTES;
            self.entries.push_back(entry);
        }
    }

    /// Removes the oldest entry, if there is one, although readers need it. Returns the number of
    /// readers that have thereby lost a message.
    pub(super) fn evict(&mut self) -> u32 {
        let is_message = self.entries.front().is_some_and(|oldest| oldest.message.is_some());
        let readers = self.pop_front();
        *self.readers_at(self.first) += readers;
        if is_message { readers } else { 0 }
    }

    /// Adds a reader at the end, and returns its position.
    pub(super) fn add_reader(&mut self) -> u64 {
        self.readers_at_end += 1;
        self.end()
    }

    pub(super) fn remove_reader(&mut self, position: u64) {
        *self.readers_at(position) -= 1;
        while self.entries.front().is_some_and(|oldest| oldest.readers == 0) {
            self.pop_front();
        }
    }

    #[inline]
    pub(super) fn move_reader(&mut self, from: u64, to: u64) {
        *self.readers_at(to) += 1;
        self.remove_reader(from);
    }

    #[inline]
    fn readers_at(&mut self, position: u64) -> &mut u32 {
        let entry = self.entries.get_mut(position.saturating_sub(self.first) as usize);
        entry.map_or(&mut self.readers_at_end, |entry| &mut entry.readers)
    }

    /// Returns the readers of the removed entry.
    fn pop_front(&mut self) -> u32 {
        let Some(entry) = self.entries.pop_front() else {
            return 0;
        };
        self.first += 1;
        self.payload_bytes -= entry.bytes() - ENTRY_BYTES;
        if self.entries.capacity() > RETAINED_ENTRIES.max(4 * self.entries.len()) {
            self.entries.shrink_to(RETAINED_ENTRIES.max(2 * self.entries.len()));
        }
        entry.readers
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn message() -> Option<Published> {
        Some(Published::new("123".into(), None, MonoTime::NEVER))
    }

    #[test]
    fn log_keeps_only_what_a_reader_needs() {
        let mut log = Log::default();
        log.append(message());
        assert_eq!(log.len(), 0);
        let (slow, fast) = (log.add_reader(), log.add_reader());
        (0..3).for_each(|_| log.append(message()));
        log.move_reader(fast, log.end());
        assert_eq!((log.len(), log.payload_bytes()), (3, 9));
        log.move_reader(slow, slow + 1);
        assert_eq!(log.len(), 2);
        log.remove_reader(slow + 1);
        assert_eq!(log.bytes(), 0);
    }

    #[test]
    fn reader_of_an_evicted_entry_keeps_the_later_ones() {
        let mut log = Log::default();
        let position = log.add_reader();
        (0..3).for_each(|_| log.append(message()));
        log.evict();
        log.evict();
        assert_eq!((log.first(), log.len()), (position + 2, 1));
        log.move_reader(position, log.end());
        assert_eq!(log.len(), 0);
    }

    #[test]
    fn gaps_are_joined_unless_a_reader_is_between_them() {
        let mut log = Log::default();
        log.add_reader();
        log.append(None);
        log.append(None);
        assert_eq!(log.len(), 1);
        log.add_reader();
        log.append(None);
        assert_eq!(log.len(), 2);
    }
}
