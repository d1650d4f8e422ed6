//! Connection timeouts, kept in one heap per core instead of a timer per request.
//!
//! A connection has at most one deadline. Postponing it is a plain store: the old heap entry stays
//! in place and is rescheduled when it is popped.

use std::cell::{Cell, RefCell};
use std::cmp::Reverse;
use std::collections::BinaryHeap;

use queen_runtime::Notify;
use queen_types::MonoTime;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum TimeoutKind {
    /// An incomplete head or a stalled body.
    Request,
    /// No request on a keep-alive connection.
    Idle,
    /// A write made no progress.
    Write,
    /// The peer has not closed after our FIN.
    StagedClose,
    /// The shutdown grace period.
    Drain,
}

/// The deadline of one connection.
#[derive(Debug)]
pub(super) struct Deadline {
    at: Cell<MonoTime>,
    kind: Cell<TimeoutKind>,
    /// Time of this connection's live heap entry, or `NEVER`. Its other entries are stale.
    armed: Cell<MonoTime>,
}

impl Deadline {
    pub(super) fn new() -> Deadline {
        Deadline {
            at: Cell::new(MonoTime::NEVER),
            kind: Cell::new(TimeoutKind::Idle),
            armed: Cell::new(MonoTime::NEVER),
        }
    }

    pub(super) fn armed(&self) -> MonoTime {
        self.armed.get()
    }

    pub(super) fn clear(&self) {
        self.at.set(MonoTime::NEVER);
    }
}

/// Heaps smaller than this are never compacted.
const COMPACT_MIN_ENTRIES: usize = 1_024;

/// Identifies a connection within its core.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct ConnectionKey {
    /// Index in the registry's slab.
    pub(super) slot: u32,
    /// Distinguishes connections that reuse a slot.
    pub(super) generation: u64,
}

/// Min-heap of the deadlines of one core.
#[derive(Debug, Default)]
pub(super) struct Deadlines {
    entries: RefCell<BinaryHeap<Reverse<(MonoTime, ConnectionKey)>>>,
    earlier: Notify,
}

impl Deadlines {
    /// Replaces a connection's deadline.
    #[inline]
    pub(super) fn set(
        &self,
        key: ConnectionKey,
        deadline: &Deadline,
        kind: TimeoutKind,
        at: MonoTime,
    ) {
        deadline.at.set(at);
        deadline.kind.set(kind);
        if at < deadline.armed.get() {
            deadline.armed.set(at);
            self.insert(key, at);
        }
    }

    #[cold]
    fn insert(&self, key: ConnectionKey, at: MonoTime) {
        let mut entries = self.entries.borrow_mut();
        let is_earliest = entries.peek().is_none_or(|Reverse((first, _))| at < *first);
        entries.push(Reverse((at, key)));
        drop(entries);
        if is_earliest {
            self.earlier.notify();
        }
    }

    /// Time of the earliest entry, which may be stale, or `NEVER`.
    pub(super) fn next(&self) -> MonoTime {
        let entries = self.entries.borrow();
        entries.peek().map_or(MonoTime::NEVER, |Reverse((at, _))| *at)
    }

    /// Notified when [`Deadlines::next`] moves earlier.
    pub(super) fn earlier(&self) -> &Notify {
        &self.earlier
    }

    /// Removes stale entries, such as those of closed connections, once they dominate the heap.
    /// `armed_at` returns the time of a connection's live entry, or `None` if it has closed.
    pub(super) fn compact(
        &self,
        connections: usize,
        armed_at: impl Fn(ConnectionKey) -> Option<MonoTime>,
    ) {
        let mut entries = self.entries.borrow_mut();
        if entries.len() > 4 * connections + COMPACT_MIN_ENTRIES {
            entries.retain(|Reverse((at, key))| armed_at(*key) == Some(*at));
        }
    }

    /// Removes the earliest entry if it is due.
    pub(super) fn pop(&self, now: MonoTime) -> Option<(MonoTime, ConnectionKey)> {
        let mut entries = self.entries.borrow_mut();
        if entries.peek()?.0.0 > now {
            return None;
        }
        entries.pop().map(|Reverse(entry)| entry)
    }

    /// Processes a popped entry. Returns the timeout if the deadline has really passed, and
    /// reschedules the entry if the deadline was postponed.
    pub(super) fn check_expired(
        &self,
        key: ConnectionKey,
        deadline: &Deadline,
        entry_at: MonoTime,
        now: MonoTime,
    ) -> Option<TimeoutKind> {
        if deadline.armed.get() != entry_at {
            return None;
        }
        deadline.armed.set(MonoTime::NEVER);
        let at = deadline.at.get();
        if at <= now {
            deadline.clear();
            return Some(deadline.kind.get());
        }
        if at < MonoTime::NEVER {
            self.set(key, deadline, deadline.kind.get(), at);
        }
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const KEY: ConnectionKey = ConnectionKey { slot: 1, generation: 2 };

    fn due(deadlines: &Deadlines, deadline: &Deadline, now_us: u64) -> Option<TimeoutKind> {
        let now = MonoTime::from_us(now_us);
        let mut due = None;
        while let Some((at, key)) = deadlines.pop(now) {
            assert_eq!(key, KEY);
            due = due.or(deadlines.check_expired(KEY, deadline, at, now));
        }
        due
    }

    #[test]
    fn postponing_keeps_one_entry() {
        let deadlines = Deadlines::default();
        let deadline = Deadline::new();
        for at in 10..1_000 {
            deadlines.set(KEY, &deadline, TimeoutKind::Idle, MonoTime::from_us(at));
        }
        assert_eq!(deadlines.entries.borrow().len(), 1);
        assert_eq!(due(&deadlines, &deadline, 500), None);
        assert_eq!(deadlines.entries.borrow().len(), 1);
        assert_eq!(due(&deadlines, &deadline, 999), Some(TimeoutKind::Idle));
        assert_eq!(deadlines.next(), MonoTime::NEVER);
    }

    #[test]
    fn compaction_removes_closed_connections() {
        let deadlines = Deadlines::default();
        let live = Deadline::new();
        deadlines.set(KEY, &live, TimeoutKind::Idle, MonoTime::from_us(1_000_000));
        for generation in 3..100_000 {
            let key = ConnectionKey { slot: 2, generation };
            let at = MonoTime::from_us(generation);
            deadlines.set(key, &Deadline::new(), TimeoutKind::Idle, at);
            deadlines.compact(1, |key| (key == KEY).then(|| live.armed()));
            assert!(deadlines.entries.borrow().len() <= COMPACT_MIN_ENTRIES + 4);
        }
        deadlines.compact(0, |key| (key == KEY).then(|| live.armed()));
        assert_eq!(due(&deadlines, &live, 0), None);
        let entries = deadlines.entries.borrow();
        assert!(entries.iter().any(|Reverse((_, key))| *key == KEY));
    }

    #[test]
    fn deadline_can_be_advanced_or_cleared() {
        let deadlines = Deadlines::default();
        let deadline = Deadline::new();
        deadlines.set(KEY, &deadline, TimeoutKind::Idle, MonoTime::from_us(100));
        deadlines.set(KEY, &deadline, TimeoutKind::Request, MonoTime::from_us(50));
        assert_eq!(deadlines.next(), MonoTime::from_us(50));
        assert_eq!(due(&deadlines, &deadline, 50), Some(TimeoutKind::Request));
        deadlines.set(KEY, &deadline, TimeoutKind::Write, MonoTime::from_us(200));
        deadline.clear();
        assert_eq!(due(&deadlines, &deadline, 1_000), None);
        assert!(deadlines.entries.borrow().is_empty());
    }
}
