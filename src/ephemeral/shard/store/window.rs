//! The `windowBuffer` option, which delays a long poll until its batch has filled.
//!
//! `delivery` asks [`Store::window_delays`] before it wakes a waiter. The waiter's *window* opens
//! with the first available message, and closes on its count, on its timeout or when the batch is
//! full. While it is open, younger waiters cannot overtake the waiter.
//!
//! A wildcard pop also counts the messages on other shards. At the end of an event, each shard
//! reports its *window counts* of available messages in `SharedGroup` and notifies the home
//! shard. These counts then also determine the ready bits (see `ready`).

use super::Store;
use super::deadlines::DeadlineKind;
use crate::shard::keys::{QueueId, RingSelector, WaiterId};
use crate::shard::queue::SHORT_READY_LIST;
use crate::types::{GroupId, WindowBuffer};
use queen_types::MonoTime;

/// The conditions that close the window of one waiter.
#[derive(Clone, Copy)]
struct Window {
    /// The number of available messages that closes it.
    threshold: usize,
    /// How long it stays open; 0 means no time limit.
    timeout_ms: u64,
}

impl Window {
    fn new(option: WindowBuffer, batch: u32) -> Window {
        let batch = u64::from(batch);
        let threshold = if option.count > 0 { option.count.min(batch) } else { batch };
        Window { threshold: threshold as usize, timeout_ms: option.ms }
    }
}

impl Store {
    /// Whether the window buffer delays this pop. Opens the window on the first available message.
    pub(crate) fn window_delays(&mut self, now: MonoTime, waiter_id: WaiterId) -> bool {
        let waiter = self.waiters.get(waiter_id).expect("waiter is parked");
        if !self.queues[waiter.selector.queue].has_window() {
            return false;
        }
        if waiter.wake_at.is_some_and(|at| at <= now) || waiter.deadline <= now {
            return false;
        }
        if let Some(ring) = self.arriving
            && waiter.selector.ring.is_none_or(|own| own == ring)
            && self.rings[ring].has_available(waiter.selector.group)
        {
            // The new messages would expire in the window.
            return false;
        }
        let window = Window::new(self.options(waiter.selector.queue).window_buffer, waiter.batch);
        let is_open = waiter.wake_at.is_some();
        let available = self.available(waiter.selector, waiter_id, window.threshold);
        if available >= window.threshold {
            return false;
        }
        if available > 0 && !is_open && window.timeout_ms > 0 {
            let at = now.after_ms(window.timeout_ms);
            self.deadlines.insert(at, DeadlineKind::Wake(waiter_id.serial()));
            self.waiters.get_mut(waiter_id).expect("waiter is parked").wake_at = Some(at);
        }
        true
    }

    /// Counts the messages available to a waiter, stopping once `limit` is reached.
    fn available(&mut self, selector: RingSelector, waiter_id: WaiterId, limit: usize) -> usize {
        if let Some(ring) = selector.ring {
            return self.rings[ring].available(selector.group, limit);
        }
        let group = &self.queues[selector.queue].groups[selector.group];
        let elsewhere = group.shared.available_elsewhere(self.settings.shard);
        let limit = limit.saturating_sub(elsewhere);
        elsewhere + self.available_to_wildcard(selector.queue, selector.group, waiter_id, limit)
    }

    /// Counts local messages up to `limit`, except in rings that have an older waiter.
    pub(crate) fn available_to_wildcard(
        &mut self,
        queue: QueueId,
        group: GroupId,
        waiter_id: WaiterId,
        limit: usize,
    ) -> usize {
        let mut count = 0;
        let mut drained = 0;
        let mut scanned = 0;
        let ready = &self.queues[queue].groups[group].ready;
        while count < limit
            && let Some(&entry) = ready.get(scanned)
        {
            scanned += 1;
            match self.rings.resolve(entry).filter(|&ring| self.rings[ring].has_available(group)) {
                None => drained += 1,
                Some(ring) if self.has_older_waiter(ring, group, Some(waiter_id)) => {}
                Some(ring) => count += self.rings[ring].available(group, limit - count),
            }
        }
        self.ring_visits += (scanned - drained) as u64;
        if drained > SHORT_READY_LIST {
            self.ready_lists().unlist_drained(queue, group, scanned);
        }
        count
    }

    /// Cancels a waiter's window deadline. The next available message opens a new window.
    pub(crate) fn reset_window(&mut self, waiter_id: WaiterId) {
        let waiter = self.waiters.get_mut(waiter_id).expect("waiter is parked");
        waiter.wake_at = None;
    }
}
