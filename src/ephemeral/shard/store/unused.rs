//! The timers of queues with `queueExpiresMs` or `groupExpiresMs`.
//!
//! A queue's home shard keeps its timer. The timer reads only shared state, so it does not prevent
//! hibernation.

use std::sync::Arc;

use super::Store;
use super::deadlines::DeadlineKind;
use crate::registry::SharedQueue;
use crate::shard::keys::QueueId;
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

impl Store {
    /// Starts, changes or stops a queue's timer according to its options.
    pub(crate) fn update_unused_timer(&mut self, now: MonoTime, queue: QueueId) {
        let local = &self.queues[queue];
        let generation = local.shared.generation();
        if local.home != self.settings.shard || !local.options.expires_unused() {
            self.unused_timers.remove(&generation);
            return;
        }
        let timer = self.unused_timers.entry(generation).or_insert_with(|| UnusedTimer {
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
            self.deadlines.insert(at, DeadlineKind::Unused(generation));
        }
    }

    pub(crate) fn stop_unused_timer(&mut self, generation: u64) {
        self.unused_timers.remove(&generation);
    }
}
