//! The groups whose pops by namespace or task match a queue that is about to be created or relabelled.
//!
//! `queue::subscribe` loads the list for the queue's future labels, and takes it to register the
//! groups. A list and its load are discarded when a discovery that affects them is stored or deleted.

use std::sync::Arc;

use hashbrown::HashMap;

use super::{Cache, Load, QueueKey};
use crate::storage::{MatchingGroup, QueueLabels};
use queen_types::TenantId;

#[derive(Debug)]
struct List {
    labels: QueueLabels,
    groups: Arc<[MatchingGroup]>,
}

/// At most one list for each cached queue.
#[derive(Debug, Default)]
pub(super) struct MatchingGroups {
    lists: HashMap<TenantId, HashMap<QueueKey, List>>,
}

impl MatchingGroups {
    fn get(&self, tenant: TenantId, key: QueueKey) -> Option<&List> {
        self.lists.get(&tenant)?.get(&key)
    }

    pub(super) fn groups(&self, tenant: TenantId, key: QueueKey) -> &[MatchingGroup] {
        self.get(tenant, key).map_or(&[], |list| &list.groups)
    }

    pub(super) fn memory_bytes(&self, tenant: TenantId, key: QueueKey) -> usize {
        let groups = self.groups(tenant, key).iter();
        groups.map(|group| 2 * size_of::<MatchingGroup>() + group.name.len()).sum()
    }

    pub(super) fn remove(&mut self, tenant: TenantId, key: QueueKey) {
        self.edit(tenant, |lists| _ = lists.remove(&key));
    }

    fn edit(&mut self, tenant: TenantId, change: impl FnOnce(&mut HashMap<QueueKey, List>)) {
        if let Some(lists) = self.lists.get_mut(&tenant) {
            change(lists);
            if lists.is_empty() {
                self.lists.remove(&tenant);
            }
        }
    }
}

impl Cache {
    /// Returns `None` if the list for these labels must be loaded.
    pub(crate) fn find_matching_groups(
        &self,
        key: QueueKey,
        labels: &QueueLabels,
    ) -> Option<Arc<[MatchingGroup]>> {
        // Every discovery has a namespace or a task.
        if labels.namespace.is_empty() && labels.task.is_empty() {
            return Some(Arc::default());
        }
        let list = self.matching_groups.get(labels.queue.tenant, key)?;
        (list.labels == *labels).then(|| list.groups.clone())
    }

    pub(super) fn install_matching_groups(
        &mut self,
        key: QueueKey,
        labels: QueueLabels,
        groups: Vec<MatchingGroup>,
    ) {
        if self.queues.contains_key(&key) {
            let lists = self.matching_groups.lists.entry(labels.queue.tenant).or_default();
            lists.insert(key, List { labels, groups: groups.into() });
            self.charge_queue(key);
        }
    }

    /// Drops a queue's list once its groups are registered.
    pub(crate) fn remove_matching_groups(&mut self, key: QueueKey) {
        self.matching_groups.remove(self.queue(key).tenant, key);
        self.charge_queue(key);
    }

    /// Discards a tenant's outdated lists, and their loads. Sparing the others keeps a series of
    /// first pops from delaying the creation of unrelated queues.
    pub(crate) fn invalidate_matching_groups(
        &mut self,
        tenant: TenantId,
        is_outdated: impl Fn(&QueueLabels) -> bool,
    ) {
        self.matching_groups
            .edit(tenant, |lists| lists.retain(|_, list| !is_outdated(&list.labels)));
        self.loads_in_flight.retain(|load, _| match load {
            Load::MatchingGroups(_, labels) => {
                labels.queue.tenant != tenant || !is_outdated(labels)
            }
            _ => true,
        });
    }
}
