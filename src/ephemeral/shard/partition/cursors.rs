//! The consumer groups that have a cursor in one ring (partition).

use std::ops::{Deref, DerefMut, Index, IndexMut};

use smallvec::SmallVec;

use super::group::Group;
use crate::types::GroupId;

#[derive(Debug, Default)]
pub(crate) struct Cursors {
    /// Sorted by id. The first entry is stored inline, because most rings have one group.
    all: SmallVec<[Group; 1]>,
    /// Whether [`Self::take_losses`] may return any.
    pub(crate) has_losses: bool,
}

impl Cursors {
    #[inline(always)]
    fn position(groups: &[Group], id: GroupId) -> Result<usize, usize> {
        match groups.get(id.index()) {
            // This applies if all groups of the queue read the ring.
            Some(group) if group.id == id => Ok(id.index()),
            _ => Cursors::search(groups, id),
        }
    }

    #[inline(never)]
    fn search(groups: &[Group], id: GroupId) -> Result<usize, usize> {
        groups.binary_search_by_key(&id, |group| group.id)
    }

    #[inline(always)]
    pub(crate) fn find(&self, id: GroupId) -> Option<&Group> {
        Cursors::position(self, id).ok().map(|at| &self.all[at])
    }

    /// Returns the ids of the current entries. The iterator does not borrow the list.
    #[inline]
    pub(crate) fn ids(&self) -> impl Iterator<Item = GroupId> + use<> {
        let first = self.first().map(|group| group.id);
        // An empty vector allocates nothing.
        let rest = Vec::from_iter(self.iter().skip(1).map(|group| group.id));
        first.into_iter().chain(rest)
    }

    /// Records that a group has lost a message, and adds `skipped` to its count.
    pub(super) fn record_loss(&mut self, id: GroupId, skipped: u64) {
        self[id].skipped += skipped;
        self[id].has_other_loss = true;
        self.has_losses = true;
    }

    /// Returns the groups that have lost messages since the last call, with their skips.
    pub(crate) fn take_losses(&mut self) -> SmallVec<[(GroupId, u64); 4]> {
        self.has_losses = false;
        let take = |group: &mut Group| {
            let skipped = std::mem::take(&mut group.skipped);
            (std::mem::take(&mut group.has_other_loss) || skipped > 0)
                .then_some((group.id, skipped))
        };
        self.iter_mut().filter_map(take).collect()
    }

    pub(super) fn insert(&mut self, group: Group) {
        let at = Cursors::position(self, group.id).expect_err("the group has no cursor yet");
        self.all.insert(at, group);
    }

    pub(super) fn retain(&mut self, keep: impl FnMut(&mut Group) -> bool) {
        self.all.retain(keep);
        if self.all.capacity() > 2 * self.len() {
            self.all.shrink_to_fit();
        }
    }
}

impl Deref for Cursors {
    type Target = [Group];

    #[inline]
    fn deref(&self) -> &[Group] {
        &self.all
    }
}

impl DerefMut for Cursors {
    #[inline]
    fn deref_mut(&mut self) -> &mut [Group] {
        &mut self.all
    }
}

impl Index<GroupId> for Cursors {
    type Output = Group;

    #[inline(always)]
    fn index(&self, id: GroupId) -> &Group {
        self.find(id).expect("the group has a cursor")
    }
}

impl IndexMut<GroupId> for Cursors {
    #[inline(always)]
    fn index_mut(&mut self, id: GroupId) -> &mut Group {
        let groups = &mut *self.all;
        let at = Cursors::position(groups, id).expect("the group has a cursor");
        &mut groups[at]
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn groups_are_found_whichever_ids_are_missing() {
        let mut cursors = Cursors::default();
        for index in [4_000, 0, 2, 1, 7] {
            cursors.insert(Group::new(GroupId::from_index(index), index as u64, 0));
        }
        cursors.retain(|group| group.cursor != 1);
        let found = (0..4_096).filter_map(|index| cursors.find(GroupId::from_index(index)));
        assert_eq!(Vec::from_iter(found.map(|group| group.cursor)), [0, 2, 7, 4_000]);
        assert_eq!(Vec::from_iter(cursors.ids().map(GroupId::index)), [0, 2, 7, 4_000]);
    }
}
