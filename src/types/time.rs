//! Monotonic time as a plain value, so that tests and the simulation can inject it.

use std::sync::LazyLock;
use std::time::{Duration, Instant, SystemTime};

use super::{DEADLINE_RESOLUTION_MS, deadline_ms};

/// [`MonoTime::ZERO`] on the monotonic clock and in Unix microseconds. It is a multiple of the
/// deadline resolution, so that a deadline rounds to the same moment on both clocks.
static ORIGIN: LazyLock<(Instant, u64)> = LazyLock::new(|| {
    let now = Instant::now();
    let unix = SystemTime::UNIX_EPOCH.elapsed();
    let unix_us = unix.unwrap_or_default().as_micros() as u64;
    let excess_us = unix_us % (DEADLINE_RESOLUTION_MS * 1_000);
    (now.checked_sub(Duration::from_micros(excess_us)).unwrap_or(now), unix_us - excess_us)
});

/// Microseconds since the process started. Used for leases, deadlines and expiry; wall-clock time
/// is only for timestamps shown to clients.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct MonoTime(u64);

impl MonoTime {
    /// The start of the process.
    pub const ZERO: MonoTime = MonoTime(0);
    /// A deadline that never passes.
    pub const NEVER: MonoTime = MonoTime(u64::MAX);

    pub const fn from_us(us: u64) -> MonoTime {
        MonoTime(us)
    }

    pub const fn as_us(self) -> u64 {
        self.0
    }

    /// Adds `ms` milliseconds, saturating at [`MonoTime::NEVER`].
    pub const fn after_ms(self, ms: u64) -> MonoTime {
        MonoTime(self.0.saturating_add(ms.saturating_mul(1_000)))
    }

    /// The instant of [`MonoTime::ZERO`], which is shortly before the first call.
    pub fn origin() -> Instant {
        ORIGIN.0
    }

    /// Converts to Unix microseconds, ignoring changes of the wall clock since startup.
    pub fn to_unix_us(self) -> i64 {
        i64::try_from(ORIGIN.1.saturating_add(self.0)).unwrap_or(i64::MAX)
    }

    /// Returns the time at which a message that was pushed at `self` expires.
    pub const fn ttl_deadline(self, ttl_ms: u64) -> MonoTime {
        MonoTime::ZERO.after_ms(deadline_ms(self.0 / 1_000, ttl_ms))
    }

    /// Returns the next microsecond.
    pub const fn next_us(self) -> MonoTime {
        MonoTime(self.0.saturating_add(1))
    }

    /// Returns the time elapsed since `earlier`, saturating at zero.
    pub const fn since(self, earlier: MonoTime) -> Duration {
        Duration::from_micros(self.0.saturating_sub(earlier.0))
    }
}
