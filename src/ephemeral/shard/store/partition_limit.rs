//! Limits the memory of one queue's rings (partitions), so that the other queues keep working.
//!
//! Only the rings that `reclaim` cannot collect count: those with a message or a waiting pop, and those
//! that are `kept`. The others make room when memory is short.

use std::sync::Arc;

use super::kept::for_each_keeper;
use crate::registry::{CURSOR_BYTES, EMPTY_PARTITIONS, QueueRegistry};
use crate::shard::queue::LocalQueue;
use queen_types::{RequestError, TenantId, limits};

/// A ring with a typical name and its first slots.
const PARTITION_BYTES: u64 = 1_024;

/// A group with fewer partitions is unlikely to be the cause of an error.
const HOLDER_PARTITIONS_MIN: u32 = 64;

const TOO_MANY_PARTITIONS: RequestError = RequestError::QuotaExceeded {
    text: "the queue has reached its partition limit; use fewer partitions",
};

const HALF_OF_BROKER: &str = "the queue's partitions and their groups may use only half of the \
    memory for ephemeral queues; consume its messages, reuse partitions, or raise \
    QUEEN_EPHEMERAL_MAX_BYTES";

const HALF_OF_GRANT: &str = "the queue's partitions and their groups may use only half of the \
    memory that the tenant's grant allows; consume its messages, reuse partitions, or ask the \
    operator to raise maxBytes";

/// Fails if the queue may not have another partition.
pub(super) fn check_partition_limit(queue: &LocalQueue, shards: u16) -> Result<(), RequestError> {
    if queue.partitions.len() >= limits::PARTITIONS_MAX {
        return Err(TOO_MANY_PARTITIONS);
    }
    let limit_bytes = queue.shared.tenant().overhead().storage_max() / 2;
    check_held_bytes(queue, shards, limit_bytes.saturating_sub(PARTITION_BYTES))
}

/// Fails if the queue may not have `added` more cursors. Its limit is higher than that for
/// partitions, so that the groups of a queue at that limit can still drain it.
pub(crate) fn check_cursor_limit(
    queue: &LocalQueue,
    shards: u16,
    added: u64,
) -> Result<(), RequestError> {
    let limit_bytes = queue.shared.tenant().overhead().storage_max() / 4 * 3;
    check_held_bytes(queue, shards, limit_bytes.saturating_sub(added * CURSOR_BYTES as u64))
}

fn check_held_bytes(queue: &LocalQueue, shards: u16, limit_bytes: u64) -> Result<(), RequestError> {
    let LocalQueue { shared, groups, wildcard_groups, .. } = queue;
    let bytes_with = |cursors: usize| PARTITION_BYTES + cursors as u64 * CURSOR_BYTES as u64;
    // Most queues are too small to need the lock on their groups.
    if shared.partitions() * bytes_with(groups.len()) < limit_bytes {
        return Ok(());
    }
    let mut kept_cursors = 0;
    for_each_keeper(shared, |group| kept_cursors += u64::from(group.named_partitions()));
    // A hash spreads the partitions, so this shard is a fair sample.
    let nonempty = u64::from(queue.nonempty_rings) * u64::from(shards);
    let held = nonempty.min(shared.length()) + shared.waiters() + kept_cursors;
    let bytes = held.min(shared.partitions()) * bytes_with(wildcard_groups.len())
        + kept_cursors * CURSOR_BYTES as u64;
    let overhead = shared.tenant().overhead();
    if bytes < limit_bytes {
        Ok(())
    } else if overhead.storage_max() == overhead.granted_bytes() {
        Err(RequestError::QuotaExceeded { text: HALF_OF_GRANT })
    } else {
        Err(RequestError::Unavailable { text: HALF_OF_BROKER })
    }
}

/// Adds the group that keeps the most partitions to an error that partitions have caused.
#[cold]
pub(crate) fn name_holder(
    registry: &QueueRegistry,
    tenant: TenantId,
    queue: &str,
    err: RequestError,
) -> RequestError {
    let is_about_partitions = matches!(
        err,
        RequestError::QuotaExceeded { text } | RequestError::Unavailable { text }
            if err == TOO_MANY_PARTITIONS || [EMPTY_PARTITIONS, HALF_OF_BROKER, HALF_OF_GRANT].contains(&text)
    );
    let mut holder = None;
    if is_about_partitions && let Some(queue) = registry.peek(tenant, queue) {
        for_each_keeper(&queue, |group| {
            let candidate = (group.named_partitions(), Arc::clone(group.name()));
            holder = holder.take().max(Some(candidate));
        });
    }
    match holder {
        Some((partitions @ HOLDER_PARTITIONS_MIN.., group)) => {
            RequestError::PartitionsHeld { limit: Box::new(err), group, partitions }
        }
        _ => err,
    }
}
