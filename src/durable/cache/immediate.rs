//! Counts a queue's recent messages that were due on arrival, as with a TTL of zero.
//!
//! Such a message stays in the backlog for one TTL tick, so that a waiting pop can take it. It must not
//! make `dropOldest` remove a live one meanwhile.

/// The messages of the last two ticks. Some may have left the backlog, so this is an upper bound.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct ImmediateMessages {
    tick: i64,
    in_tick: i64,
    in_previous_tick: i64,
}

impl ImmediateMessages {
    pub(crate) fn add(&mut self, tick: i64) {
        *self = self.at(tick);
        self.in_tick += 1;
    }

    pub(crate) fn count(self, tick: i64) -> i64 {
        let current = self.at(tick);
        current.in_tick + current.in_previous_tick
    }

    fn at(self, tick: i64) -> ImmediateMessages {
        let in_previous_tick = match tick - self.tick {
            0 => return self,
            1 => self.in_tick,
            _ => 0,
        };
        ImmediateMessages { tick, in_tick: 0, in_previous_tick }
    }
}
