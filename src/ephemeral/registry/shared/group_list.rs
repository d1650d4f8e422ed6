//! Registers and deletes the consumer groups of a queue.
//!
//! A group *holds* the partitions that its pops have named, and all partitions once it has made a
//! wildcard pop. It has a cursor in each of them, and is deleted when it has released its last hold.
//! Holds change only under the lock of the list, so a pop cannot join a group that is being deleted.

use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};

use smallvec::SmallVec;

use super::SharedQueue;
use crate::registry::{Hold, SharedGroup, lock};
use crate::types::GroupId;
use queen_types::{MonoTime, RequestError, limits};

pub(crate) type Groups = SmallVec<Arc<SharedGroup>, 1>;

/// Shards refer to a group by its index, so a deleted group stays listed until a new one replaces it.
#[derive(Debug, Default)]
pub(super) struct GroupList {
    /// Length of the list, readable without the lock.
    version: AtomicU32,
    replacements: AtomicU32,
    groups: Mutex<Groups>,
}

impl SharedQueue {
    /// The groups by index, including deleted ones.
    pub(crate) fn lock_groups(&self) -> MutexGuard<'_, Groups> {
        lock(&self.groups.groups)
    }

    /// Returns the groups with index `from` or higher.
    pub fn groups_since(&self, from: u32) -> Vec<Arc<SharedGroup>> {
        self.lock_groups()[from as usize..].to_vec()
    }

    /// The length of the group list, including deleted groups. It never decreases.
    pub fn group_version(&self) -> u32 {
        self.groups.version.load(Ordering::SeqCst)
    }

    /// Changes whenever a group is deleted, begins or ceases to hold all partitions, or takes the
    /// index of another.
    pub(crate) fn group_replacements(&self) -> u32 {
        self.groups.replacements.load(Ordering::SeqCst)
    }

    pub fn group_count(&self) -> usize {
        match self.group_replacements() {
            0 => self.group_version() as usize,
            _ => self.lock_groups().iter().filter(|group| !group.is_deleted()).count(),
        }
    }

    pub(crate) fn has_second_group(&self) -> bool {
        self.lock_groups().iter().filter(|group| !group.is_deleted()).nth(1).is_some()
    }

    /// Whether there is no group, or only a default group that has never been deleted.
    pub(super) fn has_only_default_group(&self) -> bool {
        let is_original = |group: &SharedGroup| group.is_default() && group.serial() == 0;
        self.lock_groups().iter().all(|group| group.is_deleted() || is_original(group))
    }

    /// The cursors of all groups, including those that shards have yet to create.
    pub fn cursors(&self) -> i64 {
        self.lock_groups().iter().map(|group| group.cursors(self.partitions())).sum()
    }

    /// Gives a group a hold, and registers the group if it is new.
    ///
    /// # Errors
    /// [`RequestError::QuotaExceeded`] at [`limits::GROUPS_MAX`].
    pub(crate) fn add_hold(
        &self,
        now: MonoTime,
        name: &str,
        hold: Hold,
    ) -> Result<(GroupId, Arc<SharedGroup>), RequestError> {
        let mut groups = self.lock_groups();
        let known = groups.iter().position(|known| &**known.name() == name && !known.is_deleted());
        let index = match known {
            Some(index) => {
                self.change_group(&groups[index], |group| group.add_hold(hold));
                index
            }
            None => self.insert_group(&mut groups, name, hold)?,
        };
        let group = Arc::clone(&groups[index]);
        group.touch(now, hold);
        if hold == Hold::All {
            group.losses.set_gap();
            // Any shard may have messages. The change was reported before this reads the mask, and
            // a joining shard sets its bit before it reads the groups, so one observes the other.
            group.set_all_ready(self.shards.load(Ordering::SeqCst));
        }
        Ok((GroupId::from_index(index), group))
    }

    fn insert_group(
        &self,
        groups: &mut Groups,
        name: &str,
        hold: Hold,
    ) -> Result<usize, RequestError> {
        let vacant = groups.iter().position(|known| known.is_deleted());
        let index = vacant.unwrap_or(groups.len());
        if index >= limits::GROUPS_MAX {
            return Err(RequestError::QuotaExceeded {
                text: "the queue has reached its limit of 4096 consumer groups; delete unused \
                       groups, or give the queue groupExpiresMs, a TTL (ttlMs) or policy \
                       dropOldest, so that unused ones make room",
            });
        }
        let group = Arc::new(SharedGroup::new(name, self.group_replacements()));
        group.add_hold(hold);
        let overhead = &self.tenant.overhead;
        overhead.add_storage(group.overhead_bytes());
        overhead.add_cursors(group.cursors(self.partitions()));
        if vacant.is_some() {
            overhead.add_storage(-groups[index].overhead_bytes());
            groups[index] = group;
            self.groups.replacements.fetch_add(1, Ordering::SeqCst);
        } else {
            groups.push(group);
            self.groups.version.store(groups.len() as u32, Ordering::SeqCst);
        }
        Ok(index)
    }

    /// Releases a hold, and deletes the group if it was the last. Returns the number of cursors that
    /// end. After [`Hold::All`], the caller must notify [`Self::shards`].
    pub(crate) fn release_hold(&self, now: MonoTime, group: &SharedGroup, hold: Hold) -> u64 {
        self.renew(group.last_use(now));
        let _groups = self.lock_groups();
        self.change_group(group, |group| group.release_hold(hold)).unsigned_abs()
    }

    /// Records the use of a group that another shard may be deleting as abandoned. Returns `false`
    /// if it is deleted: it must then receive nothing, because its next pop would repeat that.
    #[cold]
    pub(crate) fn resume_group(&self, now: MonoTime, group: &SharedGroup, hold: Hold) -> bool {
        let _groups = self.lock_groups();
        group.touch(now, hold);
        !group.is_deleted()
    }

    /// Deletes the groups for which `should_delete` is true, and returns their number. The caller
    /// must notify [`Self::shards`].
    pub(crate) fn delete_groups(&self, mut should_delete: impl FnMut(&SharedGroup) -> bool) -> u64 {
        let mut deleted = 0;
        for group in self.lock_groups().iter() {
            if !group.is_deleted() && should_delete(group) {
                self.change_group(group, SharedGroup::mark_deleted);
                deleted += 1;
            }
        }
        deleted
    }

    /// Charges and reports a change of a listed group, and returns the change in its cursors.
    /// The caller must hold the lock.
    fn change_group(&self, group: &SharedGroup, change: impl FnOnce(&SharedGroup)) -> i64 {
        let (scope, cursors) = (group.scope(), group.cursors(self.partitions()));
        change(group);
        let added = group.cursors(self.partitions()) - cursors;
        self.tenant.overhead.add_cursors(added);
        if group.scope() != scope {
            self.groups.replacements.fetch_add(1, Ordering::SeqCst);
        }
        added
    }
}
