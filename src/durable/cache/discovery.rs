//! Cached state of *discovery* pops, which select queues by namespace or task instead of by name.
//!
//! `queue::subscribe` reads this state to choose a pop's queues. The rest of the cache reports new
//! queues and messages here, which signals the scheduler to plan the waiting pops again.
//!
//! A discovery holds a limited number of names, however many queues match. A *scan* reads them from
//! the database in pages. The first scan registers the group on every queue. If a queue that may
//! have messages does not fit in memory, a further scan follows, so every queue gets its turn. A pop
//! reports that nothing is available only when no scan is pending.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use hashbrown::HashMap;
use hashlink::LinkedHashSet;

use super::{Cache, CacheEntry, Load, QueueKey, Signal};
use crate::storage::{
    DISCOVERY_PAGE_QUEUES, DiscoveryLoad, DiscoveryRow, QueueName, QueuePosition, Selector,
};
use queen_types::TenantId;

/// Maximum length of a discovery's rotation. A scan may exceed it by one page.
const READY_QUEUES_MAX: usize = 8 * DISCOVERY_PAGE_QUEUES;

/// Identifies a cached [`Discovery`]. Keys are never reused.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) struct DiscoveryKey(u64);

/// One group's view of the queues that match one selector.
#[derive(Debug)]
pub(crate) struct Discovery {
    selector: Selector,
    /// Whether `row` has been read from the database, which the first page does.
    pub(crate) is_loaded: bool,
    /// `None` until the group first pops with this namespace and task.
    pub(crate) row: Option<DiscoveryRow>,
    /// Whether the stored row has the names that the selector permits. From then on, the group is
    /// registered on a matching queue when that is created or relabelled.
    pub(crate) is_recorded: bool,
    /// Matching queues on which the group may still have to register.
    pub(crate) unvisited: VecDeque<Arc<str>>,
    /// Matching queues that may have messages, in the order in which they are served.
    pub(crate) ready: LinkedHashSet<Arc<str>>,
    /// Where the scan in progress continues.
    scan_after: Option<QueuePosition>,
    is_first_scan: bool,
    /// A queue was left out of `ready` since the last scan began.
    needs_scan: bool,
    /// Serving a queue adds one, up to a page, and a scan subtracts one for each queue that it adds.
    turns: usize,
    /// Length of the longest name so far, for the memory accounting.
    name_bytes_max: usize,
}

impl Discovery {
    fn new(selector: Selector) -> Discovery {
        Discovery {
            scan_after: Some(QueuePosition::start_of(&selector)),
            selector,
            is_loaded: false,
            row: None,
            is_recorded: false,
            unvisited: VecDeque::new(),
            ready: LinkedHashSet::new(),
            is_first_scan: true,
            needs_scan: false,
            turns: 0,
            name_bytes_max: 0,
        }
    }

    /// Whether queues that are not in `ready` may have messages.
    pub(crate) fn has_pending_scan(&self) -> bool {
        self.needs_scan || self.scan_after.is_some()
    }

    /// Whether the group may still have to register on queues that matched at its first pop.
    pub(crate) fn is_registering(&self) -> bool {
        self.is_first_scan || !self.unvisited.is_empty()
    }

    /// Returns the page to load before the next pop, if any. Starts a scan if one is needed.
    pub(crate) fn next_page(&mut self, key: DiscoveryKey) -> Option<Load> {
        // Counting turns keeps queues that always have messages from stopping the scan.
        let is_due = self.is_first_scan
            || self.ready.len() < DISCOVERY_PAGE_QUEUES
            || (self.turns == DISCOVERY_PAGE_QUEUES && self.ready.len() <= READY_QUEUES_MAX);
        if !is_due || (self.is_loaded && !self.unvisited.is_empty()) {
            return None;
        }
        if self.scan_after.is_none() && std::mem::take(&mut self.needs_scan) {
            self.scan_after = Some(QueuePosition::start_of(&self.selector));
        }
        Some(Load::Discovery(key, self.selector.clone(), self.scan_after.clone()?))
    }

    fn add_page(&mut self, page: DiscoveryLoad) {
        if !self.is_loaded {
            self.is_loaded = true;
            self.row = page.row;
            self.is_recorded = page.is_recorded;
        }
        self.scan_after = page.queues.get(DISCOVERY_PAGE_QUEUES - 1).cloned();
        for QueuePosition { name, .. } in page.queues {
            if !self.selector.permits(&name) {
                continue;
            }
            self.name_bytes_max = self.name_bytes_max.max(name.len());
            if self.is_first_scan {
                self.unvisited.push_back(name);
            } else if self.ready.replace(name).is_none() {
                self.turns = self.turns.saturating_sub(1);
            }
        }
        self.is_first_scan &= self.scan_after.is_some();
    }

    /// Adds a queue that may have messages to the rotation, or leaves it to the next scan.
    pub(crate) fn mark_ready(&mut self, queue: &Arc<str>) {
        if self.ready.len() < READY_QUEUES_MAX {
            self.name_bytes_max = self.name_bytes_max.max(queue.len());
            self.ready.replace(queue.clone());
        } else if !self.ready.contains(queue) {
            self.needs_scan = true;
        }
    }

    /// Moves a queue to the end of the rotation or, if that is too long, to the next scan.
    pub(crate) fn rotate(&mut self, queue: &Arc<str>) {
        self.turns = DISCOVERY_PAGE_QUEUES.min(self.turns + 1);
        if self.ready.len() > READY_QUEUES_MAX {
            self.needs_scan |= self.ready.remove(queue);
        } else {
            self.ready.to_back(queue);
        }
    }

    fn memory_bytes(&self) -> usize {
        let names = self.unvisited.len() + self.ready.len();
        2 * size_of::<Discovery>() + (96 + self.name_bytes_max) * names
    }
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
            self.discoveries.keys.insert(selector.clone(), key);
            self.discoveries.entries.insert(key, Discovery::new(selector.clone()));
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

    pub(super) fn install_discovery_page(
        &mut self,
        key: DiscoveryKey,
        after: &QueuePosition,
        page: DiscoveryLoad,
    ) {
        if let Some(discovery) = self.discoveries.entries.get_mut(&key)
            && discovery.scan_after.as_ref() == Some(after)
        {
            discovery.add_page(page);
            self.charge_discovery(key);
        }
    }

    fn charge_discovery(&mut self, key: DiscoveryKey) {
        let bytes = self.discovery(key).memory_bytes();
        self.usage.charge(CacheEntry::Discovery(key), bytes);
    }

    /// Notifies a discovery, if it is still cached, that a queue may have messages.
    pub(super) fn notify_discovery(&mut self, key: DiscoveryKey, queue: &Arc<str>) {
        if let Some(discovery) = self.discoveries.entries.get_mut(&key)
            && discovery.selector.permits(queue)
        {
            discovery.mark_ready(queue);
            self.signals.push(Signal::Discovery(discovery.selector.clone()));
            self.charge_discovery(key);
        }
    }

    /// Notifies the discoveries that match a queue that was created or configured.
    pub(crate) fn announce_queue(&mut self, key: QueueKey) {
        let name = self.queue(key).name.clone();
        for discovery_key in self.matching_discoveries(key) {
            let discovery = self.discovery(discovery_key);
            // The first page may have been read already, and no stored row has registered the group.
            if !discovery.is_recorded && discovery.selector.permits(&name) {
                discovery.unvisited.push_back(name.clone());
            }
            self.notify_discovery(discovery_key, &name);
        }
    }

    /// Restores the subscriptions of a queue that was loaded. Every change notifies by itself, and
    /// waking the pops for a load would make them load and evict further queues without end.
    pub(super) fn subscribe_discoveries(&mut self, key: QueueKey) {
        let matching = self.matching_discoveries(key);
        self.queue_mut(key).subscribers.extend(matching);
    }

    fn matching_discoveries(&self, key: QueueKey) -> Vec<DiscoveryKey> {
        let Some(row) = self.queue(key).row.as_ref().filter(|_| !self.discoveries.keys.is_empty())
        else {
            return Vec::new();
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
        matching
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
