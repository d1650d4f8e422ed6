//! A shutdown flag shared between threads.

use std::sync::OnceLock;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

/// Records when shutdown began. Blocking threads poll it while they wait.
#[derive(Debug, Default)]
pub struct ShutdownToken {
    cancelled_at: OnceLock<Instant>,
    extension_ms: AtomicU64,
}

impl ShutdownToken {
    /// Begins shutdown. Later calls have no effect.
    pub fn cancel(&self) {
        self.cancelled_at.get_or_init(Instant::now);
    }

    pub fn is_cancelled(&self) -> bool {
        self.cancelled_at.get().is_some()
    }

    /// Returns `limit` minus the time since shutdown began, plus any extension.
    pub fn remaining(&self, limit: Duration) -> Duration {
        let extension = Duration::from_millis(self.extension_ms.load(Ordering::Relaxed));
        limit.saturating_add(extension).saturating_sub(self.elapsed())
    }

    /// Extends all limits, so that at most `counted` of the time so far counts against them.
    pub fn extend(&self, counted: Duration) {
        let extension = self.elapsed().saturating_sub(counted);
        self.extension_ms.fetch_max(extension.as_millis() as u64, Ordering::Relaxed);
    }

    /// The time since shutdown began.
    pub fn elapsed(&self) -> Duration {
        self.cancelled_at.get().map_or(Duration::ZERO, Instant::elapsed)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn first_cancel_sets_the_time() {
        let token = ShutdownToken::default();
        assert!(!token.is_cancelled());
        assert_eq!(token.remaining(Duration::MAX), Duration::MAX);
        token.cancel();
        let cancelled_at = token.cancelled_at.get().copied();
        token.cancel();
        assert_eq!(token.cancelled_at.get().copied(), cancelled_at);
        assert!(token.is_cancelled() && token.remaining(Duration::MAX) < Duration::MAX);
        assert_eq!(token.remaining(Duration::ZERO), Duration::ZERO);
    }

    #[test]
    fn extension_moves_all_limits() {
        let seconds = Duration::from_secs;
        let token = ShutdownToken::default();
        token.cancelled_at.set(Instant::now() - seconds(20)).unwrap();
        assert!(token.remaining(seconds(10)).is_zero());
        token.extend(seconds(5));
        token.extend(seconds(30));
        assert!((seconds(1)..=seconds(5)).contains(&token.remaining(seconds(10))));
    }
}
