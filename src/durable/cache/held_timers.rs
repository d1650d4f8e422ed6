//! Keeps due timers from overtaking the leader's spool.
//!
//! A timer is *held* while the spool has messages for its partition. Its row is not changed, so
//! held timers still fire in their order. Scans skip the partitions that are recorded here, because
//! their timers could otherwise fill every page and hide those of other partitions.

use hashbrown::HashMap;

use crate::status::SpooledPartitions;
use crate::storage::{QueueName, SkippedPartition, Timer};
use crate::types::partition_hash;

/// Bounds the parameters of a scan. The held timers of further partitions delay all later ones.
const PARTITIONS_MAX: usize = if cfg!(test) { 4 } else { 16_384 };

/// The partitions in which a timer has been held, by [`partition_hash`].
#[derive(Debug, Default)]
pub(crate) struct HeldTimers(HashMap<u64, SkippedPartition>);

impl HeldTimers {
    /// Returns whether a due timer must wait for the spool, and if so records its partition.
    pub(crate) fn hold(&mut self, timer: &Timer, spooled: &SpooledPartitions) -> bool {
        let hash = partition_hash(timer.key.tenant, &timer.key.scope, &timer.partition);
        let is_held = spooled.contains_any(&[hash]);
        if is_held && !self.is_full() {
            let queue = QueueName { tenant: timer.key.tenant, name: timer.key.scope.clone() };
            self.0.insert(hash, SkippedPartition { queue, name: timer.partition.clone() });
        }
        is_held
    }

    pub(crate) fn is_full(&self) -> bool {
        self.0.len() >= PARTITIONS_MAX
    }

    /// Forgets the partitions that have been replayed, and returns the others.
    pub(crate) fn refresh(&mut self, spooled: &SpooledPartitions) -> Vec<SkippedPartition> {
        self.0.retain(|&hash, _| spooled.contains_any(&[hash]));
        self.0.values().cloned().collect()
    }
}
