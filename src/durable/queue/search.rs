//! Finds a message by transaction id, for deduplication and for acks.
//!
//! The partition's dedup index, an in-memory index of id hashes, narrows the search to a few short
//! offset ranges, usually none. Cached ranges are checked at once. A worker searches the others,
//! and the part of the partition that is not indexed, by the hashes stored with the messages. The
//! result is exact however small the cache is.
//!
//! `push` and `ack` call [`Planner::find_message`] during validation. If a worker is needed, the
//! scheduler runs all of the request's searches as one task, then plans the request again.

use std::cmp::Reverse;
use std::ops::Range;
use std::sync::Arc;

use hashbrown::HashMap;

use super::planner::{Blocked, Plan, Planner};
use super::search_state::{FoundMessage, PartitionSearch, SearchExtent, SearchResult, Searches};
use super::task::{StepOutcome, Task, TaskKind};
use crate::admin::LockScope;
use crate::cache::{Load, PartitionRef};
use crate::storage::{OffsetRange, READ_OFFSETS_MAX, SegmentRead, Store, hash_of};
use crate::types::Cancellation;
use queen_postgres::DbError;

/// Longer ranges are left to a worker even if they are cached.
const INLINE_SEARCH_OFFSETS_MAX: i64 = 256;

impl Planner<'_> {
    /// Finds a message with this transaction id, or returns [`Blocked`] after requesting a database
    /// read. Messages created before `since_us` are ignored.
    pub(crate) fn find_message(
        &mut self,
        partition: PartitionRef,
        transaction_id: &[u8],
        extent: SearchExtent,
        since_us: i64,
    ) -> Plan<Option<FoundMessage>> {
        let window_us = i64::from(self.options(partition.queue).dedup_window_s) * 1_000_000;
        let cached = self.cache.partition(partition);
        let mut start = cached.first_offset.max(extent.offsets().start);
        let end = cached.next_offset.min(extent.offsets().end);
        let results = &self.scratch.searches.results;
        if !results.is_empty()
            && let Some(result) = results.get(&(partition.id, extent, transaction_id.into()))
        {
            let found = result.found.filter(|found| found.created_us >= since_us);
            if found.is_some() || extent != SearchExtent::DedupWindow {
                return Ok(found);
            }
            start = start.max(result.searched_to);
        }

        let hash = hash_of(transaction_id);
        let is_dedup = extent == SearchExtent::DedupWindow;
        // Otherwise an incomplete index is one that has not been loaded yet.
        let is_cache_full = is_dedup && self.cache.dedup_evicted_us >= since_us;
        let needed_since_us = if is_dedup { since_us } else { i64::MAX };
        let index = self.cache.dedup_index(partition, window_us, needed_since_us, self.now_us);
        let mut ranges = index.candidates(hash);
        let is_incomplete = start < index.range.start && index.unindexed_us >= since_us;
        let misses = u64::from(is_incomplete && is_cache_full);
        if is_incomplete {
            let indexed = index.range.clone();
            if is_dedup && index.frozen_until_us <= self.now_us {
                // Pages grow, because the start of the window is not known in advance.
                let page = (7 * (indexed.end - indexed.start)).clamp(512, READ_OFFSETS_MAX);
                let start = start.max(indexed.start - page);
                let end = indexed.start;
                let page = OffsetRange { partition_id: partition.id, start, end };
                self.events(partition.queue).traffic.dedup_misses += misses;
                return self.load(Load::Hashes(page));
            }
            ranges.push(start..indexed.start);
        }

        let mut uncached = Vec::new();
        for range in ranges {
            let range = range.start.max(start)..range.end.min(end);
            match self.search_cache(partition, range.clone(), transaction_id, extent) {
                Ok(Some(found)) if found.created_us >= since_us => return Ok(Some(found)),
                Ok(_) => {}
                Err(Blocked) => uncached.push(range),
            }
        }
        if uncached.is_empty() {
            return Ok(None);
        }
        self.events(partition.queue).traffic.dedup_misses += misses;
        let requested = &mut self.scratch.searches.requested;
        let search = requested
            .entry((partition.id, extent))
            .or_insert_with(|| PartitionSearch { since_us, ..PartitionSearch::default() });
        search.since_us = search.since_us.min(since_us);
        search.searched_to = end;
        search.ranges.append(&mut uncached);
        search.add_id(hash, transaction_id);
        Err(Blocked)
    }

    /// Finds the newest message with this id in or near `range`, if the range is short and cached.
    fn search_cache(
        &mut self,
        partition: PartitionRef,
        mut range: Range<i64>,
        transaction_id: &[u8],
        extent: SearchExtent,
    ) -> Plan<Option<FoundMessage>> {
        if range.end - range.start > INLINE_SEARCH_OFFSETS_MAX {
            return Err(Blocked);
        }
        if let Some(records) = self.batch.unpacked.get(&partition) {
            let base_offset = self.cache.partition(partition).next_offset - records.len() as i64;
            for offset in (range.start.max(base_offset)..range.end).rev() {
                let record = &records[(offset - base_offset) as usize];
                if record.transaction_id == transaction_id {
                    return Ok(Some(FoundMessage::new(offset, record)));
                }
            }
            range.end = range.end.min(base_offset);
        }
        while !range.is_empty() {
            let segment = self.cache.segment(partition.id, range.end - 1).ok_or(Blocked)?;
            if let Some(found) = FoundMessage::in_segment(segment, transaction_id, extent) {
                return Ok(Some(found));
            }
            range.end = segment.range.start;
        }
        Ok(None)
    }
}

impl Searches {
    /// Fills in the missing `offsets` from a worker's search of the `delivered` messages, or
    /// requests that search. The worker caches nothing, so the size of the messages is irrelevant.
    pub(super) fn find_delivered(
        &mut self,
        partition_id: i64,
        delivered: Range<i64>,
        offsets: &mut HashMap<&[u8], Option<i64>>,
    ) -> Plan<()> {
        let extent = SearchExtent::Delivered { start: delivered.start, end: delivered.end };
        let mut result = Ok(());
        for (&id, offset) in offsets.iter_mut().filter(|(_, offset)| offset.is_none()) {
            if let Some(searched) = self.results.get(&(partition_id, extent, id.into())) {
                *offset = searched.found.map(|found| found.offset);
                continue;
            }
            let search = self.requested.entry((partition_id, extent)).or_insert_with(|| {
                let ranges = vec![delivered.clone()];
                PartitionSearch { since_us: i64::MIN, ranges, ..PartitionSearch::default() }
            });
            search.add_id(hash_of(id), id);
            result = Err(Blocked);
        }
        result
    }

    /// Records that an id is not a duplicate of any message before `offset`.
    pub(crate) fn assume_absent(&mut self, partition_id: i64, transaction_id: &[u8], offset: i64) {
        let key = (partition_id, SearchExtent::DedupWindow, transaction_id.into());
        self.results.entry(key).or_insert(SearchResult { searched_to: offset, found: None });
    }

    /// Turns the searches requested by the last attempt into one task.
    pub(crate) fn take_task(&mut self, cancellation: Option<&Arc<Cancellation>>) -> Option<Task> {
        if self.requested.is_empty() {
            return None;
        }
        let mut searches = Vec::from_iter(std::mem::take(&mut self.requested));
        for (_, search) in &mut searches {
            search.ranges.sort_unstable_by_key(|range| range.start);
            search.ranges.dedup_by(|next, kept| {
                let overlaps = next.start <= kept.end;
                kept.end = if overlaps { kept.end.max(next.end) } else { kept.end };
                overlaps
            });
        }
        let cancellation = cancellation.cloned();
        Some(Task::new(TaskKind::BoundedRead, LockScope::None, move |store| {
            if cancellation.as_deref().is_some_and(Cancellation::is_cancelled) {
                cancel_optional(&mut searches);
            }
            if compare_matches(store, &mut searches)? || scan_hashes(store, &mut searches)? {
                return Ok(StepOutcome::Continue);
            }
            let searches = std::mem::take(&mut searches);
            Ok(StepOutcome::resume(|_, scratch| scratch.searches.store_results(searches)))
        }))
    }

    fn store_results(&mut self, searches: Vec<KeyedSearch>) {
        for ((partition_id, extent), mut search) in searches {
            self.is_incomplete |= search.is_cancelled;
            // The last result for an id replaces the others.
            if extent.finds_oldest() {
                search.found.sort_by_key(|(_, message)| Reverse(message.offset));
            }
            let found = search.found.into_iter().map(|(id, found)| (id, Some(found)));
            let missing = search.ids.into_values().flatten().map(|id| (id, None));
            for (id, found) in missing.chain(found) {
                let result = SearchResult { searched_to: search.searched_to, found };
                self.results.insert((partition_id, extent, id), result);
            }
        }
    }
}

type KeyedSearch = ((i64, SearchExtent), PartitionSearch);

/// Ends the searches for messages that await no ack. They affect only the response, whereas the
/// others decide what is written.
fn cancel_optional(searches: &mut [KeyedSearch]) {
    for ((_, extent), search) in searches {
        if matches!(extent, SearchExtent::Between { .. }) {
            search.ranges.clear();
            search.matches.clear();
            search.is_cancelled = true;
        }
    }
}

/// Reads the next page of hashes. Returns `false` if none were left.
fn scan_hashes(store: &mut dyn Store, searches: &mut [KeyedSearch]) -> Result<bool, DbError> {
    let mut reads = Vec::new();
    let mut owners = Vec::new();
    let mut capacity = READ_OFFSETS_MAX;
    for (index, &((partition_id, _), ref search)) in searches.iter().enumerate() {
        for range in search.ranges.iter().rev() {
            if capacity <= 0 || search.ids.is_empty() {
                break;
            }
            let start = range.start.max(range.end - capacity);
            capacity -= (range.end - start).max(32);
            reads.push(OffsetRange { partition_id, start, end: range.end });
            owners.push(index);
        }
    }
    if reads.is_empty() {
        return Ok(false);
    }
    for ((rows, read), index) in store.read_hashes(&reads)?.into_iter().zip(reads).zip(owners) {
        let PartitionSearch { ids, ranges, matches, since_us, .. } = &mut searches[index].1;
        let entries = rows.iter().flat_map(|row| row.entries()).rev();
        matches.extend(entries.filter(|(_, hash)| ids.contains_key(hash)));
        let rest = ranges.pop().map(|range| range.start..read.start);
        ranges.extend(rest.filter(|rest| !rest.is_empty()));
        if rows.first().is_some_and(|oldest| oldest.created_us < *since_us) {
            ranges.clear();
        }
    }
    Ok(true)
}

/// Reads the next messages whose hash matched. Returns `false` if none were left.
fn compare_matches(store: &mut dyn Store, searches: &mut [KeyedSearch]) -> Result<bool, DbError> {
    let mut reads = Vec::new();
    let mut owners = Vec::new();
    for (index, &((partition_id, _), ref search)) in searches.iter().enumerate() {
        // A repeated request matches a run of consecutive offsets.
        let runs = search.matches.chunk_by(|newer, older| newer.0 == older.0 + 1);
        for run in runs.take(1_024 - reads.len()) {
            reads.push(SegmentRead::exact(partition_id, run[run.len() - 1].0..run[0].0 + 1));
            owners.push(index);
        }
    }
    if reads.is_empty() {
        return Ok(false);
    }
    for (load, index) in store.read_headers(&reads)?.into_iter().zip(owners) {
        let ((_, extent), PartitionSearch { ids, matches, found, .. }) = &mut searches[index];
        matches.retain(|&(offset, hash)| {
            let position = load.segments.partition_point(|one| one.range.end <= offset);
            let Some(segment) = load.segments.get(position).filter(|one| one.range.start <= offset)
            else {
                return offset >= load.first_offset;
            };
            for id in ids.get(&hash).into_iter().flatten() {
                let message = FoundMessage::in_segment(segment, id, *extent);
                found.extend(message.map(|message| (id.clone(), message)));
            }
            false
        });
    }
    // Segments may arrive in any order, so an id is settled only once its page is compared.
    for ((_, extent), search) in searches {
        if !search.matches.is_empty() || extent.finds_oldest() {
            continue;
        }
        search.found.sort_by_key(|(_, message)| message.offset);
        for (id, _) in &search.found {
            let hash = hash_of(id);
            let mut colliding = search.ids.remove(&hash).unwrap_or_default();
            colliding.retain(|other| other != id);
            search.ids.extend((!colliding.is_empty()).then_some((hash, colliding)));
        }
    }
    Ok(true)
}
