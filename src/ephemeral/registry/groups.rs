//! A queue's consumer groups, and the flags that wake their long polls across shards.
//!
//! A *wildcard pop* names no partition, so its messages may be on any shard. It waits on the
//! queue's *home shard* (see [`crate::routing`]).

use std::num::NonZeroU64;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering};
use std::sync::{Arc, LazyLock, Mutex, MutexGuard, OnceLock};

use smallvec::SmallVec;

use super::{TenantOverhead, lock};
use crate::types::{GroupId, Position, Subscriber};
use queen_types::limits;
use queen_types::{MonoTime, QUEUE_MODE_GROUP, RequestError};

/// Cross-core state of a consumer group, used by wildcard pops to locate messages.
///
/// A consumer increments `waiters` and then reads `ready`. A producer sets its bit in `ready` and
/// then reads `waiters`. All four operations are `SeqCst`, so at least one side observes the other
/// and no wake-up is lost.
#[derive(Debug)]
pub struct SharedGroup {
    name: Arc<str>,
    /// Bitmask of the shards that may have messages for the group. Each shard updates its own bit.
    ready: AtomicU64,
    /// Number of wildcard pops parked on the home shard.
    waiters: AtomicU32,
    /// Bitmask of the shards with a `Ready` notification in flight. Coalesces notifications.
    notified: AtomicU64,
    /// Available messages per shard. Allocated only for queues with a window buffer.
    available: OnceLock<Box<[AtomicU32]>>,
    serial: u32,
    is_deleted: AtomicBool,
    /// Number of partitions on which the group has leases or parked pops.
    /// Like `used_us`, the former is maintained only if the queue or its groups can expire.
    rings_in_use: AtomicU32,
    /// Time of the last use; `u64::MAX` until the pop that registered the group has set it.
    used_us: AtomicU64,
    subscriber: Option<Box<SubscriberState>>,
}

/// The part of a group that only a subscriber's has.
#[derive(Debug)]
struct SubscriberState {
    holder: NonZeroU64,
    /// The counter of the pop that created the group.
    origin: u64,
    first_counter: u64,
    /// Counts the entries of all replies, including those to pops that the client has given up.
    counter: AtomicU64,
    /// The counter when the latest pop started. Only the home shard uses it.
    pop_start: AtomicU64,
    has_gap: AtomicBool,
}

impl SharedGroup {
    fn new(name: Arc<str>, serial: u32, subscriber: Option<Subscriber>) -> SharedGroup {
        let subscriber = subscriber.map(|subscriber| {
            let first_counter = Position::random_number().get();
            SubscriberState {
                holder: subscriber.position.holder,
                origin: subscriber.position.counter,
                first_counter,
                counter: AtomicU64::new(first_counter),
                pop_start: AtomicU64::new(first_counter),
                has_gap: AtomicBool::new(false),
            }
        });
        SharedGroup {
            name,
            ready: AtomicU64::new(0),
            waiters: AtomicU32::new(0),
            notified: AtomicU64::new(0),
            available: OnceLock::new(),
            serial,
            is_deleted: AtomicBool::new(false),
            rings_in_use: AtomicU32::new(0),
            used_us: AtomicU64::new(u64::MAX),
            subscriber: subscriber.map(Box::new),
        }
    }

    /// Estimates the group's memory. The size is doubled to cover the allocations and the entries
    /// that refer to the group.
    fn overhead_bytes(&self) -> i64 {
        (2 * size_of::<SharedGroup>() + self.name.len()) as i64
    }

    pub fn name(&self) -> &Arc<str> {
        &self.name
    }

    /// Distinguishes the groups that have had the same index.
    pub(crate) fn serial(&self) -> u32 {
        self.serial
    }

    pub(crate) fn is_deleted(&self) -> bool {
        self.is_deleted.load(Ordering::SeqCst)
    }

    #[inline]
    pub(crate) fn is_subscriber(&self) -> bool {
        self.subscriber.is_some()
    }

    /// Returns the subscriber that holds the group, with the position of its last reply.
    #[inline]
    pub(crate) fn subscriber(&self) -> Option<Subscriber> {
        let state = self.subscriber.as_ref()?;
        let counter = state.counter.load(Ordering::SeqCst);
        Some(Subscriber { position: Position { holder: state.holder, counter } })
    }

    /// Starts a subscriber's pop, and returns the position from which its reply counts.
    pub(crate) fn begin_pop(&self) -> Option<Position> {
        let position = self.subscriber()?.position;
        self.subscriber.as_ref()?.pop_start.store(position.counter, Ordering::Relaxed);
        Some(position)
    }

    /// The result of the latest [`Self::begin_pop`].
    #[inline]
    pub(crate) fn pop_start(&self) -> Option<Position> {
        let state = self.subscriber.as_ref()?;
        Some(Position { holder: state.holder, counter: state.pop_start.load(Ordering::Relaxed) })
    }

    /// Records that entries were added to the reply at `position`. Returns `false` if the reply to
    /// another pop has had entries since this one started.
    pub(crate) fn advance(&self, position: &mut Position, entries: usize) -> bool {
        let state = self.subscriber.as_ref().expect("only a subscriber has a position");
        let before = state.counter.fetch_add(entries as u64, Ordering::SeqCst);
        let is_continuous = before == position.counter;
        position.counter += entries as u64;
        is_continuous
    }

    /// Whether the group has issued this position, or was created by a pop that had it.
    pub(crate) fn knows(&self, position: Position) -> bool {
        self.subscriber.as_ref().is_some_and(|state| {
            let issued = state.first_counter..=state.counter.load(Ordering::SeqCst);
            position.counter == state.origin || issued.contains(&position.counter)
        })
    }

    /// Makes the next pop of a subscriber return a gap.
    pub(crate) fn report_gap(&self) {
        if let Some(state) = &self.subscriber {
            state.has_gap.store(true, Ordering::SeqCst);
        }
    }

    pub(crate) fn take_gap(&self) -> bool {
        self.subscriber.as_ref().is_some_and(|state| state.has_gap.swap(false, Ordering::SeqCst))
    }

    /// Whether the group has a subscription, or leases or parked pops on a partition.
    pub(crate) fn is_in_use(&self) -> bool {
        self.rings_in_use.load(Ordering::SeqCst) > 0
    }

    pub(crate) fn touch(&self, now: MonoTime) {
        self.used_us.store(now.as_us(), Ordering::Release);
    }

    /// Records that the group now has leases or parked pops on one more partition, or one more
    /// subscription.
    pub(crate) fn begin_use(&self) {
        self.rings_in_use.fetch_add(1, Ordering::SeqCst);
    }

    pub(crate) fn end_use(&self, now: MonoTime) {
        self.touch(now);
        self.rings_in_use.fetch_sub(1, Ordering::SeqCst);
    }

    /// When the group last popped or held a lease, or `now` if it still does.
    pub(crate) fn last_use(&self, now: MonoTime) -> MonoTime {
        if self.has_waiters() || self.is_in_use() {
            return now;
        }
        MonoTime::from_us(self.used_us.load(Ordering::Acquire)).min(now)
    }

    pub fn set_ready(&self, shard: u16, ready: bool) {
        let bit = 1 << shard;
        if ready {
            self.ready.fetch_or(bit, Ordering::SeqCst);
        } else {
            self.ready.fetch_and(!bit, Ordering::SeqCst);
        }
    }

    /// Bitmask of the shards that may have messages for the group.
    pub(crate) fn ready(&self) -> u64 {
        self.ready.load(Ordering::SeqCst)
    }

    /// Publishes the number of messages available on `shard` and returns the previous value.
    pub(crate) fn set_available(&self, shard: u16, shards: u16, count: u32) -> u32 {
        let counts =
            self.available.get_or_init(|| (0..shards).map(|_| AtomicU32::new(0)).collect());
        let before = counts[usize::from(shard)].swap(count, Ordering::SeqCst);
        self.set_ready(shard, count > 0);
        before
    }

    /// Sums the counts published by all shards except `shard`.
    pub(crate) fn available_elsewhere(&self, shard: u16) -> usize {
        let counts = self.available.get().map_or(&[][..], |counts| counts);
        let others = counts.iter().enumerate();
        others
            .filter(|(other, _)| *other != usize::from(shard))
            .map(|(_, count)| count.load(Ordering::SeqCst) as usize)
            .sum()
    }

    /// Zeroes the counts of the shards in a bitmask, because a pop is about to take those messages.
    /// This keeps them from filling another pop's window until the shards republish.
    pub(crate) fn clear_available(&self, shards: u64) {
        let counts = self.available.get().map_or(&[][..], |counts| counts);
        for (_, count) in (0..).zip(counts).filter(|(at, _)| shards & (1 << at) != 0) {
            count.store(0, Ordering::SeqCst);
        }
    }

    /// Returns `true` if `shard` should send a `Ready` notification, or `false` if one is in
    /// flight.
    pub(crate) fn begin_notification(&self, shard: u16) -> bool {
        let bit = 1 << shard;
        self.notified.fetch_or(bit, Ordering::SeqCst) & bit == 0
    }

    /// Records receipt of the notification from `shard`. The caller must read `ready` afterwards.
    pub(crate) fn end_notification(&self, shard: u16) {
        self.notified.fetch_and(!(1 << shard), Ordering::SeqCst);
    }

    pub(crate) fn add_waiter(&self) {
        self.waiters.fetch_add(1, Ordering::SeqCst);
    }

    pub(crate) fn remove_waiter(&self) {
        let before = self.waiters.fetch_sub(1, Ordering::SeqCst);
        assert!(before > 0, "no waiter to remove");
    }

    pub fn has_waiters(&self) -> bool {
        self.waiters.load(Ordering::SeqCst) > 0
    }
}

/// Interns the default group name, which is the only group of most queues.
fn intern_name(name: &str) -> Arc<str> {
    static QUEUE_MODE: LazyLock<Arc<str>> = LazyLock::new(|| Arc::from(QUEUE_MODE_GROUP));
    if name == QUEUE_MODE_GROUP {
        return Arc::clone(&QUEUE_MODE);
    }
    Arc::from(name)
}

pub(super) type Groups = SmallVec<[Arc<SharedGroup>; 1]>;

/// The consumer groups of a queue. Shards refer to a group by its index, so a deleted group stays
/// listed until a new one replaces it.
#[derive(Debug, Default)]
pub(super) struct GroupList {
    /// Length of the list, readable without the lock.
    version: AtomicU32,
    /// Incremented whenever a group is deleted or its index is reused.
    replacements: AtomicU32,
    groups: Mutex<Groups>,
}

impl GroupList {
    pub(super) fn lock(&self) -> MutexGuard<'_, Groups> {
        lock(&self.groups)
    }

    pub(super) fn version(&self) -> u32 {
        self.version.load(Ordering::SeqCst)
    }

    pub(super) fn replacements(&self) -> u32 {
        self.replacements.load(Ordering::SeqCst)
    }

    pub(super) fn overhead_bytes(&self) -> i64 {
        lock(&self.groups).iter().map(|group| group.overhead_bytes()).sum()
    }

    pub(super) fn count(&self) -> usize {
        match self.replacements() {
            0 => self.version() as usize,
            _ => lock(&self.groups).iter().filter(|group| !group.is_deleted()).count(),
        }
    }

    pub(super) fn delete(&self, mut should_delete: impl FnMut(&SharedGroup) -> bool) -> u64 {
        let mut deleted = 0;
        for group in lock(&self.groups).iter() {
            if !group.is_deleted() && should_delete(group) {
                group.is_deleted.store(true, Ordering::SeqCst);
                self.replacements.fetch_add(1, Ordering::SeqCst);
                deleted += 1;
            }
        }
        deleted
    }

    pub(super) fn delete_one(&self, group: &SharedGroup) {
        let _groups = lock(&self.groups);
        if !group.is_deleted.swap(true, Ordering::SeqCst) {
            self.replacements.fetch_add(1, Ordering::SeqCst);
        }
    }

    pub(super) fn since(&self, from: u32) -> Vec<Arc<SharedGroup>> {
        lock(&self.groups)[from as usize..].to_vec()
    }

    /// Returns the group's id, adding it if it is new. Fails at [`limits::GROUPS_MAX`].
    ///
    /// A new group starts with the ready bit set for all of `shards`, since any may have messages.
    pub(super) fn register(
        &self,
        name: &str,
        subscriber: Option<Subscriber>,
        shards: &AtomicU64,
        partitions: &AtomicU32,
        overhead: &TenantOverhead,
    ) -> Result<GroupId, RequestError> {
        let mut groups = lock(&self.groups);
        if let Some(position) =
            groups.iter().position(|known| &*known.name == name && !known.is_deleted())
        {
            return Ok(GroupId::from_index(position));
        }
        let vacant = groups.iter().position(|known| known.is_deleted());
        let index = vacant.unwrap_or(groups.len());
        if index >= limits::GROUPS_MAX {
            return Err(RequestError::QuotaExceeded {
                text: "the queue has reached its limit of 4096 consumer groups; delete unused \
                       groups, or set groupExpiresMs",
            });
        }
        let group = Arc::new(SharedGroup::new(intern_name(name), self.replacements(), subscriber));
        overhead.add_storage(group.overhead_bytes());
        if vacant.is_some() {
            overhead.add_storage(-groups[index].overhead_bytes());
            groups[index] = Arc::clone(&group);
            self.replacements.fetch_add(1, Ordering::SeqCst);
        } else {
            overhead.add_cursors(i64::from(partitions.load(Ordering::Relaxed)));
            groups.push(Arc::clone(&group));
            self.version.store(groups.len() as u32, Ordering::SeqCst);
        }
        // Publish the version before reading the shard mask. A joining shard sets its bit before
        // reading the version, so at least one side observes the other.
        let shards = shards.load(Ordering::SeqCst);
        group.ready.fetch_or(shards, Ordering::SeqCst);
        Ok(GroupId::from_index(index))
    }
}
