//! The table of a shard's *waiters*: pops that are parked until messages arrive. `long_poll`
//! decides when to wake them.

use hashbrown::HashMap;

use super::keys::{QueueId, RingId, WaiterId};
use super::partition::TakeParams;
use crate::types::GroupId;
use queen_types::{MonoTime, RequestId};

/// A parked pop.
#[derive(Debug)]
pub(super) struct Waiter {
    pub(super) request_id: RequestId,
    pub(super) selector: RingSelector,
    pub(super) batch: u32,
    pub(super) auto_ack: bool,
    /// `false` for a pop that is parked only because it was interrupted; see `Event::pop_steps`.
    pub(super) waits: bool,
    /// When the long poll times out.
    pub(super) deadline: MonoTime,
    /// When to try the pop again before its timeout: at the end of its open window, or soon after
    /// it was interrupted.
    pub(super) wake_at: Option<MonoTime>,
}

/// The rings (partitions) that a pop reads, and its consumer group.
#[derive(Clone, Copy, Debug)]
pub(super) struct RingSelector {
    pub(super) queue: QueueId,
    /// `None` selects all rings of the queue (a wildcard pop).
    pub(super) ring: Option<RingId>,
    pub(super) group: GroupId,
}

/// The request details needed to send a pop to other shards.
#[derive(Clone, Copy, Debug)]
pub(super) struct Requester {
    pub(super) request_id: RequestId,
    /// Whether the pop resumes long polling if it finds nothing.
    pub(super) waits: bool,
    /// The shard to visit first; `None` uses round-robin order.
    pub(super) first: Option<u16>,
}

impl Waiter {
    pub(super) fn take_params(&self) -> TakeParams {
        TakeParams {
            group: self.selector.group,
            auto_ack: self.auto_ack,
            batch: self.batch as usize,
            peer: self.request_id.peer(),
        }
    }
}

/// Tables up to this capacity are never shrunk.
const SHRINK_THRESHOLD: usize = 1_024;

#[derive(Debug, Default)]
pub(super) struct Waiters {
    by_serial: HashMap<u64, (WaiterId, Waiter)>,
    by_request: HashMap<RequestId, WaiterId>,
    next: u64,
}

impl Waiters {
    pub(super) fn next_id(&mut self, since: MonoTime) -> WaiterId {
        self.next += 1;
        WaiterId::new(since, self.next)
    }

    pub(super) fn insert(&mut self, waiter_id: WaiterId, waiter: Waiter) {
        let before = self.by_request.insert(waiter.request_id, waiter_id);
        assert!(before.is_none(), "a request was parked twice");
        self.by_serial.insert(waiter_id.serial(), (waiter_id, waiter));
    }

    pub(super) fn remove(&mut self, waiter_id: WaiterId) -> Option<Waiter> {
        let (_, waiter) = self.by_serial.remove(&waiter_id.serial())?;
        self.by_request.remove(&waiter.request_id);
        let capacity = self.by_serial.capacity();
        if capacity > SHRINK_THRESHOLD && self.by_serial.len() * 8 < capacity {
            self.by_serial.shrink_to(capacity / 4);
            self.by_request.shrink_to(capacity / 4);
        }
        Some(waiter)
    }

    pub(super) fn get(&self, waiter_id: WaiterId) -> Option<&Waiter> {
        self.by_serial.get(&waiter_id.serial()).map(|(_, waiter)| waiter)
    }

    pub(super) fn get_mut(&mut self, waiter_id: WaiterId) -> Option<&mut Waiter> {
        self.by_serial.get_mut(&waiter_id.serial()).map(|(_, waiter)| waiter)
    }

    pub(super) fn find_by_serial(&self, serial: u64) -> Option<&(WaiterId, Waiter)> {
        self.by_serial.get(&serial)
    }

    pub(super) fn find_by_request(&self, request_id: RequestId) -> Option<WaiterId> {
        self.by_request.get(&request_id).copied()
    }

    /// Returns all waiter ids, oldest first.
    pub(super) fn waiter_ids(&self) -> Vec<WaiterId> {
        let waiter_ids = self.by_serial.values().map(|&(waiter_id, _)| waiter_id);
        let mut waiter_ids: Vec<WaiterId> = waiter_ids.collect();
        waiter_ids.sort_unstable();
        waiter_ids
    }

    /// Like `waiter_ids`, for one queue.
    pub(super) fn on_queue(&self, queue: QueueId) -> Vec<WaiterId> {
        let matching = self.by_serial.values().filter(|(_, waiter)| waiter.selector.queue == queue);
        let mut waiter_ids: Vec<WaiterId> = matching.map(|&(waiter_id, _)| waiter_id).collect();
        waiter_ids.sort_unstable();
        waiter_ids
    }

    pub(super) fn len(&self) -> usize {
        self.by_serial.len()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::shard::keys::SlabKey;

    #[test]
    fn tables_shrink_after_burst() {
        let mut waiters = Waiters::default();
        let selector =
            RingSelector { queue: QueueId::from_raw(0), ring: None, group: GroupId::default() };
        let park = |connection| {
            let waiter_id = waiters.next_id(MonoTime::ZERO);
            let request_id = RequestId { connection, ..RequestId::NONE };
            let waiter = Waiter {
                request_id,
                selector,
                batch: 1,
                auto_ack: false,
                waits: true,
                deadline: MonoTime::NEVER,
                wake_at: None,
            };
            waiters.insert(waiter_id, waiter);
            waiter_id
        };
        let waiter_ids: Vec<WaiterId> = (0..100_000).map(park).collect();
        for &waiter_id in &waiter_ids[10..] {
            assert!(waiters.remove(waiter_id).is_some());
        }
        let kept = (waiters.by_serial.capacity(), waiters.by_request.capacity());
        assert!(kept.0.max(kept.1) <= 2 * SHRINK_THRESHOLD, "{kept:?}");
        assert_eq!(waiters.waiter_ids(), waiter_ids[..10]);
    }
}
