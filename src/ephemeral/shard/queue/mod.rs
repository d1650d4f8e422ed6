//! A shard's local state for one queue: its rings (partitions), consumer groups and cached options.

pub(super) mod depth;
pub(super) mod expiry_period;
pub(super) mod name_index;
mod partition_map;
mod pollers;
mod ring_index;
pub(super) mod traffic;

use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;

use hashbrown::HashMap;
use smallvec::SmallVec;

use self::expiry_period::ExpiryPeriod;
use self::partition_map::PartitionMap;
use self::ring_index::RingIndex;
use self::traffic::LocalTraffic;
use crate::registry::{GroupScope, QueueRemoved, SharedGroup, SharedQueue};
use crate::shard::collections::per_group::PerGroup;
use crate::shard::keys::{RingId, RingRef, WaiterId};
use crate::shard::partition::{Cursor, Ring};
use crate::types::{EffectiveOptions, GroupId, Policy, PushStamp, QueueRef, WindowBuffer};
use queen_types::{MonoTime, PartitionBacklog};

/// A consumer group's state across the local partitions, used by wildcard pops (those that name no
/// partition).
#[derive(Debug)]
pub(crate) struct QueueGroup {
    pub(crate) shared: Arc<SharedGroup>,
    /// The scope that this shard has applied.
    pub(crate) scope: GroupScope,
    /// The `LocalQueue::version` of the last change that rings have to apply.
    pub(crate) version: u64,
    /// In a ring below this version, a cursor with the group's id belongs to a deleted group.
    pub(crate) deleted_version: u64,
    /// Rings that may have messages for the group, served round-robin. A ring is listed exactly
    /// when its `Cursor::ready` flag is set. Entries of collected rings are removed lazily.
    pub(crate) ready: VecDeque<RingRef>,
    /// Number of entries in `ready` that refer to collected rings.
    pub(crate) stale: u32,
    /// Parked wildcard pops, oldest first. Empty except on the home shard.
    pub(crate) waiters: BTreeSet<WaiterId>,
    /// The shard at which the next wildcard pop starts.
    pub(crate) next_shard: u16,
}

impl QueueGroup {
    pub(crate) fn new(shared: Arc<SharedGroup>) -> QueueGroup {
        QueueGroup {
            scope: shared.scope(),
            version: 0,
            deleted_version: 0,
            shared,
            ready: VecDeque::new(),
            stale: 0,
            waiters: BTreeSet::new(),
            next_shard: 0,
        }
    }

    pub(crate) fn name(&self) -> &Arc<str> {
        self.shared.name()
    }

    pub(crate) fn is_deleted(&self) -> bool {
        self.scope == GroupScope::Deleted
    }

    pub(crate) fn holds_all(&self) -> bool {
        self.scope == GroupScope::All
    }

    /// Sets [`Cursor::has_stored_deliveries`], which the group counts across shards.
    #[inline]
    pub(crate) fn set_has_stored_deliveries(
        &self,
        cursor: &mut Cursor,
        has_stored_deliveries: bool,
    ) {
        if std::mem::replace(&mut cursor.has_stored_deliveries, has_stored_deliveries)
            != has_stored_deliveries
        {
            self.shared.add_cursors_with_deliveries(if has_stored_deliveries { 1 } else { -1 });
        }
    }

    /// Whether this is a later state of the group `old`, which has not been deleted.
    pub(crate) fn continues(&self, old: &QueueGroup) -> bool {
        Arc::ptr_eq(&self.shared, &old.shared) && !self.is_deleted()
    }
}

/// Up to this many entries of a ready list (`QueueGroup::ready`) are cheap to scan, so no attempt
/// is made to avoid that.
pub(crate) const SHORT_READY_LIST: usize = 64;

/// Up to this many groups, lookup by name is a linear scan.
const GROUP_INDEX_THRESHOLD: usize = 16;

#[derive(Debug)]
pub(crate) struct LocalQueue {
    pub(crate) shared: Arc<SharedQueue>,
    /// The shard on which wildcard pops park.
    pub(crate) home: u16,
    /// Cached copy of the shared options, as of `config_version`.
    pub(crate) options: EffectiveOptions,
    pub(crate) config_version: u32,
    /// `groupExpiresMs`, as it applies to single cursors.
    pub(crate) cursor_expiry: ExpiryPeriod,
    pub(crate) partitions: PartitionMap,
    /// The number of rings with [`Ring::is_nonempty`].
    pub(crate) nonempty_rings: u32,
    pub(crate) groups: PerGroup<QueueGroup>,
    /// The groups that hold all partitions, sorted. Only they have ready lists.
    pub(crate) wildcard_groups: SmallVec<GroupId, 8>,
    /// Maps names to ids. Built only above `GROUP_INDEX_THRESHOLD` groups.
    group_index: Option<Box<HashMap<Arc<str>, GroupId>>>,
    /// The last value of `SharedQueue::group_replacements` that was applied.
    pub(crate) group_replacements: u32,
    /// The rings in which a TTL or an abandoned cursor will let a push free messages, by a lower
    /// bound on that time. It is zero if a cursor can skip.
    pub(crate) by_expiry: RingIndex<MonoTime>,
    /// The rings whose oldest message a full queue may drop, by its stamp: all of them with
    /// `dropOldest`, and otherwise the unattended ones.
    pub(crate) by_age: RingIndex<PushStamp>,
    /// The `version` of the last reset or overflow policy change. `by_age` is complete once all
    /// rings have reached it.
    pub(crate) by_age_version: u64,
    /// The time of the queue's current entry in the deadline queue.
    pub(crate) armed: Option<MonoTime>,
    /// Whether this shard is responsible for collecting the queue when it is idle.
    pub(crate) collects: bool,
    /// Whether the queue is listed in `HomeNotifications::dirty_windows`.
    pub(crate) window_dirty: bool,
    /// Incremented by each change that applies to all rings; see `store::sync`.
    pub(crate) version: u64,
    /// All rings have reached this version.
    pub(crate) swept_version: u64,
    /// The version of the last reset.
    pub(crate) reset_version: u64,
    /// The version of the last gap after a move.
    pub(crate) gap_version: u64,
    /// Messages that resets have removed but not reported yet.
    pub(crate) reset_dropped: u64,
    /// Messages pushed before this time have expired under an earlier TTL.
    pub(crate) expired_before: MonoTime,
    /// Whether a sweep, which visits the rings over several events, is in progress.
    pub(crate) is_sweeping: bool,
    /// The queue has been removed, and remains only until a sweep has freed its rings.
    pub(crate) is_dropped: bool,
    /// Whether the queue was a placeholder when this was created. This is then not charged as overhead.
    pub(crate) was_placeholder: bool,
    pub(crate) traffic: LocalTraffic,
}

/// Returns a configuration version and options that are at least that recent.
pub(crate) fn options_of(shared: &SharedQueue) -> (u32, EffectiveOptions) {
    // Read the version first: a stale version causes a reload, whereas stale options would go
    // unnoticed.
    let version = shared.configuration_version();
    (version, shared.configuration().effective)
}

impl LocalQueue {
    pub(crate) fn new(shared: Arc<SharedQueue>, home: u16) -> LocalQueue {
        let (config_version, options) = options_of(&shared);
        LocalQueue {
            group_replacements: shared.group_replacements(),
            was_placeholder: shared.is_placeholder(),
            by_expiry: RingIndex::default(),
            shared,
            home,
            options,
            config_version,
            cursor_expiry: ExpiryPeriod::default(),
            partitions: PartitionMap::None,
            nonempty_rings: 0,
            groups: PerGroup::new(),
            wildcard_groups: SmallVec::new(),
            group_index: None,
            by_age: RingIndex::default(),
            by_age_version: 0,
            armed: None,
            collects: false,
            window_dirty: false,
            version: 0,
            swept_version: 0,
            reset_version: 0,
            gap_version: 0,
            reset_dropped: 0,
            expired_before: MonoTime::ZERO,
            is_sweeping: false,
            is_dropped: false,
            traffic: LocalTraffic::default(),
        }
    }

    pub(crate) fn queue_ref(&self) -> QueueRef {
        self.shared.queue_ref()
    }

    /// Whether the group is so new that some rings may not be on its ready list yet.
    pub(crate) fn is_joining(&self, group: GroupId) -> bool {
        self.groups[group].version > self.swept_version
    }

    /// Whether `by_age` covers all rings.
    pub(crate) fn is_indexed_by_age(&self) -> bool {
        self.by_age_version <= self.swept_version
    }

    /// Updates a ring's entry in `by_age`.
    #[inline]
    pub(crate) fn index_by_age(&mut self, key: RingId, ring: &mut Ring) {
        let oldest = match self.options.policy {
            Policy::Reject if !ring.is_unattended => PushStamp::NEVER,
            _ => ring.oldest_pushed().unwrap_or(PushStamp::NEVER),
        };
        let before = std::mem::replace(&mut ring.indexed_age, oldest);
        if before != oldest {
            self.by_age.update(key, before, oldest);
        }
    }

    /// Updates `nonempty_rings` after an operation on a ring.
    #[inline]
    pub(crate) fn count_nonempty(&mut self, ring: &mut Ring) {
        let was_nonempty = std::mem::replace(&mut ring.is_nonempty, ring.slots.live() > 0);
        self.nonempty_rings =
            self.nonempty_rings + u32::from(ring.is_nonempty) - u32::from(was_nonempty);
    }

    /// Returns the stamp and ring of the oldest local message, if it is known.
    pub(crate) fn oldest(&self) -> Option<(PushStamp, RingId)> {
        self.by_age.first().filter(|_| self.is_indexed_by_age())
    }

    /// Whether more than three quarters of a limit are used at which pushes are rejected.
    fn is_nearly_full(&self) -> bool {
        let EffectiveOptions { policy, max_length, max_bytes, .. } = self.options;
        let exceeds = |used: u64, limit: u64| used > limit - limit.div_ceil(4);
        policy == Policy::Reject
            && (exceeds(self.shared.length(), max_length)
                || exceeds(self.shared.bytes(), max_bytes))
    }

    /// Reports the backlog of a ring, if the queue is or has been nearly full.
    pub(crate) fn report_backlog(&self, now: MonoTime, shard: u16, ring: &mut Ring) {
        if self.is_nearly_full() || self.shared.has_backlog_reports() {
            let slowest = ring
                .cursors
                .iter()
                .max_by_key(|it| (it.pending() + it.lease_count() as u64, !it.is_abandoned));
            let backlog = PartitionBacklog {
                partition: Arc::clone(&ring.partition),
                messages: ring.slots.live(),
                group: slowest.map(|cursor| Arc::clone(self.groups[cursor.id].name())),
            };
            // A stopped group may have few messages in each partition, but they are old.
            let age_s = ring.oldest_pushed().map_or(0, |at| now.since(at.time()).as_secs());
            let fill = (backlog.messages as f64 / self.options.max_length as f64)
                .max(ring.slots.live_bytes() as f64 / self.options.max_bytes as f64);
            self.shared.report_backlog(shard, fill * (1 + age_s) as f64, backlog);
        }
    }

    /// Reserves queue capacity; see [`SharedQueue::reserve`].
    #[inline]
    pub(crate) fn reserve(&self, messages: u64, bytes: u64) -> Result<bool, QueueRemoved> {
        self.shared.reserve(messages, bytes, &self.options)
    }

    /// Whether this shard has applied all changes that other cores have made to the queue.
    #[inline]
    pub(crate) fn is_current(&self) -> bool {
        !self.shared.is_dead()
            && self.group_replacements == self.shared.group_replacements()
            && !self.has_new_groups()
            && self.config_version == self.shared.configuration_version()
    }

    /// Whether groups have been registered since the last [`LocalQueue::sync_groups`].
    #[inline]
    pub(crate) fn has_new_groups(&self) -> bool {
        self.shared.group_version() as usize != self.groups.len()
    }

    /// Returns the ring keys in ascending order, which is also their order in memory.
    pub(crate) fn rings(&self) -> Vec<RingId> {
        let mut rings: Vec<RingId> = self.partitions.rings().collect();
        rings.sort_unstable();
        rings
    }

    /// Returns the id of a group, if this shard has seen it.
    pub(crate) fn group(&self, name: &str) -> Option<GroupId> {
        if let Some(index) = &self.group_index {
            return index.get(name).copied();
        }
        self.groups
            .iter()
            .position(|group| &**group.name() == name && !group.is_deleted())
            .map(GroupId::from_index)
    }

    /// Returns the new state of the groups that have changed in the registry.
    pub(crate) fn changed_groups(&self) -> Vec<(GroupId, QueueGroup)> {
        let current = self.shared.lock_groups();
        let pairs = self.groups.entries().zip(current.iter());
        pairs
            .filter(|((_, old), new)| !Arc::ptr_eq(&old.shared, new) || old.scope != new.scope())
            .map(|((id, _), new)| (id, QueueGroup::new(Arc::clone(new))))
            .collect()
    }

    pub(crate) fn replace_group(&mut self, id: GroupId, mut new: QueueGroup) {
        let old = &mut self.groups[id];
        if let Some(index) = &mut self.group_index {
            // The old name may already have been registered again with another id.
            if index.get(old.name()) == Some(&id) {
                index.remove(old.name());
            }
            if !new.is_deleted() {
                index.insert(Arc::clone(new.name()), id);
            }
        }
        match (self.wildcard_groups.binary_search(&id), new.holds_all()) {
            (Ok(at), false) => _ = self.wildcard_groups.remove(at),
            (Err(at), true) => self.wildcard_groups.insert(at, id),
            _ => {}
        }
        // A group that comes and goes with its partition must not cost a visit to every ring.
        let has_named_cursors = !old.is_deleted() && old.shared.named_partitions() > 0;
        new.version = old.version;
        if has_named_cursors || old.holds_all() || new.holds_all() {
            self.version += 1;
            new.version = self.version;
        }
        new.deleted_version = if new.continues(old) { old.deleted_version } else { new.version };
        *old = new;
    }

    /// Appends the groups registered since the last call.
    pub(crate) fn sync_groups(&mut self) {
        if !self.has_new_groups() {
            return;
        }
        let indexed = self.group_index.as_ref().map_or(0, |_| self.groups.len());
        for shared in self.shared.groups_since(self.groups.len() as u32) {
            let id = self.groups.push(QueueGroup::new(shared));
            if self.groups[id].holds_all() {
                self.wildcard_groups.push(id);
            }
        }
        if self.groups.len() > GROUP_INDEX_THRESHOLD {
            let index = self.group_index.get_or_insert_default();
            let added = self.groups.entries().skip(indexed);
            for (id, group) in added.filter(|(_, group)| !group.is_deleted()) {
                index.insert(Arc::clone(group.name()), id);
            }
        }
    }

    /// Whether the window buffer is enabled.
    pub(crate) fn has_window(&self) -> bool {
        self.options.window_buffer != WindowBuffer::default()
    }

    pub(crate) fn overhead_bytes(&self) -> i64 {
        let own_bytes = if self.was_placeholder { 0 } else { size_of::<LocalQueue>() };
        (own_bytes + self.groups.len() * size_of::<QueueGroup>()) as i64
            + self.traffic.charged_bytes
    }
}
