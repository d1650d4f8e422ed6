//! The timers of queues with `queueExpiresMs` or `groupExpiresMs`.
//!
//! A queue's home shard keeps its timer. The timer reads only shared state, so it does not prevent
//! hibernation.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::deadlines::{DeadlineKind, Deadlines};
use crate::registry::SharedQueue;
use crate::shard::queue::LocalQueue;
use crate::shard::queue::expiry_period::ExpiryPeriod;
use queen_types::MonoTime;

#[derive(Debug)]
pub(crate) struct UnusedTimer {
    pub(crate) shared: Arc<SharedQueue>,
    pub(crate) queue: ExpiryPeriod,
    pub(crate) groups: ExpiryPeriod,
    /// The time of its current entry in the deadline queue.
    pub(crate) armed: MonoTime,
}

#[derive(Debug)]
pub(crate) struct UnusedTimers {
    shard: u16,
    pub(crate) by_generation: BTreeMap<u64, UnusedTimer>,
}

impl UnusedTimers {
    pub(super) fn new(shard: u16) -> UnusedTimers {
        UnusedTimers { shard, by_generation: BTreeMap::new() }
    }

    pub(crate) fn stop(&mut self, generation: u64) {
        self.by_generation.remove(&generation);
    }

    /// Starts, changes or stops a queue's timer according to its options.
    pub(crate) fn update(&mut self, now: MonoTime, local: &LocalQueue, deadlines: &mut Deadlines) {
        let generation = local.shared.generation();
        if local.home != self.shard || !local.options.expires_unused() {
            self.stop(generation);
            return;
        }
        let timer = self.by_generation.entry(generation).or_insert_with(|| UnusedTimer {
            shared: Arc::clone(&local.shared),
            queue: ExpiryPeriod::default(),
            groups: ExpiryPeriod::default(),
            armed: MonoTime::NEVER,
        });
        timer.queue.update(now, local.options.queue_expires_ms);
        timer.groups.update(now, local.options.group_expires_ms);
        let at = timer.queue.end(now).min(timer.groups.end(now));
        if at < timer.armed {
            timer.armed = at;
            deadlines.insert(at, DeadlineKind::Unused(generation));
        }
    }
}
