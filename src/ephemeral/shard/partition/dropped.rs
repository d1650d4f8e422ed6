//! A bounded record of the messages that a ring (partition) recently dropped.
//!
//! An `autoAck` delivery can fail after its message was evicted or expired for other groups. The
//! requeue must then neither restore the message nor count the drop a second time.

use std::collections::BTreeSet;

/// Drops tracked individually. Failed responses are requeued promptly, so a short history suffices.
const HISTORY_MAX: usize = 256;

#[derive(Debug, Default)]
pub(super) struct Dropped {
    sequences: BTreeSet<u64>,
    /// Older history has been discarded; all sequence numbers below this are assumed dropped.
    truncated_below: u64,
}

impl Dropped {
    pub(super) fn record(&mut self, sequence: u64) {
        self.sequences.insert(sequence);
        if self.sequences.len() > HISTORY_MAX
            && let Some(oldest) = self.sequences.pop_first()
        {
            self.truncated_below = self.truncated_below.max(oldest + 1);
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.sequences.is_empty() && self.truncated_below == 0
    }

    pub(super) fn contains(&self, sequence: u64) -> bool {
        sequence < self.truncated_below || self.sequences.contains(&sequence)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn truncated_history_counts_as_dropped() {
        let mut dropped = Dropped::default();
        let last = 2 * HISTORY_MAX as u64;
        for even in (0..=last).step_by(2) {
            dropped.record(even);
        }
        assert!(dropped.contains(0) && dropped.contains(2) && dropped.contains(last));
        assert!(!dropped.contains(1) && !dropped.contains(3) && !dropped.contains(last - 1));
        assert_eq!(dropped.sequences.len(), HISTORY_MAX);
    }
}
