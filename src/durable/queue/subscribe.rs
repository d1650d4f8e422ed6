//! Registers a consumer group on its first pop, and finds the queues of a *discovery* pop: one that
//! selects its queues by namespace or task instead of by name.
//!
//! `pop` calls [`Planner::register_group`] or [`Planner::select_by_discovery`] first, and then
//! selects messages from each queue. If a worker must register the group, the pop is planned again
//! afterwards. `create` registers a discovery's group on the queues that match later.

use std::sync::Arc;

use super::planner::{Blocked, Plan, Planner, collect_all};
use super::pop::Selection;
use super::task::{StepOutcome, Task, TaskKind};
use crate::admin::LockScope;
use crate::cache::{DiscoveryKey, PartitionRef, QueueKey};
use crate::queue_meter::ConsumerEvent;
use crate::storage::{
    CheckSubject, CursorState, DiscoveryRow, GroupOptions, NewDiscovery, NewGroup, Selector,
};
use crate::types::{Pop, PopTarget, QUEUE_MODE_GROUP, StartPosition};
use queen_types::{RequestError, TenantId};

/// Maximum number of cursors (one per partition) that a registration writes as part of a batch. A
/// worker handles larger queues.
const INLINE_CURSORS_MAX: usize = 256;
/// Maximum number of queues that a discovery pop examines per planning attempt. Each is loaded
/// with all its groups, which can take 3 MiB.
const DISCOVERY_STEP_QUEUES: usize = if cfg!(test) { 4 } else { 64 };

/// The result of registering a discovery's group on a queue.
enum Joined {
    /// The queue, and the group's id in it.
    Group(QueueKey, i64),
    /// The queue no longer matches.
    Unmatched,
    Rejected(RequestError),
}

/// The parameters that identify a discovery; `None` for other pops.
pub(crate) fn selector_of(tenant: TenantId, pop: &Pop) -> Option<Selector> {
    let PopTarget::Discovery { namespace, task, permitted } = &pop.target else {
        return None;
    };
    let [namespace, task] = [namespace, task].map(|name| name.as_deref().unwrap_or(""));
    Some(Selector {
        permitted: permitted.clone(),
        ..Selector::new(tenant, namespace, task, &pop.group)
    })
}

/// The start position of a discovery's group in a queue that was created after its first pop. Every
/// message there is new to the group.
pub(super) fn start_in_newer_queue(start: StartPosition) -> StartPosition {
    if start == StartPosition::New { StartPosition::All } else { start }
}

/// Stores a group with its start position in every partition.
fn registration_task(group: NewGroup) -> Task {
    let scope = LockScope::Cursors {
        queue: group.queue.name.clone(),
        group: group.name.clone(),
        partition: None,
    };
    Task::new(TaskKind::Write, scope, move |store| {
        store.register_group(&group)?;
        let group = group.clone();
        Ok(StepOutcome::resume(move |cache, _| cache.note_group_registered(&group)))
    })
}

impl Planner<'_> {
    pub(super) fn start_position(&self, pop: &Pop) -> StartPosition {
        match &*pop.group {
            QUEUE_MODE_GROUP => StartPosition::All,
            _ => pop.start.unwrap_or(self.settings.default_start),
        }
    }

    /// Returns a group's id, registering the group at `start` if it is new to the queue. Fails
    /// if the queue has too many groups.
    pub(super) fn register_group(
        &mut self,
        key: QueueKey,
        pop: &Pop,
        start: StartPosition,
    ) -> Plan<Result<i64, RequestError>> {
        if let Some(id) = self.group(key, &pop.group)? {
            return Ok(Ok(id));
        }
        self.create_queue_if_expiring(key)?;
        let options = GroupOptions { start, conflation: pop.conflation == Some(true) };
        self.register_with_options(key, &pop.group, options)
    }

    /// Like [`Self::register_group`], but creates no queue.
    pub(super) fn register_with_options(
        &mut self,
        key: QueueKey,
        name: &str,
        options: GroupOptions,
    ) -> Plan<Result<i64, RequestError>> {
        if let Some(id) = self.group(key, name)? {
            return Ok(Ok(id));
        }
        if let Err(error) = self.cache.queue(key).admit_group(name) {
            return Ok(Err(error));
        }
        let start = options.start;
        // A group that starts in the past makes consumed messages pending again, which affects
        // their expiry. Without other groups, no message has been consumed.
        if start != StartPosition::New && !self.cache.queue(key).group_ids.is_empty() {
            self.prepare_rewind(key, true);
        } else if matches!(start, StartPosition::At(_)) && self.options(key).has_message_ttl {
            // The group may start between expired messages. The check counts those after it.
            let subject = CheckSubject::RewoundPartitions { after: "".into() };
            self.schedule_check(key, subject, self.now_us);
        }
        let group = self.new_group(key, name, options);
        let id = group.id;
        let queue = self.cache.queue(key);
        let is_small = queue.is_complete && queue.partitions.len() <= INLINE_CURSORS_MAX;
        let ends: Vec<(i64, i64)> = match start {
            // A group without cursors starts at the oldest message.
            StartPosition::All => Vec::new(),
            StartPosition::New if is_small => {
                queue.partitions.iter().map(|(&id, one)| (id, one.next_offset)).collect()
            }
            StartPosition::New | StartPosition::At(_) => {
                let is_first_task = self.needs.task.is_none();
                let blocked = self.spawn(registration_task(group));
                if start == StartPosition::New && is_first_task && self.needs.task.is_some() {
                    // The set collects the pushes that arrive during the task.
                    self.cache.queue_mut(key).insert_empty_ready_set(id);
                }
                return blocked;
            }
        };
        self.save_group(key, group);
        self.batch.work += ends.len();
        for (partition_id, end) in ends {
            let partition = PartitionRef { queue: key, id: partition_id };
            self.move_cursor(partition.cursor(id), CursorState::at(end));
        }
        Ok(Ok(id))
    }

    pub(super) fn new_group(
        &mut self,
        key: QueueKey,
        name: &str,
        options: GroupOptions,
    ) -> NewGroup {
        NewGroup {
            id: self.cache.allocate_id(),
            queue: self.cache.queue(key).qualified_name(),
            name: name.into(),
            start: options.start,
            conflation: options.conflation,
            created_us: self.now_us,
        }
    }

    /// Adds a group without cursors to the cache and to the batch's writes.
    pub(super) fn save_group(&mut self, key: QueueKey, group: NewGroup) {
        self.cache.insert_group(key, &group);
        self.batch.writes.groups.push(group);
        self.batch.work += 1;
    }

    /// Selects from the matching queues in rotation. Queues found empty are not examined again
    /// until they signal a change.
    pub(super) fn select_by_discovery(&mut self, pop: &Pop, selection: &mut Selection) -> Plan<()> {
        let key = self.open_discovery(pop)?;
        let labels = selector_of(self.tenant, pop).map(|one| (one.namespace, one.task));
        selection.other_ready = self.cache.discovery(key).ready.len().saturating_sub(1);
        let mut kept = 0;
        let mut examined = 0;
        let mut lock_holder = None;
        let mut has_removed = false;
        let mut rejecting = Vec::new();
        while !selection.is_complete()
            && let Some(name) = self.cache.discovery(key).ready.iter().nth(kept).cloned()
        {
            examined += 1;
            if examined > DISCOVERY_STEP_QUEUES {
                selection.is_partial = true;
                break;
            }
            if let Some(holder) = self.locks.queue_holder(self.tenant, &name) {
                lock_holder = Some(holder);
                kept += 1;
                continue;
            }
            let is_ready = match self.join_queue(key, &name, pop) {
                Ok(Joined::Group(queue, group_id)) => {
                    let consumers = &mut self.events(queue).consumers;
                    consumers.push(ConsumerEvent::Polled { group_id });
                    consumers.extend(labels.clone().map(ConsumerEvent::Discovered));
                    let is_ready = self.select_from_queue(queue, group_id, selection);
                    // A signal ends the subscription, and selecting signals if it moves a cursor.
                    self.cache.queue_mut(queue).subscribers.insert(key);
                    is_ready
                }
                Ok(Joined::Unmatched) => false,
                // It stays ready, so that the error is reported instead of an empty queue.
                Ok(Joined::Rejected(error)) => {
                    selection.rejection = Some(error);
                    rejecting.push(name.clone());
                    true
                }
                Err(Blocked) => {
                    selection.is_blocked = true;
                    true
                }
            };
            if is_ready {
                kept += 1;
            } else {
                self.cache.discovery(key).ready.remove(&name);
                has_removed = true;
            }
        }
        let discovery = self.cache.discovery(key);
        if !selection.is_blocked {
            rejecting.iter().for_each(|name| discovery.rotate(name));
        }
        selection.is_partial |= discovery.has_pending_scan();
        // While the search eliminates queues, it may still find messages.
        if selection.is_partial && has_removed {
            selection.rejection = None;
        }
        self.wait_for(lock_holder.filter(|_| selection.is_empty() && !selection.is_blocked))
    }

    /// Continues a discovery's scan. The first registers its group on every matching queue.
    fn open_discovery(&mut self, pop: &Pop) -> Plan<DiscoveryKey> {
        let selector = selector_of(self.tenant, pop).expect("the pop is a discovery");
        self.wait_for(self.locks.group_holder(self.tenant, &pop.group))?;
        let key = self.cache.discovery_key(&selector);
        let discovery = self.cache.discovery(key);
        if discovery.is_loaded && !std::mem::replace(&mut discovery.is_recorded, true) {
            let first_pop = DiscoveryRow { since_us: self.now_us, excepted: Vec::new() };
            discovery.row.get_or_insert(first_pop);
            self.record_discovery(selector, pop);
        }
        let discovery = self.cache.discovery(key);
        if let Some(page) = discovery.next_page(key) {
            return self.load(page);
        }
        let names: Vec<Arc<str>> =
            discovery.unvisited.iter().take(DISCOVERY_STEP_QUEUES).cloned().collect();
        collect_all(names.iter().map(|name| {
            if self.batch.is_full() { Err(Blocked) } else { self.join_queue(key, name, pop) }
        }))?;
        let discovery = self.cache.discovery(key);
        discovery.unvisited.drain(..names.len());
        names.iter().for_each(|name| discovery.mark_ready(name));
        if discovery.is_registering() { Err(Blocked) } else { Ok(key) }
    }

    fn record_discovery(&mut self, selector: Selector, pop: &Pop) {
        self.cache.invalidate_matching_groups(self.tenant, |labels| {
            selector.selects(&labels.queue.name, &labels.namespace, &labels.task)
        });
        let conflation = pop.conflation == Some(true);
        let options = GroupOptions { start: self.start_position(pop), conflation };
        self.batch.writes.discoveries.push(NewDiscovery {
            selector,
            since_us: self.now_us,
            options,
        });
    }

    /// Registers the group on a queue if it still matches.
    fn join_queue(&mut self, key: DiscoveryKey, name: &str, pop: &Pop) -> Plan<Joined> {
        let queue = self.queue(name)?;
        let Some(is_newer) = self.cache.match_discovery(key, queue) else {
            return Ok(Joined::Unmatched);
        };
        let start = self.start_position(pop);
        let start = if is_newer { start_in_newer_queue(start) } else { start };
        let registered = self.register_group(queue, pop, start)?;
        Ok(registered.map_or_else(Joined::Rejected, |group_id| Joined::Group(queue, group_id)))
    }

    /// Moves a queue that a discovery pop has served to the end of the rotation.
    pub(super) fn rotate_discovery(&mut self, pop: &Pop, queue: QueueKey) {
        if let Some(selector) = selector_of(self.tenant, pop) {
            let key = self.cache.discovery_key(&selector);
            let name = self.cache.queue(queue).name.clone();
            self.cache.discovery(key).rotate(&name);
        }
    }
}
