//! Counts the recent messages of `dropOldest` queues that were due on arrival, as with a TTL of zero.
//!
//! Such a message stays in the backlog for one TTL tick, so that a waiting pop can take it. It must not
//! make the queue drop a live one meanwhile, even if the queue is evicted from the cache.

use std::collections::BTreeMap;

/// The messages of the last two ticks, by queue id.
#[derive(Debug, Default)]
pub(crate) struct ImmediateMessages {
    tick: i64,
    in_tick: BTreeMap<i64, i64>,
    in_previous_tick: BTreeMap<i64, i64>,
}

impl ImmediateMessages {
    pub(crate) fn add(&mut self, tick: i64, queue_id: i64) {
        self.advance(tick);
        *self.in_tick.entry(queue_id).or_default() += 1;
    }

    /// An upper bound, because some may have left the backlog.
    pub(crate) fn count(&mut self, tick: i64, queue_id: i64) -> i64 {
        self.advance(tick);
        [&self.in_tick, &self.in_previous_tick].into_iter().filter_map(|it| it.get(&queue_id)).sum()
    }

    fn advance(&mut self, tick: i64) {
        if tick != self.tick {
            let last = std::mem::take(&mut self.in_tick);
            self.in_previous_tick = if tick == self.tick + 1 { last } else { BTreeMap::new() };
            self.tick = tick;
        }
    }
}
