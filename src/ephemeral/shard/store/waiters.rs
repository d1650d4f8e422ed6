//! The table of a shard's *waiters*: pops that are parked until messages arrive. `delivery`
//! decides when to wake them.

use hashbrown::HashMap;

use crate::shard::keys::{QueueId, RingSelector, WaiterId};
use crate::shard::partition::TakeParams;
use queen_types::{MonoTime, RequestId};

/// A parked pop.
#[derive(Debug)]
pub(crate) struct Waiter {
    pub(crate) request_id: RequestId,
    pub(crate) selector: RingSelector,
    pub(crate) batch: u32,
    pub(crate) auto_ack: bool,
    pub(crate) gaps: bool,
    /// `false` for a pop that is parked only because it was interrupted; see `Event::pop_steps`.
    pub(crate) waits: bool,
    /// When the long poll times out.
    pub(crate) deadline: MonoTime,
    /// When to try the pop again before its timeout: at the end of its open window, or soon after
    /// it was interrupted.
    pub(crate) wake_at: Option<MonoTime>,
}

impl Waiter {
    pub(crate) fn take_params(&self) -> TakeParams {
        TakeParams {
            group: self.selector.group,
            auto_ack: self.auto_ack,
            gaps: self.gaps,
            batch: self.batch as usize,
            peer: self.request_id.peer(),
        }
    }
}

/// Tables up to this capacity are never shrunk.
const SHRINK_THRESHOLD: usize = 1_024;

#[derive(Debug, Default)]
pub(crate) struct Waiters {
    by_serial: HashMap<u64, (WaiterId, Waiter)>,
    by_request: HashMap<RequestId, WaiterId>,
    next: u64,
}

impl Waiters {
    pub(crate) fn next_id(&mut self, since: MonoTime) -> WaiterId {
        self.next += 1;
        WaiterId::new(since, self.next)
    }

    pub(crate) fn insert(&mut self, waiter_id: WaiterId, waiter: Waiter) {
        let before = self.by_request.insert(waiter.request_id, waiter_id);
        assert!(before.is_none(), "a request was parked twice");
        self.by_serial.insert(waiter_id.serial(), (waiter_id, waiter));
    }

    pub(crate) fn remove(&mut self, waiter_id: WaiterId) -> Option<Waiter> {
        let (_, waiter) = self.by_serial.remove(&waiter_id.serial())?;
        self.by_request.remove(&waiter.request_id);
        let capacity = self.by_serial.capacity();
        if capacity > SHRINK_THRESHOLD && self.by_serial.len() * 8 < capacity {
            self.by_serial.shrink_to(capacity / 4);
            self.by_request.shrink_to(capacity / 4);
        }
        Some(waiter)
    }

    pub(crate) fn get(&self, waiter_id: WaiterId) -> Option<&Waiter> {
        self.by_serial.get(&waiter_id.serial()).map(|(_, waiter)| waiter)
    }

    pub(crate) fn get_mut(&mut self, waiter_id: WaiterId) -> Option<&mut Waiter> {
        self.by_serial.get_mut(&waiter_id.serial()).map(|(_, waiter)| waiter)
    }

    pub(crate) fn find_by_serial(&self, serial: u64) -> Option<&(WaiterId, Waiter)> {
        self.by_serial.get(&serial)
    }

    pub(crate) fn find_by_request(&self, request_id: RequestId) -> Option<WaiterId> {
        self.by_request.get(&request_id).copied()
    }

    /// Returns all waiter ids, oldest first.
    pub(crate) fn waiter_ids(&self) -> Vec<WaiterId> {
        let waiter_ids = self.by_serial.values().map(|&(waiter_id, _)| waiter_id);
        let mut waiter_ids: Vec<WaiterId> = waiter_ids.collect();
        waiter_ids.sort_unstable();
        waiter_ids
    }

    /// Like `waiter_ids`, for one queue.
    pub(crate) fn on_queue(&self, queue: QueueId) -> Vec<WaiterId> {
        let matching = self.by_serial.values().filter(|(_, waiter)| waiter.selector.queue == queue);
        let mut waiter_ids: Vec<WaiterId> = matching.map(|&(waiter_id, _)| waiter_id).collect();
        waiter_ids.sort_unstable();
        waiter_ids
    }

    pub(crate) fn len(&self) -> usize {
        self.by_serial.len()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::shard::keys::SlabKey;
    use crate::types::GroupId;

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
                gaps: false,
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
