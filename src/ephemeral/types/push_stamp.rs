//! When a message was pushed, and in which order.

use queen_types::MonoTime;

/// Leaves 142 years for the time.
const COUNTER_BITS: u32 = 12;

/// A hybrid logical timestamp: the time of a push, and a counter that orders a shard's pushes within
/// one microsecond. The two share a word, because a stored message has no room for a second.
///
/// A counter that overflows carries into the time, which takes four billion pushes per second.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct PushStamp(pub(crate) u64);

impl PushStamp {
    /// Precedes every push.
    pub(crate) const ZERO: PushStamp = PushStamp(0);
    pub(crate) const NEVER: PushStamp = PushStamp(u64::MAX);

    /// The stamp of the push that follows this one, at `now`.
    #[inline]
    pub(crate) fn next(self, now: MonoTime) -> PushStamp {
        PushStamp((now.as_us() << COUNTER_BITS).max(self.0 + 1))
    }

    #[inline]
    pub fn time(self) -> MonoTime {
        MonoTime::from_us(self.0 >> COUNTER_BITS)
    }
}
