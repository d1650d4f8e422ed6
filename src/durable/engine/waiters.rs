//! An index of the long polls that wait for messages. When the cache reports new messages with a
//! [`Signal`], only the pops that could receive them are woken.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use hashbrown::{HashMap, HashSet};

use crate::cache::Signal;
use crate::queue::subscribe::selector_of;
use crate::queue::task::Ticket;
use crate::status::{PopSource, WaitingPops};
use crate::storage::{QueueName, Selector};
use crate::types::{Pop, PopTarget};
use queen_types::TenantId;

/// Pops with the same key compete for the same messages.
#[derive(Clone, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
enum Key {
    Queue {
        queue: QueueName,
        partition: Option<Arc<str>>,
        group: Arc<str>,
    },
    /// Pops that select queues by namespace or task.
    Discovery(Selector),
}

/// The waiting pops. A signal wakes the oldest pop of each key, and that pop wakes the next unless
/// it finds no messages.
#[derive(Debug, Default)]
pub(super) struct Waiters {
    by_key: BTreeMap<Key, BTreeSet<Ticket>>,
    keys: HashMap<Ticket, Key>,
    counts: Arc<WaitingPops>,
}

impl Key {
    fn of(tenant: TenantId, pop: &Pop) -> Key {
        let named = |queue: &str, partition: Option<&str>| Key::Queue {
            queue: QueueName { tenant, name: queue.into() },
            partition: partition.map(Arc::from),
            group: (*pop.group).into(),
        };
        match &pop.target {
            PopTarget::Queue(queue) => named(queue, None),
            PopTarget::Partition { queue, partition } => named(queue, Some(partition)),
            PopTarget::Discovery { .. } => {
                Key::Discovery(selector_of(tenant, pop).expect("the pop is a discovery"))
            }
        }
    }

    fn source(&self) -> PopSource {
        match self.clone() {
            Key::Queue { queue, .. } => PopSource::Queue(queue.tenant, queue.name),
            Key::Discovery(selector) => {
                PopSource::Labels(selector.tenant, selector.namespace, selector.task)
            }
        }
    }
}

impl Waiters {
    pub(super) fn new(counts: Arc<WaitingPops>) -> Waiters {
        Waiters { counts, ..Waiters::default() }
    }

    pub(super) fn len(&self) -> usize {
        self.keys.len()
    }

    pub(super) fn insert(&mut self, ticket: Ticket, tenant: TenantId, pop: &Pop) {
        self.keys.entry(ticket).or_insert_with(|| {
            let key = Key::of(tenant, pop);
            self.counts.add(key.source(), 1);
            self.by_key.entry(key.clone()).or_default().insert(ticket);
            key
        });
    }

    /// Whether a pop with the same key is waiting.
    pub(super) fn has_competitor(&self, tenant: TenantId, pop: &Pop) -> bool {
        self.by_key.contains_key(&Key::of(tenant, pop))
    }

    /// The next pop with the same key.
    pub(super) fn successor(&self, ticket: Ticket) -> Option<Ticket> {
        self.by_key[self.keys.get(&ticket)?].range(ticket + 1..).next().copied()
    }

    pub(super) fn remove(&mut self, ticket: Ticket) {
        if let Some(key) = self.keys.remove(&ticket) {
            let tickets = self.by_key.get_mut(&key).expect("both maps have the pop");
            tickets.remove(&ticket);
            self.counts.add(key.source(), -1);
            if tickets.is_empty() {
                self.by_key.remove(&key);
            }
        }
    }

    /// The oldest pop of each key that the signals concern.
    pub(super) fn matching(&self, signals: impl Iterator<Item = Signal>) -> Vec<Ticket> {
        if self.keys.is_empty() {
            return Vec::new();
        }
        // A push signals each of its partitions, which would visit the queue's groups every time.
        let mut visited = HashSet::new();
        signals.flat_map(|signal| self.matching_one(signal, &mut visited)).collect()
    }

    /// Skips the ranges of keys that are in `visited`, and adds the others to it.
    fn matching_one(&self, signal: Signal, visited: &mut HashSet<(Key, bool)>) -> Vec<Ticket> {
        let (queue, partition, group) = match signal {
            Signal::Queue { queue, partition, group } => (queue, partition, group),
            Signal::Discovery(selector) => {
                let tickets = self.by_key.get(&Key::Discovery(selector));
                return Vec::from_iter(tickets.and_then(BTreeSet::first).copied());
            }
        };
        let is_queue_wide = partition.is_none();
        let group = group.filter(|_| !is_queue_wide);
        let mut oldest = Vec::new();
        // Pops that name no partition, then pops that name this one.
        for partition in [None].into_iter().chain(partition.map(Some)) {
            let first = Key::Queue {
                queue: queue.clone(),
                partition: partition.clone(),
                group: group.clone().unwrap_or_default(),
            };
            let range = (first, is_queue_wide);
            if visited.contains(&range) {
                continue;
            }
            let found_before = oldest.len();
            let keys = self.by_key.range(&range.0..).take_while(|(key, _)| {
                matches!(key, Key::Queue { queue: q, partition: p, group: g }
                    if *q == queue
                        && (is_queue_wide || *p == partition)
                        && group.as_ref().is_none_or(|group| g == group))
            });
            oldest.extend(keys.filter_map(|(_, tickets)| tickets.first()));
            visited.extend((oldest.len() > found_before + 1).then_some(range));
        }
        oldest
    }
}
