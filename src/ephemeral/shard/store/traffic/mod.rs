//! Counts the traffic of each queue, for [`SharedQueue::traffic`].
//!
//! Commands update plain counters in the shard's `LocalQueue`. `Shard::run_due` adds those that have
//! changed to the shared totals a little later, so an idle queue causes no work.
//!
//! [`SharedQueue::traffic`]: crate::registry::SharedQueue::traffic

use std::collections::VecDeque;

use super::overhead::PendingOverhead;
use super::{Statistics, Store};
use crate::registry::CONSUMER_GRACE_MS;
use crate::shard::collections::chunked_slab::ChunkedSlab;
use crate::shard::keys::QueueId;
use crate::shard::partition::TakeParams;
use crate::shard::queue::LocalQueue;
use crate::shard::queue::name_index::QueueKey;
use crate::shard::queue::traffic::LocalTraffic;
use crate::types::Deliveries;
use queen_types::{MonoTime, RequestError, RequestId, TenantId};

/// Short compared to the sampling interval, so that rates computed from the totals are steady.
const FLUSH_DELAY_MS: u64 = 100;

/// The number of queues whose counts one event may flush.
const FLUSH_QUEUES_MAX: usize = 512;

/// The queues that have counts to flush.
#[derive(Debug, Default)]
pub(crate) struct ChangedQueues {
    /// May include queues that have since been removed or have hibernated.
    keys: VecDeque<QueueId>,
    /// The number of queues with [`LocalTraffic::is_changed`].
    count: usize,
    pub(crate) flush_at: Option<MonoTime>,
}

impl ChangedQueues {
    fn insert(&mut self, now: MonoTime, key: QueueId) {
        self.keys.push_back(key);
        self.count += 1;
        self.flush_at.get_or_insert(now.after_ms(FLUSH_DELAY_MS));
    }

    fn remove_one(&mut self) {
        self.count -= 1;
        if self.count == 0 {
            self.keys.clear();
            self.keys.shrink_to(FLUSH_QUEUES_MAX);
            self.flush_at = None;
        }
    }

    /// Returns a queue's counters for an update, and schedules their flush.
    #[inline]
    fn update<'a>(
        &mut self,
        now: MonoTime,
        key: QueueId,
        queue: &'a mut LocalQueue,
    ) -> &'a mut LocalTraffic {
        if !std::mem::replace(&mut queue.traffic.is_changed, true) {
            self.insert(now, key);
        }
        &mut queue.traffic
    }
}

/// The parts of a [`Store`] that count traffic.
pub(crate) struct Traffic<'a> {
    shard: u16,
    queues: &'a mut ChunkedSlab<QueueId, LocalQueue>,
    changed_queues: &'a mut ChangedQueues,
    overhead: &'a mut PendingOverhead,
    statistics: &'a mut Statistics,
}

impl Traffic<'_> {
    #[inline]
    pub(crate) fn counters(&mut self, now: MonoTime, key: QueueId) -> &mut LocalTraffic {
        self.changed_queues.update(now, key, &mut self.queues[key])
    }

    /// Counts the messages from index `from` on as delivered. The wait of the middle one stands for all.
    #[inline(always)]
    pub(crate) fn count_popped(
        &mut self,
        now: MonoTime,
        key: QueueId,
        messages: &Deliveries,
        from: usize,
    ) {
        let Some(pushed) = messages.pushed_at(from.midpoint(messages.len())) else {
            return;
        };
        let count = (messages.len() - from) as u64;
        let wait_us = now.as_us().saturating_sub(pushed.as_us());
        self.statistics.popped += count;
        let traffic = self.counters(now, key);
        traffic.popped += count;
        traffic.wait_us = traffic.wait_us.wrapping_add(wait_us.wrapping_mul(count));
    }

    /// Counts the consumer of a finished pop as live. One that has received messages to
    /// acknowledge is live until their lease ends.
    #[inline]
    pub(crate) fn record_poller(
        &mut self,
        now: MonoTime,
        key: QueueId,
        request_id: RequestId,
        take: TakeParams,
        has_messages: bool,
    ) {
        let queue = &mut self.queues[key];
        let lease_ms = if has_messages && !take.auto_ack { queue.options.lease_ms } else { 0 };
        let end = now.after_ms(lease_ms.max(CONSUMER_GRACE_MS));
        let traffic = self.changed_queues.update(now, key, queue);
        traffic.pollers.set_live(request_id.connection_key(), end);
    }

    /// Counts a poller as live while its pop is parked.
    pub(super) fn record_start_of_wait(
        &mut self,
        now: MonoTime,
        key: QueueId,
        request_id: RequestId,
    ) {
        self.counters(now, key).pollers.begin_wait(request_id.connection_key());
    }

    /// Keeps a poller live when its pop is no longer parked.
    pub(super) fn record_end_of_wait(
        &mut self,
        now: MonoTime,
        key: QueueId,
        request_id: RequestId,
    ) {
        let pollers = &mut self.counters(now, key).pollers;
        let was_flushed = pollers.has_recent_wait(now);
        pollers.end_wait(now, request_id.connection_key());
        // The queue would otherwise appear to have lost a consumer until the next flush.
        if !was_flushed {
            self.flush(now, key);
        }
    }

    pub(crate) fn flush_due(&mut self, now: MonoTime) {
        if self.changed_queues.flush_at.is_none_or(|at| at > now) {
            return;
        }
        for _ in 0..FLUSH_QUEUES_MAX {
            let Some(key) = self.changed_queues.keys.pop_front() else {
                return;
            };
            if self.queues.get(key).is_some() {
                self.flush(now, key);
            }
        }
    }

    /// Adds a queue's counts to its totals.
    pub(crate) fn flush(&mut self, now: MonoTime, key: QueueId) {
        let LocalQueue { shared, traffic, .. } = &mut self.queues[key];
        if !std::mem::take(&mut traffic.is_changed) {
            return;
        }
        self.changed_queues.remove_one();
        let totals = shared.shared_traffic();
        totals.add_pushed(std::mem::take(&mut traffic.pushed));
        let wait_us = std::mem::take(&mut traffic.wait_us);
        totals.add_popped(std::mem::take(&mut traffic.popped), wait_us);
        if traffic.rejected > 0 {
            shared.add_rejected(std::mem::take(&mut traffic.rejected));
        }
        if let Some(pollers) = traffic.pollers.count(now, self.shard) {
            totals.set_pollers(now, pollers);
        }
        let bytes = traffic.pollers.overhead_bytes();
        let before = std::mem::replace(&mut traffic.charged_bytes, bytes);
        self.overhead.add_storage(shared, bytes - before);
    }

    /// Cancels the flush for a queue that has been deleted.
    pub(super) fn discard(&mut self, queue: &LocalQueue) {
        if queue.traffic.is_changed {
            self.changed_queues.remove_one();
        }
    }
}

impl Store {
    #[inline(always)]
    pub(crate) fn traffic(&mut self) -> Traffic<'_> {
        let Store { settings, queues, changed_queues, overhead, statistics, .. } = self;
        Traffic { shard: settings.shard, queues, changed_queues, overhead, statistics }
    }

    /// Counts the messages of a failed push as rejected, and the push as use, if the queue exists.
    #[cold]
    pub(crate) fn count_rejected(
        &mut self,
        now: MonoTime,
        tenant: TenantId,
        name: &str,
        messages: u64,
        err: &RequestError,
    ) {
        // The push will be sent to the new owner.
        if matches!(err, RequestError::OwnerMoved) {
            return;
        }
        match self.find_name(tenant, name) {
            Some(QueueKey::Active(key)) => {
                self.queues[key].shared.touch(now);
                self.traffic().counters(now, key).rejected += messages;
            }
            _ => {
                if let Some(shared) = self.registry.peek(tenant, name) {
                    shared.touch(now);
                    shared.add_rejected(messages);
                }
            }
        }
    }

    /// Records a push with a TTL of 0, if the queue exists.
    #[cold]
    pub(crate) fn record_immediate_push(&mut self, now: MonoTime, tenant: TenantId, name: &str) {
        if let Some(QueueKey::Active(key)) = self.find_name(tenant, name) {
            self.queues[key].shared.record_immediate_push(now);
        } else if let Some(shared) = self.registry.peek(tenant, name) {
            shared.record_immediate_push(now);
        }
    }
}

#[cfg(test)]
mod tests;
