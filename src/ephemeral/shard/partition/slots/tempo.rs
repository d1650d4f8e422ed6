//! Decides when a ring is *busy*, and so keeps no lingering messages. Its history would span less than
//! a second, which is of little use to a late group, and would push the messages in flight out of the
//! CPU cache.

use super::LINGER_SLOTS_MAX;
use queen_types::MonoTime;

/// A history that spans less than this is *short*.
pub(super) const SHORT_HISTORY_MS: u64 = 1_000;

/// The messages that must follow a short history at that rate. A burst of fewer keeps its history.
const BURST_MESSAGES_MAX: u32 = 2 * LINGER_SLOTS_MAX as u32;

#[derive(Debug, Default)]
pub(super) struct Tempo {
    /// The ring is quiet again unless it receives a whole history by then.
    until: MonoTime,
    /// The messages since the history was found to be short.
    messages: u32,
    is_busy: bool,
}

impl Tempo {
    /// As of the last push.
    #[inline]
    pub(super) fn is_busy(&self) -> bool {
        self.is_busy
    }

    /// Counts a push of `count` messages.
    #[inline]
    pub(super) fn record(
        &mut self,
        now: MonoTime,
        count: usize,
        has_short_history: impl Fn() -> bool,
    ) {
        if self.until <= now {
            (self.messages, self.is_busy) = (0, false);
            if !has_short_history() {
                return;
            }
            self.until = now.after_ms(SHORT_HISTORY_MS);
        }
        let before = self.messages;
        self.messages = before.wrapping_add(count as u32);
        self.is_busy |= before >= BURST_MESSAGES_MAX;
        if before / LINGER_SLOTS_MAX as u32 != self.messages / LINGER_SLOTS_MAX as u32 {
            self.until = now.after_ms(SHORT_HISTORY_MS);
        }
    }
}
