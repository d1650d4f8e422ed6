//! The state of a topic that all cores read. It is the extension of the topic's queue.

use std::sync::atomic::{AtomicU64, Ordering};

use arc_swap::ArcSwap;

use crate::types::Destination;
use queen_ephemeral::registry::SharedQueue;
use queen_metrics::{QueueTraffic, TopicTraffic};

#[derive(Debug, Default)]
pub struct SharedTopic {
    /// The logs that receive the topic's messages. Only the home shard changes this and `subscribers`.
    pub(crate) destinations: ArcSwap<Vec<Destination>>,
    pub(crate) subscribers: AtomicU64,
    /// The part of the published messages that end users have sent.
    pub(crate) user_publishes: AtomicU64,
    /// The fields of [`TopicTraffic`].
    totals: [AtomicU64; 4],
}

impl SharedTopic {
    #[inline]
    pub(crate) fn of(queue: &SharedQueue) -> &SharedTopic {
        queue.extension().get_or_init(SharedTopic::default)
    }

    #[inline]
    pub(crate) fn count(&self, TopicTraffic { published, delivered, gaps, lost }: TopicTraffic) {
        for (total, count) in self.totals.iter().zip([published, delivered, gaps, lost]) {
            if count > 0 {
                total.fetch_add(count, Ordering::Relaxed);
            }
        }
    }

    /// Completes the traffic of the topic's queue.
    pub fn add_to(&self, traffic: &mut QueueTraffic) {
        let [published, delivered, gaps, lost] =
            self.totals.each_ref().map(|it| it.load(Ordering::Relaxed));
        traffic.topic = TopicTraffic { published, delivered, gaps, lost };
        traffic.subscribers = self.subscribers.load(Ordering::Relaxed);
        traffic.consumers += traffic.subscribers;
    }

    pub fn user_publishes(&self) -> u64 {
        self.user_publishes.load(Ordering::Relaxed)
    }
}
