//! The time limit for connecting to one host, which adapts to a slow network or name server.

use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};

/// Applies without `connect_timeout`. It is short, so that the next host is tried soon.
const DEFAULT: Duration = Duration::from_secs(2);
const GROWTH_MAX: u32 = 8;
/// For this long after the limit has grown, other brokers may still be in an attempt of that length.
const RECENT: Duration = Duration::from_secs(60);

/// Covers the name lookup, TLS and authentication. Clones share their state.
#[derive(Clone)]
pub(crate) struct ConnectLimit {
    initial: Duration,
    state: Arc<Mutex<State>>,
}

struct State {
    current: Duration,
    /// When the limit last grew, and to which value.
    growth: Option<(Instant, Duration)>,
}

impl ConnectLimit {
    pub(crate) fn new(configured: Option<Duration>) -> ConnectLimit {
        let initial = configured.unwrap_or(DEFAULT);
        let state = State { current: initial, growth: None };
        ConnectLimit { initial, state: Arc::new(Mutex::new(state)) }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().expect("not poisoned")
    }

    pub(crate) fn current(&self) -> Duration {
        self.state().current
    }

    /// The value up to which the limit can grow.
    pub(crate) fn longest(&self) -> Duration {
        self.clamp(Duration::MAX)
    }

    /// The limit for the TCP handshake with one address. It leaves time for a second address, and
    /// for more once the limit has grown.
    pub(crate) fn per_address(&self, limit: Duration) -> Duration {
        (self.initial * 45 / 100).max(limit / GROWTH_MAX)
    }

    /// The longest limit that is in use, or has been recently.
    pub(crate) fn recent(&self) -> Duration {
        let state = self.state();
        let growth = state.growth.filter(|(at, _)| at.elapsed() < RECENT);
        growth.map_or(state.current, |(_, limit)| limit.max(state.current))
    }

    /// Records that no host has responded within `limit`.
    pub(crate) fn on_timeout(&self, limit: Duration) {
        let current = self.clamp(2 * limit);
        *self.state() = State { current, growth: Some((Instant::now(), current)) };
    }

    /// Records that a connection took `duration`, which further ones are likely to need too.
    pub(crate) fn on_connected(&self, duration: Duration) {
        self.state().current = self.clamp(2 * duration);
    }

    fn clamp(&self, limit: Duration) -> Duration {
        limit.clamp(self.initial, GROWTH_MAX * self.initial)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn limit_grows_with_timeouts_and_follows_the_last_connection() {
        let limit = ConnectLimit::new(None);
        let limits_s = [(); 5].map(|()| {
            limit.on_timeout(limit.current());
            limit.current().as_secs()
        });
        assert_eq!(limits_s, [4, 8, 16, 16, 16]);
        limit.on_connected(Duration::from_secs(5));
        assert_eq!(limit.current().as_secs(), 10);
        limit.on_connected(Duration::ZERO);
        assert_eq!([limit.current(), limit.recent()], [DEFAULT, GROWTH_MAX * DEFAULT]);
    }
}
