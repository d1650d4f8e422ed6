//! Decides when the cursors of a queue are abandoned, and when they expire.

use crate::registry::{Pause, PopMode, QueueRegistry, SharedGroup};
use crate::shard::partition::Cursor;
use crate::shard::queue::expiry_period::ExpiryPeriod;
use crate::shard::queue::{LocalQueue, QueueGroup};
use crate::types::{Policy, PushStamp, Tier};
use queen_types::MonoTime;

/// The rules of one queue at one time.
#[derive(Clone, Copy)]
pub(crate) struct CursorRules {
    now: MonoTime,
    pause: Pause,
    /// `None` if nothing is ever abandoned.
    idle_ms: Option<u64>,
    /// The idle time, if the queue is implicit and has one.
    implicit_ms: Option<u64>,
    /// How long a cursor must be unused before the queue's options allow it to lose messages.
    lossy_ms: Option<u64>,
    expiry: ExpiryPeriod,
}

impl CursorRules {
    pub(crate) fn new(now: MonoTime, registry: &QueueRegistry, queue: &LocalQueue) -> CursorRules {
        let pause = registry.last_pause(now);
        let idle_ms = Some(registry.abandoned().idle_ms).filter(|&ms| ms > 0);
        let lossy_ms = match queue.options.policy {
            Policy::DropOldest => idle_ms,
            Policy::Reject => idle_ms.zip(queue.options.ttl_ms).map(|(idle, ttl)| idle.max(ttl)),
        };
        let implicit_ms = idle_ms.filter(|_| queue.shared.configuration().tier == Tier::Implicit);
        CursorRules { now, pause, idle_ms, implicit_ms, lossy_ms, expiry: queue.cursor_expiry }
    }

    fn unused_ms(self, group: &SharedGroup) -> Option<u64> {
        match group.mode() {
            PopMode::Transient => self.idle_ms,
            PopMode::AutoAck => self.implicit_ms.or(self.lossy_ms),
            PopMode::Ack => self.lossy_ms,
        }
    }

    fn last_use(self, group: &QueueGroup, cursor: &Cursor) -> MonoTime {
        let by_name = cursor.is_named().then_some(cursor.named_at);
        let by_wildcard = group.holds_all().then(|| group.shared.last_wildcard_use(self.now));
        by_name.max(by_wildcard).filter(|_| !cursor.is_busy()).unwrap_or(self.now)
    }

    fn idle_end(self, last_use: MonoTime, period_ms: Option<u64>) -> MonoTime {
        period_ms.map_or(MonoTime::NEVER, |ms| self.pause.idle_since(last_use, ms).after_ms(ms))
    }

    /// The time from which the cursor is abandoned, unless it is used before.
    pub(crate) fn abandoned_at(self, group: &QueueGroup, cursor: &Cursor) -> MonoTime {
        self.idle_end(self.last_use(group, cursor), self.unused_ms(&group.shared))
    }

    /// Whether all cursors of the group are abandoned.
    pub(crate) fn is_abandoned(self, group: &SharedGroup) -> bool {
        self.idle_end(group.last_use(self.now), self.unused_ms(group)) <= self.now
    }

    /// When `groupExpiresMs` deletes the cursor alone. `admin::unused` deletes whole groups, which covers
    /// those that name no partition.
    pub(crate) fn expires_at(self, group: &QueueGroup, cursor: &Cursor) -> MonoTime {
        if group.shared.named_partitions() == 0
            || self.expiry.end(group.shared.last_use(self.now).max(self.pause.end)) <= self.now
        {
            return MonoTime::NEVER;
        }
        self.expiry.end(self.last_use(group, cursor).max(self.pause.end))
    }

    /// When a message may be dropped, if its partition has no cursor in use.
    pub(crate) fn old_at(self, pushed: PushStamp) -> MonoTime {
        self.idle_end(pushed.time(), self.implicit_ms)
    }

    /// Whether a full queue may drop such messages: it is being read, and no group acks. A pause does
    /// not count as reading.
    pub(crate) fn may_drop_old(self, queue: &LocalQueue) -> bool {
        let is_reading = |group: &SharedGroup| {
            group.mode() == PopMode::AutoAck
                && self
                    .implicit_ms
                    .is_none_or(|ms| group.last_use(self.now).after_ms(ms) > self.now)
        };
        queue.groups.iter().any(|group| is_reading(&group.shared))
            && queue
                .groups
                .iter()
                .all(|group| group.is_deleted() || group.shared.mode() != PopMode::Ack)
    }
}
