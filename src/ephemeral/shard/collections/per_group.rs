//! A list with one entry for each consumer group of a queue.

use std::ops::{Index, IndexMut};
use std::slice;

use smallvec::SmallVec;

use crate::types::GroupId;

/// The first entry is stored inline, because most queues have one group.
#[derive(Debug)]
pub(crate) struct PerGroup<T>(SmallVec<T, 1>);

impl<T> PerGroup<T> {
    pub(crate) fn new() -> PerGroup<T> {
        PerGroup(SmallVec::new())
    }

    #[inline]
    pub(crate) fn len(&self) -> usize {
        self.0.len()
    }

    pub(crate) fn push(&mut self, entry: T) -> GroupId {
        let group = GroupId::from_index(self.len());
        self.0.push(entry);
        group
    }

    /// Returns the ids of the current entries. The iterator does not borrow the list.
    #[inline]
    pub(crate) fn ids(&self) -> impl Iterator<Item = GroupId> + use<T> {
        (0..self.len()).map(GroupId::from_index)
    }

    #[inline]
    pub(crate) fn iter(&self) -> slice::Iter<'_, T> {
        self.0.iter()
    }

    #[inline]
    pub(crate) fn iter_mut(&mut self) -> slice::IterMut<'_, T> {
        self.0.iter_mut()
    }

    #[inline]
    pub(crate) fn entries(&self) -> impl Iterator<Item = (GroupId, &T)> {
        self.ids().zip(self.iter())
    }

    #[inline]
    pub(crate) fn entries_mut(&mut self) -> impl Iterator<Item = (GroupId, &mut T)> {
        self.ids().zip(self.iter_mut())
    }
}

impl<T> Index<GroupId> for PerGroup<T> {
    type Output = T;

    #[inline]
    fn index(&self, group: GroupId) -> &T {
        &self.0[group.index()]
    }
}

impl<T> IndexMut<GroupId> for PerGroup<T> {
    #[inline]
    fn index_mut(&mut self, group: GroupId) -> &mut T {
        &mut self.0[group.index()]
    }
}
