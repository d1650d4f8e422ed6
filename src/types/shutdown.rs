//! A shutdown flag shared between threads.

use std::sync::OnceLock;
use std::time::{Duration, Instant};

/// Records when shutdown began. Blocking threads poll it while they wait.
#[derive(Debug, Default)]
pub struct ShutdownToken {
    cancelled_at: OnceLock<Instant>,
}

impl ShutdownToken {
    /// Begins shutdown. Later calls have no effect.
    pub fn cancel(&self) {
        self.cancelled_at.get_or_init(Instant::now);
    }

    pub fn is_cancelled(&self) -> bool {
        self.cancelled_at.get().is_some()
    }

    /// Returns `limit` minus the time since shutdown began.
    pub fn remaining(&self, limit: Duration) -> Duration {
        let elapsed = self.cancelled_at.get().map_or(Duration::ZERO, Instant::elapsed);
        limit.saturating_sub(elapsed)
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
}
