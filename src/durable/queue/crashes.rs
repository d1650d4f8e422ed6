//! Finds a message that crashes its consumer, by counting its expired leases.
//!
//! A crash lets every lease of the process expire, so the broker cannot tell which message caused
//! it. It therefore counts only until a message is a *suspect*, and from then on reports the count
//! with each delivery. A consumer may then run that message while nothing else runs. It raises the
//! count first, and resets it if it survives. Without such a consumer, an expired lease costs nothing.

use crate::storage::CursorState;
use crate::types::QueueOptions;

/// A deploy and its rollback can interrupt good jobs twice, and a suspect stops its whole client.
const SUSPECT_COUNT: i32 = 4;

/// With `maxDeliveries`, the jobs that run beside a crashing one must be separated from it before
/// they reach that limit.
const LIMITED_SUSPECT_COUNT: i32 = 2;

/// The count at which a message is dead-lettered.
const EXPIRED_LEASES_MAX: i32 = 7;

fn suspect_count(options: &QueueOptions) -> i32 {
    if options.max_deliveries > 0 { LIMITED_SUSPECT_COUNT } else { SUSPECT_COUNT }
}

/// The count of the next message of a cursor that has no live lease.
pub(super) fn expired_leases(cursor: &CursorState, options: &QueueOptions) -> i32 {
    // Every move of a cursor resets `attempts`, and so resets this count.
    let stored = cursor.expired_leases.min(cursor.attempts);
    match cursor.lease_id {
        Some(_) if stored < suspect_count(options) => stored + 1,
        Some(_) => stored,
        // The consumer has returned the message, so it did not crash.
        None => stored.min(suspect_count(options)),
    }
}

/// The `expiredLeases` of a delivery. It is 0 unless the message is a suspect, because the libraries
/// run a message alone from a count of 2.
pub(super) fn reported_count(count: i32, options: &QueueOptions) -> u32 {
    if count < suspect_count(options) { 0 } else { count.unsigned_abs() }
}

/// The error for the dead letter, if that message has reached the limit.
pub(super) fn limit_error(cursor: &CursorState, options: &QueueOptions) -> Option<String> {
    (expired_leases(cursor, options) >= EXPIRED_LEASES_MAX).then(|| {
        format!(
            "this job crashes or blocks its worker: its lease expired {} times while it ran alone",
            EXPIRED_LEASES_MAX - SUSPECT_COUNT
        )
    })
}
