//! Tracks when consumers last used each queue that is configured to be deleted when unused.
//!
//! The times are kept only in memory, so a new leader restarts every queue's idle period. They
//! survive the eviction of a queue from the cache.
//!
//! The scheduler records each pop that ends, and the planner each queue that it saves and each
//! lease that it ends. `expiry::unused` reads the times when the queue's expiry check is due.

use hashbrown::HashMap;

use super::{Cache, QueueKey};
use crate::status::PopSource;
use crate::storage::QueueRow;
use crate::types::PopTarget;
use queen_types::TenantId;

/// Maximum number of namespace and task pairs to track. Clients choose them, so a bound is needed.
const LABELS_MAX: usize = 4_096;

#[derive(Debug, Default)]
pub(crate) struct Activity {
    /// When tracking started or restarted. Every queue counts as used at this time.
    since_us: Option<i64>,
    now_us: i64,
    pops_paused: bool,
    /// Time of last use, by queue id. The entry is removed once the queue is gone or can no longer
    /// expire.
    pub(crate) queues: HashMap<i64, i64>,
    /// Time of the last pop that selected queues by each namespace and task.
    labels: HashMap<PopSource, i64>,
}

impl Activity {
    pub(crate) fn set_time(&mut self, now_us: i64) {
        self.since_us.get_or_insert(now_us);
        self.now_us = now_us;
    }

    /// Consumers cannot use a queue while pops are paused, so idle periods restart afterwards.
    pub(crate) fn set_pops_paused(&mut self, paused: bool) {
        if std::mem::replace(&mut self.pops_paused, paused) || paused {
            self.since_us = None;
        }
    }

    fn record_discovery(&mut self, labels: PopSource) {
        if self.labels.len() == LABELS_MAX {
            self.labels.clear();
            self.since_us = Some(self.now_us);
        }
        self.labels.insert(labels, self.now_us);
    }

    pub(crate) fn last_used_us(&self, queue: &QueueRow) -> i64 {
        let discoveries =
            sources_of(queue).into_iter().filter_map(|source| self.labels.get(&source));
        discoveries
            .chain(self.queues.get(&queue.id))
            .copied()
            .fold(self.since_us.unwrap_or(0), i64::max)
    }
}

/// The ways in which a pop can name a queue.
pub(crate) fn sources_of(queue: &QueueRow) -> [PopSource; 4] {
    let labels = |namespace: &str, task: &str| {
        PopSource::Labels(queue.tenant, namespace.into(), task.into())
    };
    [
        PopSource::Queue(queue.tenant, (*queue.name).into()),
        labels(&queue.namespace, &queue.task),
        labels(&queue.namespace, ""),
        labels("", &queue.task),
    ]
}

impl Cache {
    pub(crate) fn record_pop(&mut self, tenant: TenantId, target: &PopTarget) {
        match target {
            PopTarget::Queue(queue) | PopTarget::Partition { queue, .. } => {
                if let Some(key) = self.find_queue(tenant, queue) {
                    self.record_use(key);
                }
            }
            PopTarget::Discovery { namespace, task, .. } => {
                let [namespace, task] =
                    [namespace, task].map(|label| label.as_deref().unwrap_or("").into());
                self.activity.record_discovery(PopSource::Labels(tenant, namespace, task));
            }
        }
    }

    /// Removes the entry of a deleted queue, whose expiry check may never run.
    pub(crate) fn forget_use(&mut self, tenant: TenantId, queue: &str) {
        if let Some(key) = self.queue_key(tenant, queue)
            && let Some(row) = &self.queues[&key].row
        {
            self.activity.queues.remove(&row.id);
        }
    }

    pub(crate) fn record_use(&mut self, key: QueueKey) {
        if let Some(row) =
            self.queues[&key].row.as_ref().filter(|row| row.options.expires_ms().is_some())
        {
            self.activity.queues.insert(row.id, self.activity.now_us);
        }
    }
}
