//! The key of a consumer group within its queue.

/// A consumer group's position in its queue's list of groups. It is the same on every shard and in
/// every partition, and may be reused after the group has been deleted.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct GroupId(u16);

impl GroupId {
    /// `index` must not exceed [`queen_types::limits::GROUPS_MAX`].
    #[inline]
    pub(crate) fn from_index(index: usize) -> GroupId {
        GroupId(index as u16)
    }

    #[inline]
    pub fn index(self) -> usize {
        self.0 as usize
    }
}
