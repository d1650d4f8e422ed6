//! Expires messages whose TTL has passed, for all consumer groups at once.
//!
//! Due messages are found by pops and by *checks*: stored reminders to examine part of a queue at a
//! given time, which the background *expiry scan* runs. Stored messages are immutable, so a
//! partition records its expired offsets in [`ExpiredOffsets`], as a prefix and individual *holes*
//! after it. To *dispose* of a message is to apply `onExpired` to it. That can be
//! [deferred](super::deferred) for some groups.
//!
//! Expiry is not part of the request that triggers it, so it may happen during validation.
//!
//! `pop` calls [`Planner::live_range`] before it delivers, `expiry::checks` and `overflow` call the
//! `expire_*` methods, and writes call [`Planner::schedule_check`]. Expired messages go to
//! `dispose`, and the offsets commit with the batch.

use std::ops::Range;

use super::batch::BATCH_EXPIRY_WORK;
use super::planner::{Blocked, ExpiryPlan, ExpiryStop, Plan, Planner};
use crate::cache::{CursorRef, PartitionRef, QueueKey};
use crate::storage::{CheckSubject, ExpiredOffsets};
use crate::types::{DueKind, QueueTtl, Record};

/// Maximum number of messages, and of bytes, to examine at a time.
const STEP_OFFSETS: i64 = 256;
const STEP_BYTES: usize = 1 << 20;
/// Maximum number of expired messages that a pop skips to fill its batch.
const SPANNED_HOLES_MAX: i64 = 4_096;

/// The time at which a message expires. If its deadline is not after its arrival, as with a TTL of
/// zero, it expires `grace_us` after arrival, so that a pop that was already waiting can take it.
pub(super) fn due_us(ttl: QueueTtl, record: &Record, grace_us: i64) -> Option<i64> {
    let deadline_us = ttl.deadline_us(record.created_us, record.ttl_ms())?;
    let arrival_us = record.created_us + ttl.delay_us;
    let is_final = record.is_overdue() || ttl.cutoff.covers(record.created_us, record.ttl_ms());
    Some(if deadline_us > arrival_us || is_final { deadline_us } else { arrival_us + grace_us })
}

impl Planner<'_> {
    pub(crate) fn schedule_check(&mut self, queue: QueueKey, subject: CheckSubject, due_us: i64) {
        self.batch.schedule_check(self.cache, queue, subject, due_us);
    }

    /// Prepares for a rewind: a change, such as a seek, that makes consumed messages pending again.
    /// Those that have expired by now get no dead letter. Schedules checks, which run once the
    /// change has released its lock. They cover messages with their own TTL only if
    /// `checks_own_ttls` is set.
    pub(crate) fn prepare_rewind(&mut self, queue: QueueKey, checks_own_ttls: bool) {
        let options = self.options(queue);
        if !options.uses_ttl() {
            return;
        }
        let ttl = options.ttl();
        let after = "".into();
        if checks_own_ttls && options.has_message_ttl {
            self.schedule_check(queue, CheckSubject::RewoundPartitions { after }, self.now_us);
        } else if ttl.has_queue_ttl() {
            self.schedule_check(queue, CheckSubject::Partitions { after }, self.now_us);
        }
        let cutoff = ttl.cutoff_at(self.now_us);
        self.update_queue(queue, |row| row.options.expiry_cutoff = cutoff);
    }

    /// Whether any message of the partition can be expired.
    pub(super) fn uses_expiry(&self, partition: PartitionRef) -> bool {
        self.cache.partition(partition).expired.is_some()
            || self.options(partition.queue).ttl().has_queue_ttl()
    }

    /// Makes sure that a message being appended will be checked. Its own TTL gets a check when its
    /// segment is packed.
    pub(super) fn watch_message(&mut self, partition: PartitionRef, record: &Record) {
        let ttl = self.options(partition.queue).ttl();
        let Some(due_us) = due_us(ttl, record, 0) else {
            return;
        };
        self.batch.has_immediate_messages |= due_us <= self.now_us;
        if due_us <= self.now_us && self.options(partition.queue).drop_oldest {
            let queue_id = self.cache.queue(partition.queue).id();
            self.cache.immediate.add(self.now_us / self.settings.ttl_tick_us, queue_id);
        }
        self.cache.queue_mut(partition.queue).note_due(due_us);
        if record.ttl_ms().is_some() && !self.options(partition.queue).has_message_ttl {
            self.update_queue(partition.queue, |row| row.options.has_message_ttl = true);
        }
        let cached = self.cache.partition_mut(partition);
        let needs_check =
            ttl.ttl_ms.is_some() && !std::mem::replace(&mut cached.has_head_check, true);
        if record.ttl_ms().is_some() && cached.expired.is_none() {
            self.update_expired(partition, |_| {});
        }
        if needs_check {
            self.schedule_check(partition.queue, CheckSubject::Head(partition.id), due_us);
        }
    }

    pub(super) fn has_expired(&mut self, partition: PartitionRef, offset: i64) -> Plan<bool> {
        if !self.uses_expiry(partition) {
            return Ok(false);
        }
        let ttl = self.options(partition.queue).ttl();
        let due_us = self.read_one(partition, offset)?.and_then(|record| due_us(ttl, &record, 0));
        Ok(self.cache.partition(partition).is_expired(offset)
            || due_us.is_some_and(|due_us| due_us <= self.now_us))
    }

    /// Returns the range of a group's next `count` live messages, after expiring the others in it.
    /// The range ends before an expired message that the pop must leave to the expiry scan, and
    /// before one that is reserved for another group.
    pub(super) fn live_range(
        &mut self,
        cursor: CursorRef,
        count: i64,
        waiting_since_us: Option<i64>,
    ) -> ExpiryPlan<Range<i64>> {
        let CursorRef { partition, group_id } = cursor;
        if !self.uses_expiry(partition) {
            self.pass_over_reserved(cursor);
            let Range { start, end } = self.cache.partition(partition).unconsumed(group_id);
            return Ok(start..self.end_before_reserved(cursor, start..end.min(start + count)));
        }
        let mut lookahead = 0;
        loop {
            self.dispose_deferred(partition, Some(group_id))?;
            self.skip_holes(cursor);
            if self.pass_over_reserved(cursor) {
                continue;
            }
            let cached = self.cache.partition(partition);
            let Range { start, end } = cached.unconsumed(group_id);
            let end = end.min(start + count + SPANNED_HOLES_MAX);
            let live = (start..self.end_before_reserved(cursor, start..end))
                .filter(|&offset| !cached.is_expired(offset));
            let end = live.take(count as usize).last().map_or(start, |last| last + 1);
            let is_start_live = !cached.is_expired(start);
            let due = self.due_for_pop(cursor, start..end + lookahead, waiting_since_us)?;
            let Some(&(first_due, _)) = due.first() else {
                return Ok(start..end);
            };
            let result = self.expire(partition, due);
            if is_start_live && start < first_due && result == Err(ExpiryStop::SkipPartition) {
                return Ok(start..end.min(first_due));
            }
            result?;
            lookahead = STEP_OFFSETS;
        }
    }

    /// Returns the first messages in `range` that a pop must expire instead of delivering.
    /// `waiting_since_us` is the arrival time of a long poll.
    pub(super) fn due_for_pop(
        &mut self,
        cursor: CursorRef,
        range: Range<i64>,
        waiting_since_us: Option<i64>,
    ) -> Plan<Vec<(i64, Record)>> {
        let partition = cursor.partition;
        let delivered_end = self.cache.cursor(cursor).batch_end;
        let ttl = self.options(partition.queue).ttl();
        let messages = self.read(partition, range, self.settings.pop_max_bytes)?;
        let due = messages.records().filter(|(offset, record)| {
            let was_waiting = *offset >= delivered_end
                && waiting_since_us
                    .is_some_and(|since_us| since_us <= record.created_us + ttl.delay_us);
            let grace_us = if was_waiting { self.settings.ttl_tick_us } else { 0 };
            due_us(ttl, record, grace_us).is_some_and(|due_us| due_us <= self.now_us)
                && !self.cache.partition(partition).is_expired(*offset)
        });
        let due = Vec::from_iter(due.take(STEP_OFFSETS as usize));
        // The pops that were waiting for this batch's messages go first.
        if self.batch.has_immediate_messages
            && due.iter().any(|(_, record)| record.created_us == self.now_us)
        {
            return Err(Blocked);
        }
        Ok(due)
    }

    /// Expires the due messages at the start of the backlog. Returns when the next one is due.
    pub(crate) fn expire_head(&mut self, partition: PartitionRef) -> ExpiryPlan<Option<i64>> {
        self.require_all_cursors(partition)?;
        let mut count = 1;
        loop {
            let start = self.cache.backlog_start(partition);
            let next_us = self.expire_range(partition, start..start + count)?;
            if self.cache.backlog_start(partition) == start {
                return Ok(next_us);
            }
            count = STEP_OFFSETS;
        }
    }

    /// Expires the due messages of `range`, up to a byte limit. Returns when the next one is due.
    pub(crate) fn expire_range(
        &mut self,
        partition: PartitionRef,
        range: Range<i64>,
    ) -> ExpiryPlan<Option<i64>> {
        let ttl = self.options(partition.queue).ttl();
        let grace_us = self.settings.ttl_tick_us;
        let start = range.start.max(self.cache.backlog_start(partition));
        let messages = self.read(partition, start..range.end, STEP_BYTES)?;
        let cached = self.cache.partition(partition);
        if messages.range.is_empty() && messages.error.is_some() {
            // A corrupt message has no time of its own, but is no newer than the last one.
            let deadline_us = ttl.deadline_us(cached.written_us, None);
            if deadline_us.is_some_and(|deadline_us| deadline_us <= self.now_us) {
                self.update_expired(partition, |expired| _ = expired.holes.insert(start as u64));
                return Ok(None);
            }
            return Ok(deadline_us);
        }
        let (due, later): (Vec<_>, Vec<_>) = messages
            .records()
            .filter(|(offset, _)| !cached.is_expired(*offset))
            .partition(|(_, record)| {
                due_us(ttl, record, grace_us).is_some_and(|due_us| due_us <= self.now_us)
            });
        self.expire(partition, due)?;
        Ok(later.iter().filter_map(|(_, record)| due_us(ttl, record, grace_us)).min())
    }

    /// Checks a bounded range of messages from `start` that a rewind has made pending again, and
    /// schedules a check for the rest. Their original checks ended when all groups consumed them.
    pub(crate) fn expire_rewound(&mut self, partition: PartitionRef, start: i64) -> ExpiryPlan<()> {
        self.wait_for(self.locks.any_group_holder(self.tenant))?;
        self.reserve_expiry_work(partition.queue)?;
        let Some(expired) = &self.cache.partition(partition).expired else {
            return Ok(());
        };
        let consumed_before = expired.consumed_before;
        let start = start.max(self.cache.backlog_start(partition));
        let messages =
            self.read(partition, start..consumed_before.min(start + STEP_OFFSETS), STEP_BYTES)?;
        if !messages.range.is_empty() {
            let partition_id = partition.id;
            let end = messages.range.end;
            if let Some(due_us) = self.expire_range(partition, start..end)? {
                let subject = CheckSubject::Segment { partition_id, start, end };
                self.schedule_check(partition.queue, subject, due_us);
            }
            let rest = CheckSubject::Rewound { partition_id, start: end };
            self.schedule_check(partition.queue, rest, self.now_us);
            self.cache.note_due(DueKind::ExpiredMessages, 0);
            return Ok(());
        }
        // Statistics need the number of holes after the cursor's new position.
        self.update_expired(partition, |_| {});
        Ok(())
    }

    /// Marks messages as expired, and disposes of them for the groups that have not consumed them.
    /// Yields if they do not all fit in this batch.
    pub(super) fn expire(
        &mut self,
        partition: PartitionRef,
        messages: Vec<(i64, Record)>,
    ) -> ExpiryPlan<()> {
        let mut groups =
            Vec::from_iter(self.cache.queue(partition.queue).group_names.keys().copied());
        groups.sort_unstable();
        self.wait_for(self.locks.any_group_holder(self.tenant))?;
        // Earlier dead letters go first, or every batch could defer more than it writes.
        if !messages.is_empty() && !self.batch.expired_partitions.contains(&partition) {
            self.dispose_deferred(partition, None)?;
        }
        let result = messages
            .into_iter()
            .try_for_each(|(offset, record)| self.expire_one(partition, &groups, offset, record));
        for group_id in groups {
            self.skip_holes(partition.cursor(group_id));
        }
        result
    }

    /// Marks one message as expired. For each group that has not consumed it, disposes of it now or
    /// defers that.
    fn expire_one(
        &mut self,
        partition: PartitionRef,
        groups: &[i64],
        offset: i64,
        record: Record,
    ) -> ExpiryPlan<()> {
        self.reserve_expiry_work(partition.queue)?;
        let ttl = self.options(partition.queue).ttl();
        let cached = self.cache.partition(partition);
        let expired_consumed =
            cached.expired.as_ref().is_some_and(|expired| offset < expired.consumed_before)
                && ttl.cutoff.covers(record.created_us, record.ttl_ms());
        let names = &self.cache.queue(partition.queue).group_names;
        let (mut deferred, mut waiting): (Vec<i64>, Vec<i64>) = groups
            .iter()
            .filter(|&id| record.recipient().is_none_or(|name| name == names[id].as_bytes()))
            .filter(|&&group_id| {
                let state = cached.cursor(group_id);
                state.committed <= offset && (!expired_consumed || offset < state.batch_end)
            })
            .partition(|&&group_id| {
                self.lease_end_us(partition.cursor(group_id), offset).is_some()
            });
        let needs_disposal = !waiting.is_empty() || (groups.is_empty() && !expired_consumed);
        let is_disposed =
            needs_disposal && self.dispose(partition, offset, &record, &mut waiting)?;
        if !is_disposed {
            deferred.append(&mut waiting);
        }
        if !deferred.is_empty() {
            self.schedule_check(partition.queue, CheckSubject::Head(partition.id), self.now_us);
        }
        // Holes are eventually dropped, which is safe only if the message's own TTL keeps it expired.
        // Any other cause applies to all earlier messages too.
        let ends_prefix = due_us(ttl.without_queue_ttl(), &record, 0)
            .is_none_or(|due_us| due_us > self.now_us)
            && offset == self.cache.backlog_start(partition);
        self.update_expired(partition, |expired| {
            expired.disposed.extend((is_disposed && !deferred.is_empty()).then_some(offset));
            expired.deferred.extend(deferred.into_iter().map(|group_id| (offset, group_id)));
            expired.holes.insert(offset as u64);
            if ends_prefix {
                expired.before = offset + 1;
            }
        });
        Ok(())
    }

    /// Charges one unit of expiry work, or blocks if the batch has reached its limit.
    /// Once a single pop has done `BATCH_EXPIRY_WORK` units, all pops of the queue skip partitions
    /// with due messages for `ttl_tick_us`, and leave them to the expiry scan.
    pub(super) fn reserve_expiry_work(&mut self, queue: QueueKey) -> ExpiryPlan<()> {
        if let Some(work) = self.scratch.pop_expiry_work {
            let until_us = &mut self.cache.queue_mut(queue).pops_skip_until_us;
            if work >= BATCH_EXPIRY_WORK && *until_us <= self.now_us {
                *until_us = self.now_us + self.settings.ttl_tick_us;
            }
            if *until_us > self.now_us {
                return Err(ExpiryStop::SkipPartition);
            }
        }
        if self.batch.has_spent_expiry() {
            return Err(ExpiryStop::Blocked);
        }
        self.batch.work += 1;
        self.charge_expiry_work(1);
        Ok(())
    }

    pub(super) fn charge_expiry_work(&mut self, work: usize) {
        self.batch.expiry_work += work;
        if let Some(total) = &mut self.scratch.pop_expiry_work {
            *total += work;
        }
    }

    /// Advances [`ExpiredOffsets::consumed_before`] to the slowest group, unless it has reached
    /// `end`.
    pub(crate) fn record_consumed(&mut self, partition: PartitionRef, end: i64) {
        let groups = self.cache.queue(partition.queue).group_ids.len();
        let cached = self.cache.partition(partition);
        if cached.expired.as_ref().map_or(0, |expired| expired.consumed_before)
            < end.min(cached.slowest(groups))
        {
            self.update_expired(partition, |_| {});
        }
    }

    /// Changes a partition's expired offsets, and has the batch write them. An empty `change` still
    /// refreshes the values that are derived from the cursors.
    pub(super) fn update_expired(
        &mut self,
        partition: PartitionRef,
        change: impl FnOnce(&mut ExpiredOffsets),
    ) {
        self.cache.update_expired(partition, change);
        self.batch.expired_partitions.insert(partition);
    }
}
