//! Plans acks: resolves transaction ids to offsets and applies the rules in `settle`.
//!
//! Acks are grouped by cursor, a consumer group's position and lease in one partition. Validation
//! computes each cursor's new state and dead letters; applying adds them to the pending commit.
//!
//! Transaction ids can repeat in a partition, but `pop` keeps those under one lease distinct. A
//! lease id and a transaction id therefore name one message of a partition.
//!
//! `engine::dispatch` calls [`Planner::ack`]; transactions call its two phases separately. The
//! reply is sent after the batch has committed.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use hashbrown::HashMap;
use uuid::Uuid;

use super::batch::IDS_PER_WORK;
use super::planner::{Blocked, Plan, Planner, collect_all};
use super::search_state::SearchExtent;
use super::settle::{
    AckItem, AckTime, FailedMessage, LeaseCheck, Settled, renew, renewal, retry_window_ms, settle,
    unprocessed_from,
};
use crate::cache::{CursorRef, Load, PartitionRef};
use crate::failures::Outcomes;
use crate::storage::cipher::AssociatedData;
use crate::storage::lease_id::lease_scope;
use crate::storage::{CursorState, NewDeadLetter, SegmentRead};
use crate::types::{Ack, AckError, AckOutcome, AckStatus, Record, SegmentWriter, transaction_ids};
use queen_types::RequestError;
use queen_types::limits::ACK_DEAD_LETTER_BYTES_MAX;

/// Cached messages that one request examines on the engine thread. A worker searches the rest.
const EXAMINED_IDS_MAX: usize = 262_144;
/// Messages to prefetch after a cache miss, if they are small, for a client that acks one by one.
const PREFETCH_OFFSETS: i64 = 512;
/// How far from the last delivery a message that awaits no ack is certain to be found.
const NEARBY_OFFSETS: i64 = 65_536;

/// The effects of a request's acks, not yet applied.
pub(crate) struct ValidatedAcks {
    /// One per ack, in request order.
    pub(crate) outcomes: Vec<AckOutcome>,
    /// Indexes of the acks that complete or dead-letter a message that will be delivered again.
    redelivered: BTreeSet<usize>,
    pub(crate) updates: Vec<CursorUpdate>,
    /// The dead letters exceed their limit, and are missing from `updates`.
    is_too_large: bool,
}

pub(crate) struct CursorUpdate {
    pub(crate) cursor: CursorRef,
    pub(crate) state: CursorState,
    dead_letters: Vec<(FailedMessage, Record)>,
    is_exhausted: bool,
    /// The consumer's error for a message that will be delivered again.
    error: Option<Box<str>>,
    /// The cursors of the lease, if these acks renew it.
    renewed: Vec<CursorRef>,
    counts: Outcomes,
}

impl ValidatedAcks {
    /// Why the ack at `index` rolls back a transaction. This is stricter than its outcome, because
    /// the transaction's effects must commit only once per message.
    pub(crate) fn rollback_cause(&self, index: usize) -> Option<AckError> {
        let outcome = &self.outcomes[index];
        // A no-op means that an earlier attempt of the transaction has committed.
        let repeated = outcome.noop.then_some(AckError::Committed);
        let redelivered = self.redelivered.contains(&index).then_some(AckError::Redelivered);
        outcome.error.or(repeated).or(redelivered)
    }

    /// Rejects a request whose dead letters are too large for one commit, since a request is never
    /// split. A request for a single cursor is exempt, because the size of a pop already bounds it.
    pub(crate) fn check_size(&self) -> Result<(), RequestError> {
        if self.is_too_large {
            return Err(RequestError::DeadLettersTooLarge);
        }
        Ok(())
    }
}

impl Planner<'_> {
    pub(crate) fn ack(&mut self, acks: &[Ack]) -> Plan<Result<Vec<AckOutcome>, RequestError>> {
        let validated = self.validate_acks(&Vec::from_iter(acks), &[])?;
        self.finish_validation()?;
        Ok(validated.check_size().and_then(|()| {
            self.apply_acks(validated.updates);
            if self.scratch.searches.is_incomplete {
                let reason = "the valid acks were applied, but the search for the others was \
                    cancelled; keep the connection open until the response arrives";
                return Err(RequestError::DurableUnavailable {
                    reason: reason.into(),
                    outcome_unknown: true,
                });
            }
            Ok(validated.outcomes)
        }))
    }

    /// Validates acks. Those that name no lease must be under one of `required_leases`, if any.
    pub(crate) fn validate_acks(
        &mut self,
        acks: &[&Ack],
        required_leases: &[Box<str>],
    ) -> Plan<ValidatedAcks> {
        self.batch.work += acks.len() + required_leases.len() / IDS_PER_WORK;
        let required = required_leases.iter().filter_map(|id| Uuid::try_parse(id).ok()).collect();
        let mut by_cursor: BTreeMap<(i64, &str), Vec<usize>> = BTreeMap::new();
        let mut outcomes = Vec::with_capacity(acks.len());
        for (index, ack) in acks.iter().enumerate() {
            if let Some(partition_id) = ack.partition_id {
                by_cursor.entry((partition_id, &ack.group)).or_default().push(index);
            }
            outcomes.push(AckOutcome {
                transaction_id: ack.transaction_id.clone(),
                error: Some(AckError::NoConsumer),
                lease_released: false,
                dead_lettered: false,
                noop: false,
                conflated: None,
                retry_window_ms: None,
            });
        }
        let mut redelivered = BTreeSet::new();
        let mut renewed_leases = BTreeSet::new();
        let time = AckTime { sent_us: self.sent_us, now_us: self.now_us };
        let is_batch_failure =
            acks.len() > 1 && acks.iter().all(|ack| ack.status == AckStatus::Failed);
        let updates =
            collect_all(by_cursor.into_iter().map(|((partition_id, group), indexes)| {
                let Some(cursor) = self.cursor_of_group(partition_id, group)? else {
                    return Ok(None);
                };
                let own: Vec<&Ack> = indexes.iter().map(|&index| acks[index]).collect();
                let settled = self.settle_cursor(cursor, &own, &required, is_batch_failure)?;
                let conflated = self.count_conflated(cursor, &settled);
                let before = self.cache.cursor(cursor);
                let counts = self.count_outcomes(cursor, &own, &settled);
                let renewed = match renewal(&before, &settled, time) {
                    Some(lease_id) if renewed_leases.insert(lease_id) => {
                        self.live_lease(lease_id)?
                    }
                    _ => Vec::new(),
                };
                let options = self.options(cursor.partition.queue);
                for (index, result) in indexes.into_iter().zip(settled.outcomes) {
                    let outcome = &mut outcomes[index];
                    outcome.error = result.error;
                    outcome.conflated =
                        conflated.filter(|_| result.error.is_none() && !result.noop);
                    outcome.lease_released = settled.released && result.error.is_none();
                    outcome.dead_lettered = result.dead_lettered;
                    outcome.noop = result.noop;
                    outcome.retry_window_ms = acks[index]
                        .default_retry_limit
                        .map(|limit| retry_window_ms(options, limit));
                    redelivered.extend(result.is_redelivered.then_some(index));
                }
                let update = CursorUpdate {
                    cursor,
                    state: settled.state,
                    dead_letters: Vec::new(),
                    is_exhausted: settled.is_exhausted,
                    error: settled.error,
                    renewed,
                    counts,
                };
                Ok(Some((update, settled.failed)))
            }))?;
        let (mut updates, failed): (Vec<_>, Vec<_>) = updates.into_iter().flatten().unzip();
        let is_too_large = !self.read_dead_letters(&mut updates, failed)?;
        Ok(ValidatedAcks { outcomes, redelivered, updates, is_too_large })
    }

    /// Counts the effect of one cursor's acks for the queue's statistics.
    fn count_outcomes(&self, cursor: CursorRef, acks: &[&Ack], settled: &Settled) -> Outcomes {
        let before = self.cache.cursor(cursor);
        let mut counts = Outcomes { is_retry: before.attempts > 1, ..Outcomes::default() };
        let mut given_up = u64::from(settled.is_exhausted);
        for (ack, result) in acks.iter().zip(&settled.outcomes) {
            if result.error.is_none()
                && matches!(ack.status, AckStatus::Failed | AckStatus::DeadLetter)
            {
                counts.failed += 1;
                counts.error = counts.error.or_else(|| ack.error.clone());
                given_up +=
                    u64::from(ack.status == AckStatus::DeadLetter && !result.is_redelivered);
            }
        }
        // An ack also completes the messages before its own.
        counts.completed =
            settled.state.committed.abs_diff(before.committed).saturating_sub(given_up);
        if let Some(expired) = &self.cache.partition(cursor.partition).expired {
            // A lease can span messages that had expired and were not delivered.
            let passed = before.committed..settled.state.committed;
            let skipped = expired.count_settled(cursor.group_id, passed);
            counts.completed = counts.completed.saturating_sub(skipped as u64);
        }
        if self.is_conflated(cursor) {
            // The other settled messages were skipped.
            counts.completed = counts.completed.min(u64::from(counts.failed == 0));
        }
        counts
    }

    /// Adds the `failed` messages of each update to it. Returns `false`, without loading the rest,
    /// as soon as they are too large.
    fn read_dead_letters(
        &mut self,
        updates: &mut [CursorUpdate],
        failed: Vec<Vec<FailedMessage>>,
    ) -> Plan<bool> {
        let bytes_max = if updates.len() > 1 { ACK_DEAD_LETTER_BYTES_MAX } else { usize::MAX };
        let loads_before = self.needs.loads.len();
        let mut bytes = 0;
        let mut result = Ok(true);
        for (update, failures) in updates.iter_mut().zip(failed) {
            for failure in failures {
                match self.read_one(update.cursor.partition, failure.offset) {
                    Ok(Some(record)) => {
                        bytes += record.packed_bytes();
                        update.dead_letters.push((failure, record));
                    }
                    Ok(None) => {}
                    Err(Blocked) => result = Err(Blocked),
                }
                if bytes > bytes_max {
                    self.needs.loads.truncate(loads_before);
                    return Ok(false);
                }
            }
        }
        result
    }

    fn cursor_of_group(&mut self, partition_id: i64, group: &str) -> Plan<Option<CursorRef>> {
        let Some(partition) = self.partition_by_id(partition_id)? else {
            return Ok(None);
        };
        self.cursor_of(partition, group)
    }

    /// Computes the effect of one cursor's acks, without applying it.
    ///
    /// A request that fails all of its several messages does not show which of them is bad. If the
    /// lease allows it, none is charged, and they are delivered again in smaller parts.
    fn settle_cursor(
        &mut self,
        cursor: CursorRef,
        acks: &[&Ack],
        required_leases: &BTreeSet<Uuid>,
        is_batch_failure: bool,
    ) -> Plan<Settled> {
        let state = self.cache.cursor(cursor);
        let splits = is_batch_failure
            && state.lease_id.and_then(lease_scope).is_some_and(|it| it.is_splittable);
        let default_lease = LeaseCheck::any_of(required_leases, &state);
        let delivered = self.find_delivered(cursor, acks.iter().map(|ack| &*ack.transaction_id))?;
        let items = collect_all(acks.iter().map(|ack| {
            let lease = match LeaseCheck::of(ack.lease_id.as_deref()) {
                LeaseCheck::Unchecked => default_lease,
                own => own,
            };
            let id = ack.transaction_id.as_bytes();
            let mut offset = delivered[id];
            // The message is not awaiting an ack. This search only decides whether the ack is a
            // no-op or an error, and which error.
            if offset.is_none() && lease.admits(&state, self.sent_us) {
                offset = self.find_outside_delivery(cursor, id, lease)?;
            }
            // A message that fails after its deadline expires, whatever its retry count.
            let status = match (ack.status, offset) {
                (AckStatus::Failed, Some(offset))
                    if splits || self.has_expired(cursor.partition, offset)? =>
                {
                    AckStatus::Retry
                }
                (status, _) => status,
            };
            Ok(AckItem {
                offset,
                is_settled: offset.is_some_and(|offset| self.is_settled_by_expiry(cursor, offset)),
                status,
                lease,
                error: ack.error.as_deref(),
                default_retry_limit: ack.default_retry_limit,
            })
        }))?;
        let time = AckTime { sent_us: self.sent_us, now_us: self.now_us };
        let options = self.options(cursor.partition.queue);
        let mut settled = settle(&state, options, self.is_conflated(cursor), time, &items);
        let after = &mut settled.state;
        after.settled_count -= self.count_reserved(cursor, state.committed..after.committed);
        if settled.released
            && after.committed < after.batch_end
            && let Some(offset) = unprocessed_from(&items, &settled.outcomes)
        {
            after.give_back(offset);
        }
        let mut failures =
            items.iter().filter(|it| matches!(it.status, AckStatus::Failed | AckStatus::Retry));
        let fails_only_next = failures.next().is_some_and(|it| it.offset == Some(after.committed))
            && failures.next().is_none();
        if settled.released && splits {
            after.isolated_end = state.batch_end;
        } else if settled.released && fails_only_next && options.max_deliveries > 0 {
            after.isolated_end = after.isolated_end.max(after.committed + 1);
        }
        Ok(settled)
    }

    /// Finds transaction ids among the messages that were delivered to a group and not settled.
    fn find_delivered<'i>(
        &mut self,
        cursor: CursorRef,
        ids: impl Iterator<Item = &'i str>,
    ) -> Plan<HashMap<&'i [u8], Option<i64>>> {
        let mut offsets: HashMap<_, _> = ids.map(|id| (id.as_bytes(), None)).collect();
        let partition_id = cursor.partition.id;
        let delivered = self.delivered_range(cursor);
        let cached = self.cache.partition(cursor.partition);
        let retained =
            delivered.start.max(cached.first_offset)..delivered.end.min(cached.next_offset);
        let Some(start) = self.find_cached(partition_id, retained.clone(), &mut offsets) else {
            return Ok(offsets);
        };
        let searched = self.scratch.searches.find_delivered(partition_id, delivered, &mut offsets);
        if searched.is_err() && self.needs.prefetch.is_empty() {
            let end = retained.end.min(start + PREFETCH_OFFSETS);
            let read = SegmentRead { partition_id, start, required_end: start, end };
            self.needs.prefetch.push(Load::Segments(read));
        }
        searched.map(|()| offsets)
    }

    /// Fills in `offsets` from the cached start of `range`. Returns the offset at which the search
    /// stopped, unless it is complete.
    fn find_cached(
        &mut self,
        partition_id: i64,
        mut range: Range<i64>,
        offsets: &mut HashMap<&[u8], Option<i64>>,
    ) -> Option<i64> {
        let mut unresolved = offsets.len();
        while unresolved > 0 && !range.is_empty() {
            let segment = self.cache.segment(partition_id, range.start);
            let Some(segment) = segment.filter(|_| self.needs.examined_ids < EXAMINED_IDS_MAX)
            else {
                return Some(range.start);
            };
            let end = segment.range.end.min(range.end);
            let stored = (segment.range.start..end).zip(transaction_ids(&segment.payload));
            for (offset, id) in stored.skip((range.start - segment.range.start) as usize) {
                if let Some(slot @ None) = offsets.get_mut(id) {
                    *slot = Some(offset);
                    unresolved -= 1;
                }
                if unresolved == 0 {
                    break;
                }
            }
            let examined = (end - range.start) as usize;
            self.needs.examined_ids += examined;
            self.batch.work += examined / IDS_PER_WORK;
            range.start = end;
        }
        None
    }

    /// Finds a message that [`Self::find_delivered`] did not. Under a lease, a settled message takes
    /// precedence over a later one with the same id, because the ack may have been resent.
    fn find_outside_delivery(
        &mut self,
        cursor: CursorRef,
        id: &[u8],
        lease: LeaseCheck,
    ) -> Plan<Option<i64>> {
        let CursorState { committed, batch_end, .. } = self.cache.cursor(cursor);
        let is_conflated = self.is_conflated(cursor);
        let mut find = |start: i64, end: i64| -> Plan<Option<i64>> {
            let extent = SearchExtent::Between { start, end };
            let found = self.find_message(cursor.partition, id, extent, i64::MIN)?;
            Ok(found.map(|found| found.offset))
        };
        // Only a lease keeps `batch_end` constant while a worker searches. Without one, rounding
        // keeps the search from being repeated after every pop.
        if lease == LeaseCheck::Unchecked {
            let rounded = batch_end - batch_end % NEARBY_OFFSETS;
            return find(rounded - NEARBY_OFFSETS, rounded + 2 * NEARBY_OFFSETS);
        }
        match find(batch_end - NEARBY_OFFSETS, batch_end)? {
            // The lease skipped this message, so it is rejected like one that is not yet delivered.
            Some(offset) if is_conflated && offset >= committed => Ok(Some(batch_end)),
            Some(offset) => Ok(Some(offset)),
            None => find(batch_end, batch_end + NEARBY_OFFSETS),
        }
    }

    pub(crate) fn apply_acks(&mut self, updates: Vec<CursorUpdate>) {
        let mut all_renewed = Vec::new();
        for CursorUpdate { cursor, state, dead_letters, is_exhausted, error, renewed, counts } in
            updates
        {
            self.events(cursor.partition.queue).add_outcomes(cursor.group_id, counts);
            all_renewed.extend(renewed.into_iter().map(|other| (other, state.acked_us)));
            let is_dropped = is_exhausted && dead_letters.is_empty();
            self.events(cursor.partition.queue).traffic.dropped += u64::from(is_dropped);
            for (failure, record) in dead_letters {
                let group =
                    self.cache.queue(cursor.partition.queue).group_names[&cursor.group_id].clone();
                self.dead_letter(cursor.partition, &group, failure, record);
            }
            self.move_cursor(cursor, state);
            let key = (cursor.group_id, cursor.partition.id);
            self.batch.writes.cursor_errors.extend(error.map(|error| (key, error)));
        }
        for (cursor, acked_us) in all_renewed {
            let mut state = renew(&self.cache.cursor(cursor), self.now_us);
            // A first delivery that awaits its turn at a busy worker is not stuck.
            if state.lease_id.is_some() && state.attempts <= 1 {
                state.acked_us = state.acked_us.max(acked_us);
            }
            self.move_cursor(cursor, state);
        }
    }

    /// Adds a message to the DLQ. The group need not be registered.
    pub(crate) fn dead_letter(
        &mut self,
        partition: PartitionRef,
        group: &str,
        failure: FailedMessage,
        mut record: Record,
    ) {
        let FailedMessage { offset, error, retries, reason } = failure;
        let queue = self.cache.queue(partition.queue);
        let must_encrypt =
            queue.options().encryption || self.batch.keep_encrypted.contains(&record.message_id);
        // The message may have been stored before encryption was enabled, or not at all.
        if must_encrypt && !record.encrypted {
            record =
                self.settings.cipher.encrypt(AssociatedData::stored(partition.id, offset), record);
        }
        self.batch.bytes += record.packed_bytes();
        self.batch.work += 4;
        let cursor = queue
            .group_ids
            .get(group)
            .and_then(|&group_id| self.cache.partition(partition).find_cursor(group_id));
        self.batch.writes.dead_letters.push(NewDeadLetter {
            queue_id: queue.id(),
            partition_id: partition.id,
            group: group.into(),
            offset,
            error: error.into(),
            retries,
            attempts: cursor.map_or(0, |state| {
                let charged = if offset < state.batch_end { state.attempts.max(1) } else { 0 };
                charged.max(state.deliveries().count_at(offset).into())
            }),
            reason,
            failed_us: self.now_us,
            transaction_id: String::from_utf8_lossy(&record.transaction_id).into(),
            record: SegmentWriter::pack(&[record]),
        });
    }
}
