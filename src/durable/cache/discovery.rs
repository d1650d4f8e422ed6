//! Cached state of *discovery* pops, which select queues by namespace or task instead of by name.
//!
//! `queue::subscribe` reads this state to choose a pop's queues. The rest of the cache reports new
//! queues and messages here, which signals the scheduler to plan the waiting pops again.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use hashbrown::HashMap;
use hashlink::LinkedHashSet;

use super::{Cache, CacheEntry, QueueKey, Signal};
use crate::storage::{DiscoveryRow, QueueName, Selector};
use queen_types::TenantId;

/// Identifies a cached [`Discovery`]. Keys are never reused.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) struct DiscoveryKey(u64);

/// One group's view of the queues that match one selector.
#[derive(Debug)]
pub(crate) struct Discovery {
    pub(crate) selector: Selector,
    pub(crate) is_loaded: bool,
    /// `None` until the group first pops with this selector in subscription mode `new`.
    pub(crate) row: Option<DiscoveryRow>,
    /// Matching queues on which the group may still have to register.
    pub(crate) unvisited: VecDeque<Arc<str>>,
    /// Matching queues that may have messages, in the order in which they are served.
    pub(crate) ready: LinkedHashSet<Arc<str>>,
}

#[derive(Debug, Default)]
pub(super) struct Discoveries {
    pub(super) entries: HashMap<DiscoveryKey, Discovery>,
    keys: BTreeMap<Selector, DiscoveryKey>,
}

impl Cache {
    /// Finds or adds a discovery. It exists before it is loaded, so that it also learns of the
    /// queues that are created during the load.
    pub(crate) fn discovery_key(&mut self, selector: &Selector) -> DiscoveryKey {
        let key = self.discoveries.keys.get(selector).copied().unwrap_or_else(|| {
            let key = DiscoveryKey(self.next_key());
            let discovery = Discovery {
                selector: selector.clone(),
                is_loaded: false,
                row: None,
                unvisited: VecDeque::new(),
                ready: LinkedHashSet::new(),
            };
            self.discoveries.keys.insert(selector.clone(), key);
            self.discoveries.entries.insert(key, discovery);
            key
        });
        self.charge_discovery(key);
        self.usage.assign(CacheEntry::Discovery(key), selector.tenant);
        self.usage.touch(CacheEntry::Discovery(key));
        key
    }

    pub(crate) fn discovery(&mut self, key: DiscoveryKey) -> &mut Discovery {
        self.discoveries.entries.get_mut(&key).expect("the discovery is cached")
    }

    /// If a queue matches a discovery, returns whether it was created after the group's first pop.
    pub(crate) fn match_discovery(&self, key: DiscoveryKey, queue: QueueKey) -> Option<bool> {
        let Discovery { selector, row, .. } = &self.discoveries.entries[&key];
        let queue = self.queue(queue).row.as_ref().filter(|queue| selector.matches(queue))?;
        Some(row.as_ref().is_some_and(|row| {
            queue.created_us >= row.since_us && !row.excepted.contains(&queue.id)
        }))
    }

    fn charge_discovery(&mut self, key: DiscoveryKey) {
        let Discovery { unvisited, ready, .. } = self.discovery(key);
        let bytes = 2 * size_of::<Discovery>() + 96 * (unvisited.len() + ready.len());
        self.usage.charge(CacheEntry::Discovery(key), bytes);
    }

    /// Notifies a discovery, if it is still cached, that a queue may have messages.
    pub(super) fn notify_discovery(&mut self, key: DiscoveryKey, queue: &Arc<str>) {
        if let Some(discovery) = self.discoveries.entries.get_mut(&key)
            && discovery.selector.permits(queue)
        {
            discovery.ready.replace(queue.clone());
            self.signals.push(Signal::Discovery(discovery.selector.clone()));
            self.charge_discovery(key);
        }
    }

    /// Notifies the discoveries that match a queue that was loaded, created or configured.
    pub(crate) fn announce_queue(&mut self, key: QueueKey) {
        let queue = &self.queues[&key];
        let Some(row) = queue.row.as_ref().filter(|_| !self.discoveries.keys.is_empty()) else {
            return;
        };
        let namespace = &*row.namespace;
        let task = &*row.task;
        let mut matching = Vec::new();
        for (namespace, task) in [(namespace, task), (namespace, ""), ("", task)] {
            let first = Selector::new(row.tenant, namespace, task, "");
            let all_groups = self.discoveries.keys.range(&first..).take_while(|(other, _)| {
                (other.tenant, &*other.namespace, &*other.task) == (row.tenant, namespace, task)
            });
            matching.extend(all_groups.map(|(_, key)| *key));
        }
        let name = queue.name.clone();
        for discovery in matching {
            self.notify_discovery(discovery, &name);
        }
    }

    /// Notifies all of the tenant's discoveries, because the queue's namespace is not known.
    pub(super) fn announce_uncached_queue(&mut self, queue: &QueueName) {
        let keys = self.discoveries.keys.range(Selector::new(queue.tenant, "", "", "")..);
        let keys = keys.take_while(|(selector, _)| selector.tenant == queue.tenant);
        for key in keys.map(|(_, key)| *key).collect::<Vec<_>>() {
            self.notify_discovery(key, &queue.name);
        }
    }

    pub(super) fn remove_discovery(&mut self, key: DiscoveryKey) {
        self.usage.remove(CacheEntry::Discovery(key));
        if let Some(discovery) = self.discoveries.entries.remove(&key) {
            self.discoveries.keys.remove(&discovery.selector);
            self.signals.push(Signal::Discovery(discovery.selector));
        }
    }

    pub(super) fn remove_discoveries_of(&mut self, tenant: TenantId, group: &str) {
        let keys = self.discoveries.keys.range(Selector::new(tenant, "", "", "")..);
        let keys = keys.take_while(|(selector, _)| selector.tenant == tenant);
        let keys = keys.filter(|(selector, _)| *selector.group == *group);
        for key in keys.map(|(_, key)| *key).collect::<Vec<_>>() {
            self.remove_discovery(key);
        }
    }
}
