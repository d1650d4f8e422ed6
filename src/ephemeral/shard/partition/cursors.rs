//! The consumer groups that have a cursor in one ring (partition).

use std::ops::{Deref, DerefMut, Index, IndexMut};

use smallvec::SmallVec;

use super::cursor::Cursor;
use super::dormant::Dormant;
use super::slots::Slots;
use crate::types::GroupId;

#[derive(Debug, Default)]
pub(crate) struct Cursors {
    /// Sorted by id. The first entry is stored inline, because most rings have one group.
    all: SmallVec<Cursor, 1>,
    pub(super) dormant: Option<Box<Dormant>>,
    /// Whether [`Self::take_losses`] may return any.
    pub(crate) has_losses: bool,
}

impl Cursors {
    #[inline(always)]
    fn index_of(cursors: &[Cursor], id: GroupId) -> Result<usize, usize> {
        match cursors.get(id.index()) {
            // This applies if all groups of the queue read the ring.
            Some(cursor) if cursor.id == id => Ok(id.index()),
            _ => Cursors::search(cursors, id),
        }
    }

    #[inline(never)]
    fn search(cursors: &[Cursor], id: GroupId) -> Result<usize, usize> {
        cursors.binary_search_by_key(&id, |cursor| cursor.id)
    }

    #[inline(always)]
    pub(crate) fn find(&self, id: GroupId) -> Option<&Cursor> {
        Cursors::index_of(self, id).ok().map(|at| &self.all[at])
    }

    /// Returns the ids of the cursors that are not dormant. The iterator does not borrow the list.
    #[inline]
    pub(crate) fn awake_ids(&self) -> impl Iterator<Item = GroupId> + use<> {
        if let Some(dormant) = &self.dormant {
            return None.into_iter().chain(dormant.awake.clone());
        }
        let first = self.first().map(|cursor| cursor.id);
        // An empty vector allocates nothing.
        let rest = Vec::from_iter(self.iter().skip(1).map(|cursor| cursor.id));
        first.into_iter().chain(rest)
    }

    /// Whether [`Self::make_dormant`] is in effect, even if it selected no cursor.
    pub(crate) fn has_dormant(&self) -> bool {
        self.dormant.is_some()
    }

    #[inline]
    pub(crate) fn awake_count(&self) -> usize {
        self.dormant.as_ref().map_or(self.len(), |dormant| dormant.awake.len())
    }

    #[inline(always)]
    pub(super) fn for_each_awake(&mut self, mut visit: impl FnMut(&mut Cursor)) {
        let Some(dormant) = &self.dormant else {
            return self.all.iter_mut().for_each(visit);
        };
        for &id in &dormant.awake {
            let at = Cursors::index_of(&self.all, id).expect("the group has a cursor");
            visit(&mut self.all[at]);
        }
    }

    /// Makes the selected cursors dormant. They must have no leases, redeliveries or waiters.
    pub(crate) fn make_dormant(&mut self, tail: u64, select: impl Fn(&Cursor) -> bool) {
        self.iter_mut().for_each(|cursor| cursor.is_dormant = select(cursor));
        self.dormant = Some(Box::new(Dormant::new(self, tail)));
    }

    /// Counts the drop of a message for the dormant cursors. The caller then updates the others.
    pub(super) fn prepare_drop(&mut self, slots: &mut Slots, sequence: u64) {
        if let Some(dormant) = &mut self.dormant
            && slots.is_live(sequence)
            && !dormant.count_drop(sequence, slots.oldest_live() == Some(sequence), slots.live())
        {
            self.wake();
        }
    }

    /// Wakes the dormant cursors. The shard must then report their losses.
    #[cold]
    pub(crate) fn wake(&mut self) {
        if let Some(dormant) = self.dormant.take() {
            self.all.iter_mut().filter(|it| it.is_dormant).for_each(|it| dormant.wake(it));
            self.has_losses = true;
        }
    }

    /// Records that a group has lost a message, and adds `skipped` to its count.
    pub(super) fn record_loss(&mut self, id: GroupId, skipped: u64) {
        self[id].skipped += skipped;
        self[id].has_other_loss = true;
        self.has_losses = true;
    }

    /// Returns the groups that have lost messages since the last call, with their skips.
    pub(crate) fn take_losses(&mut self) -> SmallVec<(GroupId, u64), 4> {
        self.has_losses = false;
        let mut losses = SmallVec::new();
        self.for_each_awake(|cursor| {
            if std::mem::take(&mut cursor.has_other_loss) || cursor.skipped > 0 {
                losses.push((cursor.id, std::mem::take(&mut cursor.skipped)));
            }
        });
        losses
    }

    pub(super) fn insert(&mut self, cursor: Cursor) {
        let at = Cursors::index_of(self, cursor.id).expect_err("the group has no cursor yet");
        self.wake();
        self.all.insert(at, cursor);
    }

    pub(super) fn retain(&mut self, keep: impl FnMut(&mut Cursor) -> bool) {
        self.wake();
        self.all.retain_mut(keep);
        if self.all.capacity() > 2 * self.len() {
            self.all.shrink_to_fit();
        }
    }
}

impl Deref for Cursors {
    type Target = [Cursor];

    #[inline]
    fn deref(&self) -> &[Cursor] {
        &self.all
    }
}

/// Wakes the dormant cursors.
impl DerefMut for Cursors {
    #[inline]
    fn deref_mut(&mut self) -> &mut [Cursor] {
        self.wake();
        &mut self.all
    }
}

impl Index<GroupId> for Cursors {
    type Output = Cursor;

    #[inline(always)]
    fn index(&self, id: GroupId) -> &Cursor {
        self.find(id).expect("the group has a cursor")
    }
}

/// Wakes the dormant cursors, if this is one of them.
impl IndexMut<GroupId> for Cursors {
    #[inline(always)]
    fn index_mut(&mut self, id: GroupId) -> &mut Cursor {
        if self.dormant.is_some() && self[id].is_dormant {
            self.wake();
        }
        let cursors = &mut *self.all;
        let at = Cursors::index_of(cursors, id).expect("the group has a cursor");
        &mut cursors[at]
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn groups_are_found_whichever_ids_are_missing() {
        let mut cursors = Cursors::default();
        for index in [4_000, 0, 2, 1, 7] {
            cursors.insert(Cursor::new(GroupId::from_index(index), index as u64, 0));
        }
        cursors.retain(|cursor| cursor.position != 1);
        let found = (0..4_096).filter_map(|index| cursors.find(GroupId::from_index(index)));
        assert_eq!(Vec::from_iter(found.map(|cursor| cursor.position)), [0, 2, 7, 4_000]);
        assert_eq!(Vec::from_iter(cursors.awake_ids().map(GroupId::index)), [0, 2, 7, 4_000]);
    }
}
