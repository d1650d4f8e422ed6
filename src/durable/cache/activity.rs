//! Tracks when consumers last used each queue that is configured to be deleted when unused.
//!
//! The times are kept only in memory, so a new leader restarts every queue's idle period. They
//! survive the eviction of a queue from the cache.
//!
//! The scheduler records each pop that ends, and the planner each queue that it saves and each
//! lease that it ends. `expiry::unused` reads the times when the queue's expiry check is due.

use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};

use hashbrown::HashMap;

use super::{Cache, QueueKey};
use crate::status::PopSource;
use crate::storage::QueueRow;
use crate::types::PopTarget;
use queen_types::TenantId;

/// Maximum number of namespace and task pairs to track per tenant. Clients choose them, so a bound
/// is needed.
const TENANT_LABELS_MAX: usize = 4_096;
/// Maximum number of pairs in total. At this limit, the tenant that has the most loses its pairs.
const LABELS_MAX: usize = 64 * TENANT_LABELS_MAX;
/// Maximum number of tenants to track. A further one restarts tracking for all.
const TENANTS_MAX: usize = 16_384;

/// One tenant's pops by namespace or task.
#[derive(Debug, Default)]
struct LabelUse {
    /// When `popped_us` was last discarded. Every queue of the tenant counts as used at this time.
    since_us: i64,
    /// Time of the last pop, by the hash of its namespace and task. A collision only delays the
    /// deletion of a queue.
    popped_us: HashMap<u64, i64>,
}

impl LabelUse {
    /// Discards the times, and returns their number.
    fn restart(&mut self, now_us: i64) -> usize {
        self.since_us = now_us;
        std::mem::take(&mut self.popped_us).len()
    }
}

fn hash_of(source: &PopSource) -> u64 {
    BuildHasherDefault::<DefaultHasher>::default().hash_one(source)
}

#[derive(Debug, Default)]
pub(crate) struct Activity {
    /// When tracking started or restarted. Every queue counts as used at this time.
    since_us: Option<i64>,
    now_us: i64,
    pops_paused: bool,
    /// Time of last use, by queue id. The entry is removed once the queue is gone or can no longer
    /// expire.
    pub(crate) queues: HashMap<i64, i64>,
    labels: HashMap<TenantId, LabelUse>,
    /// The number of times in all of `labels`.
    label_count: usize,
}

impl Activity {
    pub(crate) fn set_time(&mut self, now_us: i64) {
        self.since_us.get_or_insert(now_us);
        self.now_us = now_us;
    }

    pub(crate) fn pops_paused(&self) -> bool {
        self.pops_paused
    }

    /// Consumers cannot use a queue while pops are paused, so idle periods restart afterwards.
    pub(crate) fn set_pops_paused(&mut self, paused: bool) {
        if std::mem::replace(&mut self.pops_paused, paused) || paused {
            self.since_us = None;
        }
    }

    fn record_discovery(&mut self, tenant: TenantId, labels: &PopSource) {
        if self.labels.len() == TENANTS_MAX && !self.labels.contains_key(&tenant) {
            self.labels.clear();
            self.label_count = 0;
            self.since_us = Some(self.now_us);
        }
        let own = self.labels.entry(tenant).or_default();
        if own.popped_us.insert(hash_of(labels), self.now_us).is_none() {
            self.label_count += 1;
        }
        if own.popped_us.len() > TENANT_LABELS_MAX {
            self.label_count -= own.restart(self.now_us);
        } else if self.label_count > LABELS_MAX
            && let Some(largest) = self.labels.values_mut().max_by_key(|one| one.popped_us.len())
        {
            self.label_count -= largest.restart(self.now_us);
        }
    }

    pub(crate) fn last_used_us(&self, queue: &QueueRow) -> i64 {
        let discovered_us = self.labels.get(&queue.tenant).map(|own| {
            let hashes = sources_of(queue).map(|source| hash_of(&source));
            let times = hashes.iter().filter_map(|hash| own.popped_us.get(hash));
            times.copied().fold(own.since_us, i64::max)
        });
        let times = [self.since_us, discovered_us, self.queues.get(&queue.id).copied()];
        times.into_iter().flatten().max().unwrap_or(0)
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
                self.activity.record_discovery(tenant, &PopSource::Labels(tenant, namespace, task));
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
