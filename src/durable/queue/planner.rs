//! Plans one request: computes its reply from the engine's cache and adds its writes to the pending
//! batch, without I/O. This file has the lookups of queues, partitions and cursors (a consumer
//! group's position in a partition) that all operations share.
//!
//! Every operation first *validates*, which may find data missing, and then *applies*, which cannot
//! fail. A request that is [`Blocked`] in the first phase has changed nothing that its client can
//! observe, and is planned again from the start when the data has arrived. Validation continues
//! past the first miss (see [`collect_all`]), so that all misses are fetched together.

use std::sync::Arc;

use super::batch::{IdGenerator, PendingBatch};
use super::task::{Locks, Scratch, StepOutcome, Task, TaskKind, Ticket};
use crate::admin::LockScope;
use crate::cache::autopilot::Remainder;
use crate::cache::{
    Cache, CacheEntry, CacheLimits, CursorRef, JOB_CURSORS_MAX, Load, PartitionRef, QueueKey,
};
use crate::meter::Traffic;
use crate::queue_meter::{ConsumerEvent, QueueEvents};
use crate::status::{SpooledPartitions, WaitingPops};
use crate::storage::cipher::PayloadCipher;
use crate::storage::{
    CheckSubject, CursorRead, CursorState, NewPartition, PartitionLookup, QueueName, QueueRow,
    Store, Timer,
};
use crate::types::{ExpiredCounts, QueueOptions, StartPosition};
use queen_postgres::DbError;
use queen_types::{BufferBudget, PeerSlot, QueueClass, StateLimits, TenantId, log_group_of_id};

/// Broker settings that apply to all durable queues.
#[derive(Clone, Debug)]
pub struct DurableSettings {
    pub cipher: PayloadCipher,
    /// Where a new group starts unless its pop says otherwise.
    pub default_start: StartPosition,
    /// A pop delivers at most this many stored bytes, but always at least one message.
    pub pop_max_bytes: usize,
    /// The memory budget for responses. It is checked before a request changes anything, because a
    /// commit cannot be undone.
    pub responses: BufferBudget,
    pub cache: CacheLimits,
    /// Whether clients identify their tenant, so that shared limits must be divided fairly.
    pub has_tenancy: bool,
    /// Limits on KV and timers.
    pub state: StateLimits,
    /// Minimum interval between scans for due timers.
    pub timer_tick_us: i64,
    /// Minimum interval between scans for expired messages and queues.
    pub ttl_tick_us: i64,
    /// Counts the waiting long polls, which keep a queue from expiring and appear in statistics.
    pub waiting: Arc<WaitingPops>,
    /// The partitions with messages in this broker's spool, which timers must not overtake.
    pub spooled: Arc<SpooledPartitions>,
}

/// The request cannot be planned yet; [`Planner::needs`] says why.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Blocked;

pub(crate) type Plan<T> = Result<T, Blocked>;

/// Why an operation that expires messages has not finished.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ExpiryStop {
    /// See [`Blocked`].
    Blocked,
    /// The request is a pop that may expire no more messages. It skips the partition instead of
    /// waiting.
    SkipPartition,
}

impl From<Blocked> for ExpiryStop {
    fn from(Blocked: Blocked) -> ExpiryStop {
        ExpiryStop::Blocked
    }
}

pub(crate) type ExpiryPlan<T> = Result<T, ExpiryStop>;

/// What a blocked request waits for. If nothing, it has yielded and continues in the next batch.
#[derive(Default)]
pub(crate) struct Needs {
    /// Cache misses for the workers to fetch.
    pub(crate) loads: Vec<Load>,
    /// The number of cursors requested by those `loads` that cover all groups of a partition.
    pub(crate) cursors: usize,
    /// The number of delivered messages that acks have examined in the cache.
    pub(crate) examined_ids: usize,
    /// Loads that later requests will probably need. The request does not wait for them.
    pub(crate) prefetch: Vec<Load>,
    /// A task, and the tenant that its scope belongs to.
    pub(crate) task: Option<(TenantId, Task)>,
    /// An earlier request that must go first.
    pub(crate) predecessor: Option<Ticket>,
    /// Timers to fire in separate requests, one per queue. The request does not wait for them.
    pub(crate) deferred_timers: Vec<Vec<Timer>>,
}

/// The context of one attempt to plan one request. Each feature adds its operations to this type.
pub(crate) struct Planner<'a> {
    pub(crate) settings: &'a DurableSettings,
    pub(crate) cache: &'a mut Cache,
    pub(crate) batch: &'a mut PendingBatch,
    pub(crate) ids: &'a mut IdGenerator,
    /// The queues and groups that running tasks have locked.
    pub(crate) locks: &'a Locks,
    pub(crate) scratch: &'a mut Scratch,
    pub(crate) needs: Needs,
    pub(crate) tenant: TenantId,
    /// The broker that forwarded the request.
    pub(crate) peer: Option<PeerSlot>,
    /// Engine time of the batch, in Unix microseconds.
    pub(crate) now_us: i64,
    /// When the request was sent to the engine. Its lease counts as live if it was at that time and
    /// no pop has replaced it, so that a worker does not pay for a slow commit or load.
    pub(crate) sent_us: i64,
    /// `false` while the operator has paused timer firing or pushes.
    pub(crate) fires_timers: bool,
}

/// Like `collect`, but evaluates every item even if one is blocked.
pub(crate) fn collect_all<T>(items: impl Iterator<Item = Plan<T>>) -> Plan<Vec<T>> {
    items.collect::<Vec<_>>().into_iter().collect()
}

impl Planner<'_> {
    /// Requests a cache load, merged with the previous one if possible, and returns [`Blocked`].
    pub(crate) fn load<T>(&mut self, load: Load) -> Plan<T> {
        match (self.needs.loads.last_mut(), load) {
            (Some(Load::Segments(last)), Load::Segments(next))
                if last.partition_id == next.partition_id && last.required_end == next.start =>
            {
                last.required_end = next.required_end;
                last.end = next.end;
            }
            (Some(last), load) if *last == load => {}
            (_, load) => self.needs.loads.push(load),
        }
        Err(Blocked)
    }

    /// Runs a task on a worker and plans the request again afterwards.
    pub(crate) fn spawn<T>(&mut self, task: Task) -> Plan<T> {
        self.wait_for(self.locks.conflict(self.tenant, &task.scope))?;
        self.finish_validation()?;
        self.needs.task.get_or_insert((self.tenant, task));
        Err(Blocked)
    }

    /// Like [`Self::spawn`], for a [`TaskKind::BoundedRead`] that locks nothing.
    pub(crate) fn spawn_bounded_read<T>(
        &mut self,
        step: impl FnMut(&mut dyn Store) -> Result<StepOutcome, DbError> + Send + 'static,
    ) -> Plan<T> {
        self.spawn(Task::new(TaskKind::BoundedRead, LockScope::None, step))
    }

    /// Blocks the request until `predecessor`, if there is one, has finished.
    pub(super) fn wait_for(&mut self, predecessor: Option<Ticket>) -> Plan<()> {
        self.needs.predecessor = self.needs.predecessor.or(predecessor);
        predecessor.map_or(Ok(()), |_| Err(Blocked))
    }

    /// Returns [`Blocked`] if the request must wait for an earlier one. Must succeed before a
    /// request changes anything or is rejected.
    pub(crate) fn finish_validation(&self) -> Plan<()> {
        self.needs.predecessor.map_or(Ok(()), |_| Err(Blocked))
    }

    /// Looks up a queue by name. One that does not exist has a cache entry without a row.
    pub(crate) fn queue(&mut self, name: &str) -> Plan<QueueKey> {
        self.queue_after(self.locks.queue_holder(self.tenant, name), name)
    }

    /// Like [`Self::queue`], but waits only for the lock of `holder`.
    pub(super) fn queue_after(&mut self, holder: Option<Ticket>, name: &str) -> Plan<QueueKey> {
        self.wait_for(holder).inspect_err(|Blocked| self.batch.work += 1)?;
        let Some(key) = self.cache.find_queue(self.tenant, name) else {
            self.batch.work += 1;
            return self.load(Load::Queue(QueueName { tenant: self.tenant, name: name.into() }));
        };
        self.cache.usage.touch(CacheEntry::Queue(key));
        Ok(key)
    }

    pub(crate) fn options(&self, queue: QueueKey) -> &QueueOptions {
        self.cache.queue(queue).options()
    }

    /// The queue's deduplication window. One that does not exist yet will get its policy's.
    pub(super) fn dedup_window_us(&self, queue: QueueKey) -> i64 {
        let cached = self.cache.queue(queue);
        let mut window_s = cached.options().dedup_window_s;
        if cached.row.is_none() {
            let policy =
                self.cache.policies.definition(cached.tenant, QueueClass::Durable, &cached.name);
            window_s = policy.durable.dedup_window_s.unwrap_or(window_s);
        }
        i64::from(window_s) * 1_000_000
    }

    /// The id of a group, if it is registered on the queue.
    pub(crate) fn group(&mut self, queue: QueueKey, name: &str) -> Plan<Option<i64>> {
        self.wait_for(self.locks.group_holder(self.tenant, name))?;
        Ok(self.cache.queue(queue).group_ids.get(name).copied())
    }

    /// Looks up a partition by name. One that does not exist is returned as an empty placeholder.
    pub(crate) fn partition(&mut self, queue: QueueKey, name: &str) -> Plan<PartitionRef> {
        self.batch.work += 1;
        let cached = self.cache.queue(queue);
        let partition = match cached.partition_ids.get(name) {
            Some(&id) => PartitionRef { queue, id },
            None if cached.is_complete => self.cache.insert_absent_partition(queue, name.into()),
            None => {
                let lookup = PartitionLookup::Name { queue_id: cached.id(), name: name.into() };
                return self.load(Load::Partition(queue, lookup));
            }
        };
        self.cache.usage.touch(CacheEntry::Partition(partition));
        Ok(partition)
    }

    /// Looks up a partition of `queue` by id, and loads the cursors of all groups.
    pub(crate) fn partition_in(&mut self, queue: QueueKey, id: i64) -> Plan<Option<PartitionRef>> {
        let Some(partition) = self.lookup_partition(queue, id)? else {
            return Ok(None);
        };
        self.require_all_cursors(partition).map(|()| Some(partition))
    }

    /// Looks up a partition whose queue is known. Returns `None` if it was deleted.
    pub(super) fn lookup_partition(
        &mut self,
        queue: QueueKey,
        id: i64,
    ) -> Plan<Option<PartitionRef>> {
        self.batch.work += 1;
        let partition = PartitionRef { queue, id };
        let cached = self.cache.queue(queue);
        if let Some(exists) = cached.partitions.get(&id).map(|cached| cached.exists) {
            self.cache.usage.touch(CacheEntry::Partition(partition));
            return Ok(exists.then_some(partition));
        }
        if cached.is_complete || self.cache.partition_owners.get(&id) == Some(&None) {
            return Ok(None);
        }
        self.load(Load::Partition(queue, PartitionLookup::Id(id)))
    }

    /// Ensures that a cursor is cached, which must precede reading or moving it. Loads the cursors
    /// of all groups if expiry or the backlog count depends on them.
    pub(crate) fn require_cursor(&mut self, cursor: CursorRef) -> Plan<CursorRef> {
        let CursorRef { partition, group_id } = cursor;
        if self.uses_expiry(partition) || self.cache.queue(partition.queue).backlog.is_some() {
            self.require_all_cursors(partition)?;
        } else if self.cache.partition(partition).find_cursor(group_id).is_none() {
            let read = CursorRead { partition_id: partition.id, group_id: Some(group_id) };
            return self.load(Load::Cursors(partition.queue, read));
        }
        Ok(cursor)
    }

    pub(super) fn require_all_cursors(&mut self, partition: PartitionRef) -> Plan<()> {
        if self.cache.partition(partition).has_all_cursors {
            return Ok(());
        }
        // The rest waits for a later attempt, so that other requests can use the workers.
        if self.needs.cursors >= JOB_CURSORS_MAX {
            return Err(Blocked);
        }
        self.needs.cursors += self.cache.queue(partition.queue).group_ids.len();
        let read = CursorRead { partition_id: partition.id, group_id: None };
        self.load(Load::Cursors(partition.queue, read))
    }

    /// The queue that a partition belongs to, in any tenant of this log group.
    pub(super) fn partition_owner(&mut self, id: i64) -> Plan<Option<QueueName>> {
        if let Some(partition) = self.cache.find_partition(id) {
            return Ok(Some(self.cache.queue(partition.queue).qualified_name()));
        }
        // The id may be allocated later, so its absence must not be cached.
        if id >= self.cache.next_id || log_group_of_id(id) != log_group_of_id(self.cache.next_id) {
            return Ok(None);
        }
        self.cache.usage.touch(CacheEntry::PartitionOwner { partition_id: id });
        match self.cache.partition_owners.get(&id) {
            Some(owner) => Ok(owner.clone()),
            None => self.load(Load::PartitionOwner(self.tenant, id)),
        }
    }

    /// Looks up a partition id that a client sent. Other tenants' partitions are not found.
    pub(crate) fn partition_by_id(&mut self, id: i64) -> Plan<Option<PartitionRef>> {
        let Some(owner) = self.partition_owner(id)?.filter(|owner| owner.tenant == self.tenant)
        else {
            return Ok(None);
        };
        let queue = self.queue(&owner.name)?;
        self.lookup_partition(queue, id)
    }

    /// Looks up a group's cursor. Returns `None` if the group is not registered on the queue.
    pub(crate) fn cursor_of(
        &mut self,
        partition: PartitionRef,
        group: &str,
    ) -> Plan<Option<CursorRef>> {
        self.group(partition.queue, group)?
            .map(|group_id| self.require_cursor(partition.cursor(group_id)))
            .transpose()
    }

    /// Looks up a cursor by ids. Returns `None` if its group or partition was deleted.
    pub(crate) fn cursor_by_id(
        &mut self,
        partition_id: i64,
        group_id: i64,
    ) -> Plan<Option<CursorRef>> {
        let Some(partition) = self.partition_by_id(partition_id)? else {
            return Ok(None);
        };
        let Some(name) = self.cache.queue(partition.queue).group_names.get(&group_id) else {
            return Ok(None);
        };
        self.wait_for(self.locks.group_holder(self.tenant, name))?;
        self.require_cursor(partition.cursor(group_id)).map(Some)
    }

    /// Prepares an admin operation. Returns an unused id if it may create a group or query.
    pub(crate) fn prepare_scope(&mut self, scope: &LockScope) -> Plan<Option<i64>> {
        // Cache the partition's id, so that the invalidation after the operation need not discard
        // the group's whole set of ready partitions.
        if let LockScope::Cursors { queue, partition: Some(name), .. } = scope {
            let queue = self.queue(queue)?;
            self.partition(queue, name)?;
        }
        let may_create = matches!(scope, LockScope::Cursors { .. } | LockScope::StreamQuery { .. });
        Ok(may_create.then(|| self.cache.allocate_id()))
    }

    pub(crate) fn queue_scope(&self, queue: QueueKey) -> LockScope {
        LockScope::Queue(Arc::clone(&self.cache.queue(queue).name))
    }

    /// The row of a queue that is created implicitly.
    pub(super) fn new_queue_row(&mut self, queue: QueueKey) -> QueueRow {
        let id = self.cache.allocate_id();
        let cached = self.cache.queue(queue);
        let (namespace, task) = split_queue_name(&cached.name);
        QueueRow {
            id,
            tenant: cached.tenant,
            name: (*cached.name).into(),
            namespace: namespace.into(),
            task: task.into(),
            options: QueueOptions::implicit(),
            expired: ExpiredCounts::default(),
            created_us: self.now_us,
        }
    }

    /// Stores a queue under the policy that matches it, and schedules the checks for changed limits.
    pub(crate) fn save_queue(&mut self, queue: QueueKey, mut row: QueueRow) {
        let policy = self.cache.policies.definition(row.tenant, QueueClass::Durable, &row.name);
        row.options.set_policy(policy);
        let old = self.options(queue).clone();
        row.options.expiry_cutoff = old.expiry_cutoff;
        row.options.has_message_ttl = old.has_message_ttl;
        let ttl_changed = self.cache.queue(queue).row.is_some() && row.options.ttl() != old.ttl();
        if ttl_changed {
            row.options.expiry_cutoff = old.ttl().cutoff_at(self.now_us);
        }
        let new = row.options.clone();
        self.batch.writes.queues.insert(row.id, row.clone());
        self.cache.queue_mut(queue).row = Some(row);
        self.cache.announce_queue(queue);
        self.cache.record_use(queue);
        if ttl_changed && new.ttl().ttl_ms.is_some() {
            self.schedule_check(queue, CheckSubject::Partitions { after: "".into() }, self.now_us);
        }
        if let Some(expires_ms) = new.expires_ms().filter(|_| new.expires_ms() != old.expires_ms())
        {
            self.schedule_check(
                queue,
                CheckSubject::Unused,
                self.now_us + expires_ms as i64 * 1_000,
            );
        }
        self.batch.overflowed.extend(new.overflow_size().map(|_| queue));
    }

    /// Changes the fields that the engine maintains in the row of an existing queue.
    pub(super) fn update_queue(&mut self, queue: QueueKey, change: impl Fn(&mut QueueRow)) {
        let row = self.cache.queue_mut(queue).row.as_mut();
        let row = row.expect("the queue exists");
        let queues = &mut self.batch.writes.queues;
        change(queues.entry(row.id).or_insert_with(|| row.clone()));
        change(row);
    }

    /// Creates a partition and its queue unless they exist.
    pub(crate) fn create_partition(&mut self, partition: PartitionRef) {
        if std::mem::replace(&mut self.cache.partition_mut(partition).exists, true) {
            return;
        }
        if self.cache.queue(partition.queue).row.is_none() {
            let row = self.new_queue_row(partition.queue);
            self.create_queue(partition.queue, row);
        }
        self.batch.writes.partitions.push(NewPartition {
            id: partition.id,
            queue_id: self.cache.queue(partition.queue).id(),
            name: self.cache.partition(partition).name.clone(),
            created_us: self.now_us,
        });
    }

    /// Sets a cursor's state in the cache and in the batch's writes.
    pub(crate) fn move_cursor(&mut self, cursor: CursorRef, state: CursorState) {
        let before = self.cache.cursor(cursor);
        if before != state {
            self.traffic().settled += state.settled_count.abs_diff(before.settled_count);
            self.cache.set_cursor(cursor, state);
            let key = (cursor.group_id, cursor.partition.id);
            self.batch.writes.cursors.insert(key, state);
            if state.committed != before.committed {
                self.batch.writes.cursor_errors.remove(&key);
            }
            let consumers = &mut self.events(cursor.partition.queue).consumers;
            consumers.extend(before.lease_id.map(|lease_id| ConsumerEvent::Released { lease_id }));
            if let Some(lease_id) = state.lease_id {
                consumers.push(ConsumerEvent::Leased { lease_id, until_us: state.lease_until_us });
            }
            if let Some(lease_id) = before.lease_id.filter(|&id| state.lease_id != Some(id)) {
                let remainder = Remainder {
                    unsettled: before.batch_end - state.committed,
                    has_failed: state.retries > before.retries,
                };
                self.cache.autopilot.on_released(self.now_us, lease_id, remainder);
            }
            let lease_ended = before.is_leased(self.now_us) && state.lease_id.is_none();
            if lease_ended {
                self.cache.record_use(cursor.partition.queue);
            }
            self.expiry_follows_cursor(cursor, before.committed, lease_ended);
        }
    }

    pub(crate) fn traffic(&mut self) -> &mut Traffic {
        self.batch.traffic.entry(self.tenant).or_default()
    }

    pub(crate) fn events(&mut self, queue: QueueKey) -> &mut QueueEvents {
        self.batch.events_of(self.cache, queue)
    }
}

/// The default namespace and task of a queue: the first two components of a dotted name.
pub(super) fn split_queue_name(name: &str) -> (&str, &str) {
    let Some((namespace, rest)) = name.split_once('.') else {
        return ("", "");
    };
    (namespace, rest.split('.').next().unwrap_or_default())
}
