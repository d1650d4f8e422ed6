//! The partitions that may have messages for a consumer group.

use roaring::RoaringTreemap;

/// A superset of the partitions from which a group can pop now, served in rounds.
///
/// Partitions are stored as compressed ids and need not be cached, so millions of them cost a few
/// bytes each. A partition that becomes ready joins the next round and cannot starve the others.
#[derive(Debug)]
pub(crate) struct ReadySet {
    current_round: RoaringTreemap,
    next_round: RoaringTreemap,
    /// How many entries of `CachedQueue::append_log` have been added to the set.
    pub(super) appends_seen: usize,
    /// The partition after which the database scan for backlog resumes. Empty before the scan starts,
    /// and `None` once it is complete.
    pub(crate) scan_after: Option<Box<str>>,
}

impl ReadySet {
    pub(super) fn new(appends_seen: usize) -> ReadySet {
        ReadySet {
            current_round: RoaringTreemap::new(),
            next_round: RoaringTreemap::new(),
            appends_seen,
            scan_after: Some("".into()),
        }
    }

    pub(crate) fn insert(&mut self, partition_id: i64) {
        if !self.current_round.contains(partition_id as u64) {
            self.next_round.insert(partition_id as u64);
        }
    }

    pub(super) fn insert_all(&mut self, partition_ids: &RoaringTreemap) {
        self.next_round |= partition_ids - &self.current_round;
    }

    /// Removes a partition, after starting the next round if the current one is finished.
    pub(crate) fn remove(&mut self, partition_id: i64) {
        if self.current_round.is_empty() {
            std::mem::swap(&mut self.current_round, &mut self.next_round);
        }
        if !self.current_round.remove(partition_id as u64) {
            self.next_round.remove(partition_id as u64);
        }
    }

    /// Partition ids in the order in which they are served.
    pub(crate) fn iter(&self) -> impl Iterator<Item = i64> {
        self.current_round.iter().chain(&self.next_round).map(|id| id as i64)
    }

    pub(crate) fn len(&self) -> usize {
        (self.current_round.len() + self.next_round.len()) as usize
    }

    pub(super) fn memory_bytes(&self) -> usize {
        self.current_round.serialized_size() + self.next_round.serialized_size()
    }
}
