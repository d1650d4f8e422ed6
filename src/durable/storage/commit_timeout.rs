//! Decides how long a commit may go without any network activity before its outcome counts as
//! unknown.
//!
//! A timeout ends the term, and the spool or the client then sends the same write again. If the
//! database is slow rather than frozen, an equal timeout would end every following term as well.
//! Each timeout therefore doubles the next ones, until commits have been fast for a while.

use std::time::{Duration, Instant};

use super::connection::COMMIT_TIMEOUT_MS;
use queen_postgres::DbError;

/// The rates at which the server is assumed to store a batch.
const STORED_BYTES_PER_MS: usize = 16 * 1024;
const STORED_ROWS_PER_MS: usize = 8;

/// Socket buffers and proxies can hold this much of a statement. The broker sees no activity while
/// they drain, which is assumed to happen at `SENT_BYTES_PER_MS`.
const BUFFERED_BYTES_MAX: usize = 8 << 20;
const SENT_BYTES_PER_MS: usize = 1024;

const FACTOR_MAX: u32 = 16;
/// Timeouts return to normal once no commit has needed an extension for this long.
const RECOVERY_INTERVAL: Duration = Duration::from_secs(30);

/// The extension of an engine's commit timeouts. It outlives connections and terms.
#[derive(Debug, Default)]
pub struct CommitTimeout {
    /// The factor for all timeouts, and when a commit last exceeded its normal timeout.
    extension: Option<(u32, Instant)>,
}

impl CommitTimeout {
    /// The timeout for a batch of this size, without an extension.
    pub(super) fn normal(bytes: usize, rows: usize) -> Duration {
        let send_ms = bytes.min(BUFFERED_BYTES_MAX) / SENT_BYTES_PER_MS;
        let store_ms = bytes / STORED_BYTES_PER_MS + rows / STORED_ROWS_PER_MS;
        Duration::from_millis(COMMIT_TIMEOUT_MS + (send_ms + store_ms) as u64)
    }

    /// Calls `commit` with the extension of its `normal` timeout, and records how long it took.
    pub(super) fn run<T>(
        &mut self,
        normal: Duration,
        commit: impl FnOnce(Duration) -> Result<T, DbError>,
    ) -> Result<T, DbError> {
        let started = Instant::now();
        let factor = self.factor(started);
        let result = commit(normal * factor);
        let elapsed = started.elapsed();
        if elapsed >= normal {
            let has_timed_out = result.is_err() && elapsed >= normal * factor;
            self.record_slow_commit(factor, has_timed_out, started + elapsed);
        }
        result
    }

    /// The factor for the timeout of a commit that starts at `now`.
    fn factor(&self, now: Instant) -> u32 {
        let recent = self.extension.filter(|&(_, needed_at)| now < needed_at + RECOVERY_INTERVAL);
        recent.map_or(1, |(factor, _)| factor)
    }

    /// Records a commit that ran with `factor` and took longer than its normal timeout.
    fn record_slow_commit(&mut self, factor: u32, has_timed_out: bool, now: Instant) {
        let factor = if has_timed_out { FACTOR_MAX.min(2 * factor) } else { factor };
        self.extension = Some((factor, now));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn timeouts_double_up_to_a_limit() {
        let now = Instant::now();
        let mut timeout = CommitTimeout::default();
        for expected in [1, 2, 4, 8, 16, 16] {
            assert_eq!(timeout.factor(now), expected);
            timeout.record_slow_commit(expected, true, now);
        }
    }

    #[test]
    fn extension_lasts_while_commits_need_it() {
        let start = Instant::now();
        let mut timeout = CommitTimeout::default();
        timeout.record_slow_commit(1, true, start);
        timeout.record_slow_commit(2, false, start + RECOVERY_INTERVAL / 2);
        assert_eq!(timeout.factor(start + RECOVERY_INTERVAL), 2);
        assert_eq!(timeout.factor(start + 2 * RECOVERY_INTERVAL), 1);
    }
}
