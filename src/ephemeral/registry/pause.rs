//! How a pause of all ephemeral queues affects the time for which something has been unused.

use queen_types::MonoTime;

/// The last pause. Pauses that are less than the idle time apart count as one.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Pause {
    /// The end of the pause before it, which still matters for a period above the idle time.
    pub(super) previous_end: MonoTime,
    pub(super) start: MonoTime,
    /// The current time if the pause has not ended.
    pub(crate) end: MonoTime,
}

impl Pause {
    /// When the idle period of a queue, cursor or message starts. Clients can use nothing during a
    /// pause, so it counts as use, unless `period_ms` had already passed when it began.
    pub(crate) fn idle_since(self, last_use: MonoTime, period_ms: u64) -> MonoTime {
        let since = last_use.max(self.previous_end);
        if since.after_ms(period_ms) <= self.start { since } else { since.max(self.end) }
    }
}
