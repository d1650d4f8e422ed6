//! The TTL arithmetic of both storage classes (see docs/reference/queues.md#ttl).

/// Deadlines are rounded down to a multiple of this.
pub const DEADLINE_RESOLUTION_MS: u64 = 100;

/// Returns the lower of two limits, where `None` means unlimited.
pub fn lower_limit<T: Ord>(first: Option<T>, second: Option<T>) -> Option<T> {
    first.into_iter().chain(second).min()
}

/// Returns the first Unix time, in milliseconds, at which a message whose TTL starts at `base_ms`
/// is expired. If that is not after `base_ms`, only a pop that was already waiting can receive the
/// message.
pub const fn deadline_ms(base_ms: u64, ttl_ms: u64) -> u64 {
    base_ms.saturating_add(ttl_ms) / DEADLINE_RESOLUTION_MS * DEADLINE_RESOLUTION_MS
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn deadline_uses_lower_ttl_and_rounds_down() {
        for (base_ms, queue_ttl_ms, message_ttl_ms, expected) in [
            (1_000, Some(250), None, Some(1_200)),
            (1_049, None, Some(250), Some(1_200)),
            (2_000, Some(1_000), Some(300), Some(2_300)),
            (2_000, Some(300), Some(1_000), Some(2_300)),
            (2_000, None, None, None),
            (2_030, Some(50), None, Some(2_000)),
            (2_060, Some(50), None, Some(2_100)),
            (5_000, Some(99), None, Some(5_000)),
            (5_001, Some(99), None, Some(5_100)),
            (1_700_000_000_123, None, Some(1 << 31), Some(1_702_147_483_700)),
        ] {
            let ttl_ms = lower_limit(queue_ttl_ms, message_ttl_ms);
            assert_eq!(ttl_ms.map(|ttl_ms| deadline_ms(base_ms, ttl_ms)), expected);
        }
        assert!(
            (0..100).all(|base_ms| (201..=300).contains(&(deadline_ms(base_ms, 300) - base_ms)))
        );
    }
}
