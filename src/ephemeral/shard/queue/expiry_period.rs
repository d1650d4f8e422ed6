//! The period of `queueExpiresMs` or `groupExpiresMs`.

use queen_types::MonoTime;

/// An expiry period, and the time before which idleness does not count.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct ExpiryPeriod {
    ms: Option<u64>,
    since: MonoTime,
}

impl ExpiryPeriod {
    pub(crate) fn update(&mut self, now: MonoTime, ms: Option<u64>) {
        if self.ms != ms {
            *self = ExpiryPeriod { ms, since: now };
        }
    }

    /// Restarts the period if `used` is later than its start.
    pub(crate) fn extend(&mut self, used: MonoTime) {
        self.since = self.since.max(used);
    }

    pub(crate) fn end(self, last_use: MonoTime) -> MonoTime {
        self.ms.map_or(MonoTime::NEVER, |ms| last_use.max(self.since).after_ms(ms))
    }
}
