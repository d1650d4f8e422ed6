//! Remembers when each queue was last written, so that a poll for changed partitions need not read
//! those of an idle queue.

use std::sync::atomic::AtomicI64;
use std::sync::atomic::Ordering::{Acquire, Release};

/// Queues that share a slot only cause each other needless reads.
const SLOTS: usize = 16_384;

/// By queue id, the engine time of the last batch that has added a message or a partition. It
/// covers only the batches of this process.
#[derive(Debug)]
pub(crate) struct LastWrites(Box<[AtomicI64]>);

impl Default for LastWrites {
    fn default() -> LastWrites {
        LastWrites((0..SLOTS).map(|_| AtomicI64::new(0)).collect())
    }
}

impl LastWrites {
    /// Must precede the commit, so that no reader can miss a stored message.
    pub(crate) fn record(&self, queue_id: i64, now_us: i64) {
        self.slot(queue_id).store(now_us, Release);
    }

    pub(crate) fn at_most_us(&self, queue_id: i64) -> i64 {
        self.slot(queue_id).load(Acquire)
    }

    fn slot(&self, queue_id: i64) -> &AtomicI64 {
        &self.0[queue_id as usize % SLOTS]
    }
}
