//! Passes accepted messages on to the subscribers of sessions, and limits the memory of the
//! published messages that rings hold for HTTP clients.
//!
//! Those messages do not count against the byte limits of their tenant and the broker, so they never
//! cause a push or a call to be rejected. They have a limit of their own instead, at which the
//! largest topics lose their oldest messages.

use std::sync::Arc;

use super::Shard;
use super::event::Event;
use super::keys::QueueId;
use super::partition::MessageTotal;
use super::queue::LocalQueue;
use crate::registry::{QueueRegistry, SharedQueue};
use crate::types::{Evictable, Push, QueueEvent, TopicSizes};
use queen_metrics::TopicTraffic;
use queen_types::{MonoTime, TenantId, lower_limit};

/// The overhead of a stored message.
pub(super) const MESSAGE_BYTES: u64 = 88;

/// The published messages in all rings may use `QUEEN_EPHEMERAL_MAX_BYTES` divided by this.
const BUDGET_DIVISOR: u64 = 4;
/// A shard gives up this fraction of its published messages at once.
const EVICTION_DIVISOR: u64 = 16;

/// Sends the messages of a push to the queue's destinations. It must have some.
#[inline(never)]
pub(super) fn fan_out(
    event: &mut Event<'_>,
    registry: &QueueRegistry,
    LocalQueue { shared, options, .. }: &LocalQueue,
    push: &Push<'_>,
) {
    let ttl_ms = |index| {
        let own = push.ttls_ms.get(index).and_then(|&ttl_ms| registry.config().clamp_ttl(ttl_ms));
        lower_limit(options.ttl_ms, own)
    };
    let published = push.payloads.len() as u64;
    shared.add_topic_traffic(TopicTraffic { published, ..TopicTraffic::default() });
    let mut payloads = push.payloads.clone();
    if let Some(publisher) = &push.publisher {
        payloads.iter_mut().for_each(|it| it.truncate(it.len() - publisher.suffix_bytes));
    }
    let mut publication = shared.publication(options, payloads, ttl_ms);
    publication.subject = push.publisher.as_ref().map(|it| Arc::clone(&it.subject));
    event.tell_service(QueueEvent::Published(shared.destinations(), Arc::new(publication)));
}

/// The published messages in the rings of one shard.
#[derive(Debug, Default)]
pub(super) struct PublishedMessages {
    sizes: TopicSizes<QueueId>,
}

fn memory_bytes(total: MessageTotal) -> u64 {
    total.bytes + total.messages * MESSAGE_BYTES
}

impl PublishedMessages {
    /// Counts stored messages, whose payload bytes have been reserved like any others.
    pub(super) fn add(
        &mut self,
        registry: &QueueRegistry,
        (key, queue): (QueueId, &SharedQueue),
        total: MessageTotal,
    ) {
        self.sizes.set(key, queue.tenant().id(), self.sizes.get(key) + memory_bytes(total));
        registry.count_published(queue.tenant(), total.bytes as i64, memory_bytes(total) as i64);
    }

    #[inline(never)]
    pub(super) fn remove(
        &mut self,
        registry: &QueueRegistry,
        (key, queue): (QueueId, &SharedQueue),
        total: MessageTotal,
    ) {
        let bytes = memory_bytes(total);
        self.sizes.set(key, queue.tenant().id(), self.sizes.get(key) - bytes);
        registry.count_published(queue.tenant(), -(total.bytes as i64), -(bytes as i64));
    }

    /// The tenant that must give up messages before `queue` stores more, if any.
    fn tenant_over_limit(&self, registry: &QueueRegistry, queue: &SharedQueue) -> Option<TenantId> {
        let limit = registry.config().broker_bytes / BUDGET_DIVISOR;
        let has_share = self.sizes.total() > limit / u64::from(registry.config().shards);
        if has_share && registry.published_memory_bytes() > limit {
            return self.sizes.largest_tenant();
        }
        queue.tenant().has_too_much_published().then(|| queue.tenant().id())
    }
}

impl Shard {
    /// Evicts published messages if they exceed their limit, before a publish adds `incoming`.
    #[inline(never)]
    pub(super) fn limit_published(
        &mut self,
        now: MonoTime,
        queue: QueueId,
        incoming: MessageTotal,
    ) {
        let published = &self.published;
        let Some(tenant) = published.tenant_over_limit(&self.registry, &self.queues[queue].shared)
        else {
            return;
        };
        let bytes = memory_bytes(incoming) + published.sizes.total() / EVICTION_DIVISOR;
        for (queue, kept_bytes) in published.sizes.plan_eviction(tenant, bytes) {
            // Evicting a message of a queue with many groups costs several steps.
            let mut steps = incoming.messages as usize + queen_types::limits::EXPIRE_STEP_MAX;
            while steps > 0
                && self.published.sizes.get(queue) > kept_bytes
                && let Some((_, ring)) = self.queues[queue].oldest(Evictable::Published)
            {
                self.evict_oldest(now, ring, Evictable::Published, &mut steps);
            }
            self.publish_oldest(queue);
        }
    }
}
