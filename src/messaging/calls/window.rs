//! Limits the parts of a streamed reply that its caller has not consumed yet.

use queen_types::limits::{STREAM_PART_BYTES, STREAM_WINDOW_BYTES};

/// Credit goes back to the worker in steps of at least this size, however it arrives.
const CREDIT_BYTES_MIN: u32 = STREAM_WINDOW_BYTES / 4;

/// The shards of a stream's worker and of its caller each have one.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct StreamWindow {
    /// The size of the parts for which there has been no credit.
    used_bytes: u64,
    /// Credit that has not been passed on.
    freed_bytes: u32,
}

impl StreamWindow {
    /// Counts a part with a body of `bytes`. Returns `false` if the window was already full.
    pub(super) fn add_part(&mut self, bytes: usize) -> bool {
        let has_room = self.used_bytes < STREAM_WINDOW_BYTES.into();
        self.used_bytes += u64::from(STREAM_PART_BYTES) + bytes as u64;
        has_room
    }

    /// Whether the worker must wait for credit.
    pub(super) fn pauses_worker(&self) -> bool {
        self.used_bytes + u64::from(self.freed_bytes) >= STREAM_WINDOW_BYTES.into()
    }

    /// Counts credit, which cannot exceed the parts so far. Returns the credit to pass on, if any.
    pub(super) fn add_credit(&mut self, bytes: u32) -> Option<u32> {
        let bytes = self.used_bytes.min(bytes.into());
        self.used_bytes -= bytes;
        self.freed_bytes = self.freed_bytes.saturating_add(bytes as u32);
        (self.freed_bytes >= CREDIT_BYTES_MIN).then(|| std::mem::take(&mut self.freed_bytes))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn window_admits_a_part_of_any_size_until_it_is_full() {
        let mut window = StreamWindow::default();
        assert!(window.add_part(1) && window.add_part(10 << 20));
        assert_eq!(window.add_credit(1), None);
        assert_eq!(window.add_credit(u32::MAX), Some(1 + (10 << 20) + 2 * STREAM_PART_BYTES));
        assert_eq!(window.add_credit(u32::MAX), None);
        assert!(window.add_part(STREAM_WINDOW_BYTES as usize) && !window.add_part(0));
    }
}
