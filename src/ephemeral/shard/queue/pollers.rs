//! Estimates how many *pollers* a queue has on one shard: consumers that pop over HTTP.
//!
//! A poller has no identity, so each connection counts as one. Pops that are forwarded or pipelined
//! share a connection, so the estimate is at least the number that have recently waited together.

use hashbrown::HashMap;

use crate::registry::{CONSUMER_GRACE_MS, PollerCount};
use queen_types::{ConnectionKey, MonoTime};

/// Further connections are counted only while their pops wait.
const CONNECTIONS_MAX: usize = 4_096;

/// The memory of an entry in [`Pollers::others`], including spare capacity.
const ENTRY_BYTES: usize = 20;

#[derive(Debug, Default)]
pub(crate) struct Pollers {
    /// The connection of the last pop, and the time until which it is live. That is `NEVER` while
    /// its pop waits. A queue with one poller needs no table.
    latest: Option<(ConnectionKey, MonoTime)>,
    /// Like `latest`, which overrides an entry for the same connection.
    others: Option<Box<HashMap<ConnectionKey, MonoTime>>>,
    waiting: u32,
    /// The highest value of `waiting` within the grace period that ends at `peak_until`.
    peak_waiting: u32,
    peak_until: MonoTime,
}

impl Pollers {
    /// Counts a connection as live until `end`.
    #[inline]
    pub(crate) fn set_live(&mut self, connection: ConnectionKey, end: MonoTime) {
        if let Some((previous, previous_end)) = self.latest.replace((connection, end))
            && previous != connection
        {
            self.insert(previous, previous_end);
        }
    }

    fn insert(&mut self, connection: ConnectionKey, end: MonoTime) {
        let others = self.others.get_or_insert_default();
        if others.len() < CONNECTIONS_MAX || others.contains_key(&connection) {
            others.insert(connection, end);
        }
    }

    pub(crate) fn begin_wait(&mut self, connection: ConnectionKey) {
        self.waiting += 1;
        self.set_live(connection, MonoTime::NEVER);
    }

    /// Whether a wait has ended within the grace period.
    pub(crate) fn has_recent_wait(&self, now: MonoTime) -> bool {
        now < self.peak_until
    }

    pub(crate) fn end_wait(&mut self, now: MonoTime, connection: ConnectionKey) {
        let end = now.after_ms(CONSUMER_GRACE_MS);
        if self.waiting >= self.peak_waiting || !self.has_recent_wait(now) {
            self.peak_waiting = self.waiting;
            self.peak_until = end;
        }
        self.waiting -= 1;
        self.set_live(connection, end);
    }

    /// Records an ack, after which a poller no longer counts for the length of its lease.
    pub(crate) fn end_work(&mut self, now: MonoTime, connection: ConnectionKey) {
        let end = match &mut self.latest {
            Some((latest, end)) if *latest == connection => Some(end),
            _ => self.others.as_mut().and_then(|others| others.get_mut(&connection)),
        };
        if let Some(end) = end.filter(|end| **end != MonoTime::NEVER) {
            *end = now.after_ms(CONSUMER_GRACE_MS);
        }
    }

    /// Removes the connections that are no longer live, and counts the rest. Returns `None` if
    /// there has been no poller.
    ///
    /// The count is valid until only waiting pops remain, which the queue counts by itself.
    pub(crate) fn count(&mut self, now: MonoTime, shard: u16) -> Option<PollerCount> {
        let (latest, latest_end) = self.latest?;
        if let Some(others) = &mut self.others {
            others.retain(|&connection, end| connection != latest && *end > now);
            others.shrink_to(4 * (others.len() + 1));
        }
        let others = self.others.iter().flat_map(|others| others.values().copied());
        let mut connections = 0;
        let mut until = self.peak_until;
        for end in others.chain([latest_end]).filter(|&end| end > now) {
            connections += 1;
            if end != MonoTime::NEVER {
                until = until.max(end);
            }
        }
        let peak = if self.has_recent_wait(now) { self.peak_waiting } else { 0 };
        let count = u16::try_from(peak.max(connections)).unwrap_or(u16::MAX);
        Some(PollerCount { count, shard, until })
    }

    pub(crate) fn overhead_bytes(&self) -> i64 {
        self.others.as_ref().map_or(0, |others| others.capacity() * ENTRY_BYTES) as i64
    }
}
