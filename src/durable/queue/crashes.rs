//! Finds a message that crashes its consumer, by counting its expired leases.
//!
//! A crash lets every lease of the process expire, so the broker cannot tell which message caused
//! it. It therefore counts only up to [`SUSPECT_COUNT`], and reports the count with each delivery.
//! A consumer may then run that message while nothing else runs. It raises the count first, and
//! resets it if it survives. Without such a consumer, an expired lease costs nothing.

use crate::storage::CursorState;

const SUSPECT_COUNT: i32 = 2;

/// The count at which a message is dead-lettered.
const EXPIRED_LEASES_MAX: i32 = 7;

/// The count of the next message of a cursor that has no live lease.
pub(super) fn expired_leases(cursor: &CursorState) -> i32 {
    // Every move of a cursor resets `attempts`, even on an older broker, and so resets this count.
    let stored = cursor.expired_leases.min(cursor.attempts);
    match cursor.lease_id {
        Some(_) if stored < SUSPECT_COUNT => stored + 1,
        Some(_) => stored,
        // The consumer has returned the message, so it did not crash.
        None => stored.min(SUSPECT_COUNT),
    }
}

/// The error for the dead letter, if that message has reached the limit.
pub(super) fn limit_error(cursor: &CursorState) -> Option<String> {
    (expired_leases(cursor) >= EXPIRED_LEASES_MAX).then(|| {
        format!(
            "this job crashes or blocks its worker: its lease expired {} times while it ran alone",
            EXPIRED_LEASES_MAX - SUSPECT_COUNT
        )
    })
}
