//! Expires messages. A message expires for all groups at once, when a pop or a check finds it due.
//!
//! Expiry is not part of the request that triggers it, so it may happen during validation.

use std::ops::Range;

use super::planner::{Blocked, Plan, Planner};
use super::settle;
use crate::durable::cache::{CursorRef, PartitionRef, QueueKey};
use crate::durable::storage::{CheckSubject, ExpiredOffsets};
use crate::durable::types::{DueKind, QueueTtl, Record};

/// Messages and bytes that are examined at a time.
const STEP_OFFSETS: i64 = 256;
const STEP_BYTES: usize = 1 << 20;
/// Expired messages that a pop reads past to fill its batch.
const SPANNED_HOLES_MAX: i64 = 4_096;

/// When a message expires. One whose deadline is not after its arrival gets `grace_us`, in which
/// only a pop that was already waiting can take it.
pub(super) fn due_us(ttl: QueueTtl, record: &Record, grace_us: i64) -> Option<i64> {
    let deadline_us = ttl.deadline_us(record.created_us, record.ttl_ms())?;
    let arrival_us = record.created_us + ttl.delay_us;
    Some(if deadline_us > arrival_us {
        deadline_us
    } else {
        arrival_us + grace_us
    })
}

impl Planner<'_> {
    pub(crate) fn schedule_check(&mut self, queue: QueueKey, subject: CheckSubject, due_us: i64) {
        self.batch
            .schedule_check(self.cache, queue, subject, due_us);
    }

    /// Has a queue's TTL applied to the messages that a seek or a group deletion makes pending again.
    /// The checks wait for the operation's lock.
    pub(crate) fn recheck_backlog(&mut self, name: &str) -> Plan<()> {
        let queue = self.queue(name)?;
        if self.options(queue).ttl().ttl_ms.is_some() {
            self.schedule_check(
                queue,
                CheckSubject::Partitions { after: "".into() },
                self.now_us,
            );
        }
        Ok(())
    }

    /// Whether any message of the partition can be expired.
    pub(super) fn uses_expiry(&self, partition: PartitionRef) -> bool {
        self.cache.partition(partition).expired.is_some()
            || self.options(partition.queue).ttl().ttl_ms.is_some()
    }

    /// Makes sure that a message being appended will be checked. Its own TTL gets a check when its
    /// segment is packed.
    pub(super) fn watch_message(&mut self, partition: PartitionRef, record: &Record) {
        let ttl = self.options(partition.queue).ttl();
        let Some(due_us) = due_us(ttl, record, 0) else {
            return;
        };
        self.batch.has_immediate_messages |= due_us <= self.now_us;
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
        let due_us = self
            .read_one(partition, offset)?
            .and_then(|record| due_us(ttl, &record, 0));
        Ok(self.cache.partition(partition).is_expired(offset)
            || due_us.is_some_and(|due_us| due_us <= self.now_us))
    }

    /// Returns the range of a group's next `count` live messages, after expiring the others in it.
    pub(super) fn live_range(
        &mut self,
        cursor: CursorRef,
        count: i64,
        waiting_since_us: Option<i64>,
    ) -> Plan<Range<i64>> {
        let CursorRef {
            partition,
            group_id,
        } = cursor;
        if !self.uses_expiry(partition) {
            let Range { start, end } = self.cache.partition(partition).unconsumed(group_id);
            return Ok(start..end.min(start + count));
        }
        self.expire_released(partition)?;
        let mut lookahead = 0;
        loop {
            self.skip_holes(cursor);
            let cached = self.cache.partition(partition);
            let Range { start, end } = cached.unconsumed(group_id);
            let live = (start..end.min(start + count + SPANNED_HOLES_MAX))
                .filter(|&offset| !cached.is_expired(offset));
            let end = live
                .take(count as usize)
                .last()
                .map_or(start, |last| last + 1);
            if !self.expire_for_pop(cursor, start..end + lookahead, waiting_since_us)? {
                return Ok(start..end);
            }
            lookahead = STEP_OFFSETS;
        }
    }

    /// Expires some of the messages in `range` that a pop must not deliver. Returns whether it found any.
    pub(super) fn expire_for_pop(
        &mut self,
        cursor: CursorRef,
        range: Range<i64>,
        waiting_since_us: Option<i64>,
    ) -> Plan<bool> {
        let (partition, delivered_end) = (cursor.partition, self.cache.cursor(cursor).batch_end);
        let ttl = self.options(partition.queue).ttl();
        let messages = self.read(partition, range, self.settings.pop_max_bytes)?;
        let due = messages.records().filter(|(offset, record)| {
            let was_waiting = *offset >= delivered_end
                && waiting_since_us
                    .is_some_and(|since_us| since_us <= record.created_us + ttl.delay_us);
            let grace_us = if was_waiting {
                self.settings.ttl_tick_us
            } else {
                0
            };
            due_us(ttl, record, grace_us).is_some_and(|due_us| due_us <= self.now_us)
                && !self.cache.partition(partition).is_expired(*offset)
        });
        let due = Vec::from_iter(due.take(STEP_OFFSETS as usize));
        if due.is_empty() {
            return Ok(false);
        }
        // The pops that were waiting for this batch's messages go first.
        if self.batch.has_immediate_messages
            && due
                .iter()
                .any(|(_, record)| record.created_us == self.now_us)
        {
            return Err(Blocked);
        }
        self.expire(partition, due).map(|()| true)
    }

    /// Expires the due messages at the start of the backlog. Returns when the next one is due.
    pub(crate) fn expire_head(&mut self, partition: PartitionRef) -> Plan<Option<i64>> {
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
    ) -> Plan<Option<i64>> {
        let (ttl, grace_us) = (
            self.options(partition.queue).ttl(),
            self.settings.ttl_tick_us,
        );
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
        Ok(later
            .iter()
            .filter_map(|(_, record)| due_us(ttl, record, grace_us))
            .min())
    }

    /// Checks one step of the messages whose checks ended because all groups had consumed them, and
    /// schedules the next step.
    pub(crate) fn expire_rewound(&mut self, partition: PartitionRef, start: i64) -> Plan<()> {
        self.reserve_expiry_work()?;
        let expired = self.cache.partition(partition).expired.as_ref();
        let consumed_before = expired.map_or(0, |expired| expired.consumed_before);
        let start = start.max(self.cache.backlog_start(partition));
        let step = self.read(
            partition,
            start..consumed_before.min(start + STEP_OFFSETS),
            STEP_BYTES,
        )?;
        if !step.range.is_empty() {
            let (partition_id, end) = (partition.id, step.range.end);
            if let Some(due_us) = self.expire_range(partition, start..end)? {
                let subject = CheckSubject::Segment {
                    partition_id,
                    start,
                    end,
                };
                self.schedule_check(partition.queue, subject, due_us);
            }
            let rest = CheckSubject::Rewound {
                partition_id,
                start: end,
            };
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
    ) -> Plan<()> {
        let mut groups = Vec::from_iter(
            self.cache
                .queue(partition.queue)
                .group_names
                .keys()
                .copied(),
        );
        groups.sort_unstable();
        self.wait_for(self.locks.any_group_holder(self.tenant))?;
        let result = messages
            .into_iter()
            .try_for_each(|(offset, record)| self.expire_one(partition, &groups, offset, record));
        for group_id in groups {
            self.skip_holes(CursorRef {
                partition,
                group_id,
            });
        }
        result
    }

    fn expire_one(
        &mut self,
        partition: PartitionRef,
        groups: &[i64],
        offset: i64,
        record: Record,
    ) -> Plan<()> {
        self.reserve_expiry_work()?;
        let cached = self.cache.partition(partition);
        let was_consumed = cached
            .expired
            .as_ref()
            .is_some_and(|expired| offset < expired.consumed_before);
        let (mut leasing, waiting): (Vec<i64>, Vec<i64>) = groups
            .iter()
            .filter(|&&group_id| {
                let state = cached.cursor(group_id);
                state.committed <= offset && (!was_consumed || offset < state.batch_end)
            })
            .partition(|&&group_id| {
                self.lease_end_us(
                    CursorRef {
                        partition,
                        group_id,
                    },
                    offset,
                )
                .is_some()
            });
        let needs_disposal = !waiting.is_empty() || (groups.is_empty() && !was_consumed);
        if needs_disposal && self.dispose(partition, offset, &record, &waiting)? {
            leasing.clear();
        }
        if !leasing.is_empty() {
            self.schedule_check(
                partition.queue,
                CheckSubject::Head(partition.id),
                self.now_us,
            );
        }
        // Holes are eventually dropped, which is safe only if the message's own TTL keeps it expired.
        // Any other cause applies to all earlier messages too.
        let own_ttl = QueueTtl {
            ttl_ms: None,
            ..self.options(partition.queue).ttl()
        };
        let ends_prefix = due_us(own_ttl, &record, 0).is_none_or(|due_us| due_us > self.now_us)
            && offset == self.cache.backlog_start(partition);
        self.update_expired(partition, |expired| {
            expired
                .leased
                .extend(leasing.into_iter().map(|group_id| (offset, group_id)));
            expired.holes.insert(offset as u64);
            if ends_prefix {
                expired.before = offset + 1;
            }
        });
        Ok(())
    }

    /// Disposes of the messages that expired under a lease that has ended without completing them.
    /// Returns when the first of the remaining leases ends.
    pub(crate) fn expire_released(&mut self, partition: PartitionRef) -> Plan<Option<i64>> {
        let leased = self
            .cache
            .partition(partition)
            .expired
            .as_ref()
            .map(|expired| expired.leased.clone());
        let (mut lease_ends_us, mut disposed) = (Vec::new(), None);
        for (offset, group_id) in leased.unwrap_or_default() {
            let cursor = CursorRef {
                partition,
                group_id,
            };
            if disposed == Some(offset) {
                continue;
            } else if let Some(end_us) = self.lease_end_us(cursor, offset) {
                lease_ends_us.push(end_us);
                continue;
            }
            self.reserve_expiry_work()?;
            let exists = self
                .cache
                .queue(partition.queue)
                .group_names
                .contains_key(&group_id);
            let mut resolved = (offset, group_id)..=(offset, group_id);
            if exists
                && self.cache.cursor(cursor).committed <= offset
                && let Some(record) = self.read_one(partition, offset)?
                && self.dispose(partition, offset, &record, &[group_id])?
            {
                (disposed, resolved) = (Some(offset), (offset, 0)..=(offset, i64::MAX));
            }
            self.update_expired(partition, |expired| {
                expired.leased.extract_if(resolved, |_| true).for_each(drop)
            });
            if exists {
                self.skip_holes(cursor);
            }
        }
        Ok(lease_ends_us.into_iter().min())
    }

    pub(super) fn reserve_expiry_work(&mut self) -> Plan<()> {
        if self.batch.has_spent_expiry() {
            return Err(Blocked);
        }
        self.batch.work += 1;
        self.batch.expiry_work += 1;
        Ok(())
    }

    fn lease_end_us(&self, cursor: CursorRef, offset: i64) -> Option<i64> {
        let state = self.cache.cursor(cursor);
        (state.is_leased(self.now_us) && (state.committed..state.batch_end).contains(&offset))
            .then_some(state.lease_until_us)
    }

    /// Moves a cursor that has no lease past the expired messages in front of it.
    fn skip_holes(&mut self, cursor: CursorRef) {
        let (cached, state) = (
            self.cache.partition(cursor.partition),
            self.cache.cursor(cursor),
        );
        if let Some(expired) = &cached.expired
            && let end = expired.skip(state.committed)
            && end > state.committed
            && !state.is_leased(self.now_us)
            && expired
                .leased
                .iter()
                .all(|&(_, group_id)| group_id != cursor.group_id)
        {
            self.move_cursor(cursor, settle::expire(&state, end, self.now_us));
        }
    }

    /// Keeps the stored state current after a cursor has moved from `previous`.
    pub(super) fn expiry_follows_cursor(
        &mut self,
        cursor: CursorRef,
        previous: i64,
        lease_ended: bool,
    ) {
        let (partition, committed) = (cursor.partition, self.cache.cursor(cursor).committed);
        let Some(expired) = &self.cache.partition(partition).expired else {
            return;
        };
        let needs_check =
            lease_ended && (!expired.leased.is_empty() || expired.contains(committed));
        if expired.holes_from(previous) != expired.holes_from(committed) {
            self.update_expired(partition, |_| {});
        }
        if needs_check {
            self.schedule_check(
                partition.queue,
                CheckSubject::Head(partition.id),
                self.now_us,
            );
        }
    }

    /// Records how far all groups have consumed, unless that is already known to be past `end`.
    pub(crate) fn record_consumed(&mut self, partition: PartitionRef, end: i64) {
        let groups = self.cache.queue(partition.queue).group_ids.len();
        let cached = self.cache.partition(partition);
        if cached
            .expired
            .as_ref()
            .map_or(0, |expired| expired.consumed_before)
            < end.min(cached.slowest(groups))
        {
            self.update_expired(partition, |_| {});
        }
    }

    fn update_expired(
        &mut self,
        partition: PartitionRef,
        change: impl FnOnce(&mut ExpiredOffsets),
    ) {
        self.cache.update_expired(partition, change);
        self.batch.expired_partitions.insert(partition);
    }
}
