//! Counts the published messages of a ring (partition), and finds the oldest one.

use super::slots::Slots;
use queen_types::MonoTime;

/// A number of messages and their payload bytes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct MessageTotal {
    pub(crate) messages: u64,
    pub(crate) bytes: u64,
}

#[derive(Debug)]
pub(crate) struct Published {
    pub(crate) live: MessageTotal,
    /// Freed messages that the shared queue still counts as published.
    pub(crate) freed: MessageTotal,
    /// The time of the ring's entry in `LocalQueue::published_by_age`, or `NEVER`.
    pub(crate) indexed_age: MonoTime,
    /// Scan hint: no published message is below this.
    live_from: u64,
}

impl Default for Published {
    fn default() -> Published {
        Published {
            live: MessageTotal::default(),
            freed: MessageTotal::default(),
            indexed_age: MonoTime::NEVER,
            live_from: u64::MAX,
        }
    }
}

impl Published {
    pub(super) fn add(&mut self, sequence: u64, bytes: u64) {
        self.live.messages += 1;
        self.live.bytes += bytes;
        self.live_from = self.live_from.min(sequence);
    }

    pub(super) fn remove(&mut self, total: MessageTotal) {
        self.live.messages -= total.messages;
        self.live.bytes -= total.bytes;
        self.freed.messages += total.messages;
        self.freed.bytes += total.bytes;
        if self.live.messages == 0 {
            self.live_from = u64::MAX;
        }
    }
}

impl Slots {
    /// Returns the sequence number of the oldest published message. Plain messages that it passes
    /// are not scanned again.
    pub(crate) fn oldest_published(&mut self) -> Option<u64> {
        let published = self.published.as_ref().filter(|published| published.live.messages > 0)?;
        let mut sequence = self.next_stored(published.live_from)?;
        while !self.is_published(sequence) {
            sequence = self.next_stored(sequence + 1)?;
        }
        self.published.as_mut()?.live_from = sequence;
        Some(sequence)
    }
}
