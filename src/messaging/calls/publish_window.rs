//! Flow control for the publishes of a session.
//!
//! A publish on the topic's own shard is confirmed at once. Through another shard or broker, a fast
//! publisher would instead use up its session's calls in progress, and be rejected. So each
//! confirmation returns credit, and the session is not read while it has none.

use queen_types::MonoTime;
use queen_types::limits::SHARD_STALL_MS;

const WINDOW_BYTES: usize = 1 << 20;
/// The estimated memory of a publish, apart from its payload.
const PUBLISH_BYTES: usize = 512;

/// The unconfirmed publishes of one session.
#[derive(Clone, Debug, Default)]
pub(crate) struct PublishWindow {
    used_bytes: usize,
    full_since: Option<MonoTime>,
}

impl PublishWindow {
    pub(super) fn add(&mut self, payload_bytes: u32) {
        self.used_bytes += PUBLISH_BYTES + payload_bytes as usize;
    }

    pub(super) fn remove(&mut self, payload_bytes: u32) {
        self.used_bytes -= PUBLISH_BYTES + payload_bytes as usize;
        if self.used_bytes == 0 {
            self.full_since = None;
        }
    }

    /// Whether the next publish must wait. `has_room` is false if it would be rejected now.
    ///
    /// The wait is limited, so that a stalled shard or broker does not stop the session's other work.
    pub(crate) fn must_wait(&mut self, now: MonoTime, has_room: bool) -> bool {
        if self.used_bytes == 0 || (has_room && self.used_bytes < WINDOW_BYTES) {
            self.full_since = None;
            return false;
        }
        now < self.full_since.get_or_insert(now).after_ms(SHARD_STALL_MS)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn publisher_waits_for_confirmations_but_not_for_ever() {
        let (start, later) = (MonoTime::ZERO, MonoTime::ZERO.after_ms(SHARD_STALL_MS));
        let mut window = PublishWindow::default();
        assert!(!window.must_wait(start, false), "no confirmation can make room");
        window.add(0);
        assert!(window.must_wait(start, false) && !window.must_wait(start, true));
        window.add(WINDOW_BYTES as u32);
        assert!(window.must_wait(start, true) && !window.must_wait(later, true));
        window.remove(WINDOW_BYTES as u32);
        assert!(!window.must_wait(later, true) && window.must_wait(later, false));
    }
}
