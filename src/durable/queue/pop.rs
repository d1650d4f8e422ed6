//! Plans pops: selects messages from the partitions that are ready for a group, then leases them.
//!
//! A group has one *cursor* (its position and lease) per partition. Its *ready set* holds the
//! partitions that may have a deliverable message. A partition that has none is removed from the
//! set; if it will have one later, its cursor gets a *deadline* at which it is added again. A
//! *discovery* is a pop that selects its queues by namespace or task.
//!
//! `engine::dispatch` calls [`Planner::pop`]. The scheduler then either releases the reply after
//! the batch has committed, or parks a long poll until the cache signals new messages.

use std::ops::Range;
use std::sync::Arc;

use uuid::Uuid;

use super::batch::BATCH_EXPIRY_WORK;
use super::crashes::{expired_leases, reported_count};
use super::planner::{Blocked, ExpiryPlan, ExpiryStop, Plan, Planner};
use super::read::Messages;
use crate::cache::autopilot::{GroupKey, Lease};
use crate::cache::{CursorRef, Load, PartitionRef, QueueKey};
use crate::queue_meter::ConsumerEvent;
use crate::status::PopSource;
use crate::storage::lease_id::{LeaseScope, new_lease_id};
use crate::storage::{BacklogScan, CursorState, LeasedCursor, PartitionLookup, SegmentRead};
use crate::types::{PartitionClaim, Pop, PopTarget, Popped, STREAM_GROUP_PREFIX};
use queen_types::{RESPONSE_BUDGET_FULL, RequestError};

/// A pop stops searching after this many partitions whose next message cannot be read.
const UNREADABLE_PARTITIONS_MAX: usize = 16;
/// Maximum number of ready partitions, and of messages in them, that a pop with a cache miss
/// prefetches for later pops.
const PREFETCH_PARTITIONS: usize = 256;
const PREFETCH_OFFSETS: i64 = 4_096;

/// Estimate of what a pop response adds to the stored size of each message.
const MESSAGE_OVERHEAD_BYTES: usize = 320;

/// The result of planning a pop.
pub(crate) enum PopOutcome {
    Done(Result<Popped, RequestError>),
    /// Nothing is available, and the pop may wait.
    Empty,
    /// The pop waits for a full batch until this time (`minPopWaitTime`).
    Filling {
        until_us: i64,
    },
}

/// The messages that a pop will take once all of them are cached.
pub(super) struct Selection {
    pub(super) picks: Vec<(CursorRef, Messages)>,
    /// Cursors whose next message is corrupt or cannot be decrypted.
    unreadable: Vec<(CursorRef, RequestError)>,
    /// Why the group cannot register on a queue. It is reported instead of an empty result.
    pub(super) rejection: Option<RequestError>,
    messages_left: i64,
    bytes_left: usize,
    partitions_left: usize,
    /// Data for the selection is still loading.
    pub(super) is_blocked: bool,
    /// The search stopped early, so an empty selection does not show that nothing is available.
    pub(super) is_partial: bool,
    /// Whether the group conflates in the named queue or, for a discovery, in all selected queues.
    conflation: Option<bool>,
    /// When a long poll arrived.
    waiting_since_us: Option<i64>,
    auto_ack: bool,
    omits_batch: bool,
    /// The number of workers that share the ready partitions, until the pop's share has been applied.
    workers: Option<usize>,
    /// For a discovery, the number of other queues that may have messages.
    pub(super) other_ready: usize,
    /// A partition's messages end before a repeated transaction id or before a message of another
    /// group, so waiting cannot add any.
    is_cut_short: bool,
}

impl Selection {
    pub(super) fn is_empty(&self) -> bool {
        self.picks.is_empty() && self.unreadable.is_empty()
    }

    fn response_bytes(&self) -> usize {
        let sizes = self.picks.iter().map(|(_, Messages { range, bytes, .. })| {
            bytes + (range.end - range.start) as usize * MESSAGE_OVERHEAD_BYTES
        });
        sizes.sum()
    }

    fn has_full_batch(&self) -> bool {
        self.messages_left <= 0 || self.bytes_left == 0
    }

    /// Limits the pop to its share of the `ready` partitions.
    fn take_share(&mut self, ready: usize) {
        if let Some(workers) = self.workers.take() {
            let share = (ready + self.other_ready).div_ceil(workers);
            self.partitions_left = self.partitions_left.min(share.max(1));
        }
    }

    pub(super) fn is_complete(&self) -> bool {
        self.has_full_batch()
            || self.partitions_left == 0
            || self.unreadable.len() >= UNREADABLE_PARTITIONS_MAX
    }
}

impl Planner<'_> {
    /// Plans a pop. `wait_us` runs from the arrival of a long poll to its timeout, and is empty for
    /// a pop that does not wait. `bytes_max` limits the response further than the budget does.
    pub(crate) fn pop(
        &mut self,
        pop: &Pop,
        wait_us: Range<i64>,
        bytes_max: usize,
    ) -> Plan<PopOutcome> {
        // Half of the allowed size is for the stored messages, and half for their overhead.
        let budget = self.settings.responses.for_tenant(self.tenant);
        let allowed_bytes = budget.allowed_bytes_for(self.peer).min(bytes_max);
        let mut selection = Selection {
            picks: Vec::new(),
            unreadable: Vec::new(),
            rejection: None,
            messages_left: i64::from(pop.batch)
                .min((allowed_bytes / 2 / MESSAGE_OVERHEAD_BYTES) as i64),
            bytes_left: self.settings.pop_max_bytes.min(allowed_bytes / 2),
            partitions_left: pop.partitions as usize,
            is_blocked: false,
            is_partial: false,
            conflation: None,
            waiting_since_us: pop.wait_ms.map(|_| wait_us.start),
            auto_ack: pop.auto_ack,
            omits_batch: pop.omits_batch,
            workers: None,
            other_ready: 0,
            is_cut_short: false,
        };
        let sized_group = pop.autopilot.then(|| self.apply_autopilot(pop, &mut selection));
        self.scratch.pop_expiry_work.get_or_insert(0);
        let queue = self.select(pop, &mut selection)?;
        self.finish_validation()?;
        let is_empty = selection.is_empty();
        let rejection = selection.rejection.take().filter(|_| is_empty);
        if selection.is_blocked || (is_empty && selection.is_partial && rejection.is_none()) {
            return Err(Blocked);
        }
        if let Some(error) = rejection {
            return Ok(PopOutcome::Done(Err(error)));
        }
        // A pop that waits gets a new expiry budget when it is woken.
        self.scratch.pop_expiry_work = None;
        self.scratch.full_since_us = None;
        if is_empty && self.now_us < wait_us.end {
            return Ok(PopOutcome::Empty);
        }
        if selection.response_bytes() > allowed_bytes {
            return Ok(PopOutcome::Done(Err(RESPONSE_BUDGET_FULL)));
        }
        let min_wait_ms = queue.map_or(0, |queue| self.options(queue).min_pop_wait_ms);
        let until_us = wait_us.end.min(wait_us.start + i64::from(min_wait_ms) * 1_000);
        if self.now_us < until_us && !selection.has_full_batch() && !selection.is_cut_short {
            return Ok(PopOutcome::Filling { until_us });
        }
        let queue = queue.map(|queue| self.cache.queue(queue).name.clone());
        Ok(PopOutcome::Done(self.take(pop, queue, selection, sized_group)))
    }

    /// Lowers the limits that the pop has left out.
    fn apply_autopilot(&mut self, pop: &Pop, selection: &mut Selection) -> GroupKey {
        let label = |label: &Option<Box<str>>| label.as_deref().unwrap_or_default().into();
        let source = match &pop.target {
            PopTarget::Queue(queue) | PopTarget::Partition { queue, .. } => {
                PopSource::Queue(self.tenant, (**queue).into())
            }
            PopTarget::Discovery { namespace, task, .. } => {
                PopSource::Labels(self.tenant, label(namespace), label(task))
            }
        };
        let key = self.cache.autopilot.key((&source, &pop.group));
        let size =
            self.cache.autopilot.size(self.now_us, key, self.settings.waiting.count(&source));
        // Without a lease, there is no speed to measure and no deadline to miss.
        if pop.omits_batch && !pop.auto_ack {
            selection.messages_left = selection.messages_left.min(size.batch);
        }
        selection.workers = pop.omits_partitions.then_some(size.workers);
        key
    }

    /// Fills `selection` from the pop's target. Returns the queue, unless the pop is a discovery.
    fn select(&mut self, pop: &Pop, selection: &mut Selection) -> Plan<Option<QueueKey>> {
        let (name, partition) = match &pop.target {
            PopTarget::Queue(queue) => (queue, None),
            PopTarget::Partition { queue, partition } => (queue, Some(partition)),
            PopTarget::Discovery { .. } => {
                return self.select_by_discovery(pop, selection).map(|()| None);
            }
        };
        let queue = self.queue(name)?;
        let group_id = match self.register_group(queue, pop, self.start_position(pop))? {
            Ok(group_id) => group_id,
            Err(error) => {
                selection.rejection = Some(error);
                return Ok(Some(queue));
            }
        };
        selection.conflation = Some(self.cache.queue(queue).conflated_groups.contains(&group_id));
        self.events(queue).consumers.push(ConsumerEvent::Polled { group_id });
        if let Some(name) = partition {
            let partition = self.partition(queue, name)?;
            self.select_or_skip(partition.cursor(group_id), selection)?;
        } else {
            self.select_from_queue(queue, group_id, selection);
        }
        Ok(Some(queue))
    }

    /// Selects from a group's ready partitions. Returns whether any partition may remain ready.
    pub(super) fn select_from_queue(
        &mut self,
        queue: QueueKey,
        group_id: i64,
        selection: &mut Selection,
    ) -> bool {
        if let Some(after) = self.cache.queue_mut(queue).ready_set(group_id).scan_after.clone() {
            selection.is_partial = true;
            selection.is_blocked |= after.is_empty();
            let scan = BacklogScan { queue_id: self.cache.queue(queue).id(), group_id, after };
            self.needs.loads.push(Load::Backlog(queue, scan));
        }
        if selection.workers.is_some() {
            selection.take_share(self.cache.queue_mut(queue).ready_set(group_id).len());
        }
        let mut kept = 0;
        'search: while !selection.is_complete() {
            let ready = self.cache.queue_mut(queue).ready_set(group_id);
            let candidates: Vec<i64> =
                ready.iter().skip(kept).take(selection.partitions_left).collect();
            if candidates.is_empty() {
                break;
            }
            for id in candidates {
                let is_ready =
                    self.lookup_partition(queue, id).and_then(|partition| match partition {
                        Some(partition) => {
                            self.select_or_skip(partition.cursor(group_id), selection)
                        }
                        None => Ok(false),
                    });
                match is_ready {
                    Ok(true) => kept += 1,
                    Ok(false) => self.cache.queue_mut(queue).ready_set(group_id).remove(id),
                    Err(Blocked) => {
                        kept += 1;
                        selection.is_blocked = true;
                        selection.partitions_left -= 1;
                    }
                }
                let must_yield = matches!(is_ready, Ok(false)) && self.batch.is_full();
                selection.is_partial |= must_yield;
                if must_yield || selection.is_complete() {
                    break 'search;
                }
            }
        }
        if selection.is_blocked {
            self.prefetch(queue, group_id, kept);
        }
        let ready = self.cache.queue_mut(queue).ready_set(group_id);
        ready.scan_after.is_some() || ready.iter().next().is_some()
    }

    /// Prefetches the ready partitions after the first `skip`. Concurrent pops would otherwise all
    /// wait for the same partition, one load at a time.
    fn prefetch(&mut self, queue: QueueKey, group_id: i64, skip: usize) {
        let ready = self.cache.queue_mut(queue).ready_set(group_id);
        let mut offsets_left = PREFETCH_OFFSETS;
        for id in ready.iter().skip(skip).take(PREFETCH_PARTITIONS).collect::<Vec<_>>() {
            if !self.cache.queue(queue).partitions.contains_key(&id) {
                self.needs.prefetch.push(Load::Partition(queue, PartitionLookup::Id(id)));
                continue;
            }
            let partition = PartitionRef { queue, id };
            if self.require_cursor(partition.cursor(group_id)).is_err() {
                continue;
            }
            let Range { start, end } = self.cache.partition(partition).unconsumed(group_id);
            let end = end.min(start + offsets_left.min(PREFETCH_OFFSETS / 16));
            offsets_left -= end - start;
            if let Some(start) = self.cache.first_uncached(id, start..end) {
                let read = SegmentRead { partition_id: id, start, required_end: start, end };
                self.needs.prefetch.push(Load::Segments(read));
            }
        }
    }

    /// Calls [`Self::select_from_partition`], but skips a partition that has too many messages to
    /// expire, and leaves those to background expiry. The cursor's deadline wakes waiting pops later.
    fn select_or_skip(&mut self, cursor: CursorRef, selection: &mut Selection) -> Plan<bool> {
        match self.select_from_partition(cursor, selection) {
            Ok(is_ready) => return Ok(is_ready),
            Err(ExpiryStop::Blocked) => return Err(Blocked),
            Err(ExpiryStop::SkipPartition) => {}
        }
        let until_us = self.cache.queue(cursor.partition.queue).pops_skip_until_us;
        self.cache.set_deadline(cursor, Some(until_us));
        // Skipped partitions become ready again, so an unlimited search might never end.
        let work = self.scratch.pop_expiry_work.get_or_insert(0);
        *work += 1;
        if *work >= 2 * BATCH_EXPIRY_WORK {
            selection.partitions_left = 0;
        }
        Ok(false)
    }

    /// Adds a partition's deliverable messages to the selection. Returns whether it has any; if it
    /// will have later, the cursor gets a deadline.
    fn select_from_partition(
        &mut self,
        cursor: CursorRef,
        selection: &mut Selection,
    ) -> ExpiryPlan<bool> {
        let partition = self.require_cursor(cursor)?.partition;
        if self.is_withheld(cursor) {
            return Ok(false);
        }
        self.trim_overflow(partition.queue)?;
        let is_conflated = self.is_conflated(cursor);
        let isolated_count = self.apply_delivery_limit(cursor, selection.omits_batch)?;
        let is_isolated = isolated_count.is_some();
        if is_isolated && !selection.picks.is_empty() {
            return Ok(true);
        }
        let count_max = if is_conflated { 1 } else { isolated_count.unwrap_or(i64::MAX) };
        let count = selection.messages_left.min(count_max);
        let Range { start, end } = self.live_range(cursor, count, selection.waiting_since_us)?;
        if start >= end {
            return Ok(false);
        }
        let read = self.read(partition, start..end, selection.bytes_left);
        let mut messages = read.inspect_err(|Blocked| selection.messages_left -= end - start)?;
        if let Some(due_us) = self.apply_delays(partition.queue, &mut messages) {
            self.cache.set_deadline(cursor, Some(due_us));
            return Ok(false);
        }
        if is_conflated {
            messages = self.read_newest(cursor, selection.waiting_since_us)?;
        } else if self.may_be_stream_group(cursor) {
            messages.keep_stream_order(|offset| self.cache.partition(partition).is_expired(offset));
        }
        // An ack names its message by transaction id, so the ids under one lease must differ. Expired
        // messages count too: an ack cannot tell whether they expired before or after the pop.
        if !selection.auto_ack
            && let Some(end) = messages.first_repeated_id()
        {
            messages.truncate(end);
            selection.is_cut_short = true;
        }
        selection.is_cut_short |= !is_conflated && self.count_reserved(cursor, end..end + 1) > 0;
        if messages.bytes > selection.bytes_left && !selection.picks.is_empty() {
            selection.bytes_left = 0;
        } else if let Err(error) = self.decrypt(partition, &mut messages) {
            selection.unreadable.push((cursor, error));
        } else {
            selection.conflation = Some(is_conflated && selection.conflation != Some(false));
            if let Some(expired) = &self.cache.partition(partition).expired {
                messages.omit(expired);
            }
            selection.messages_left =
                if is_isolated { 0 } else { selection.messages_left - messages.count() };
            selection.bytes_left = selection.bytes_left.saturating_sub(messages.bytes);
            selection.partitions_left -= 1;
            selection.picks.push((cursor, messages));
        }
        Ok(true)
    }

    /// Whether a lease or a retry delay is in force. If so, the cursor gets a deadline.
    fn is_withheld(&mut self, cursor: CursorRef) -> bool {
        let state = self.cache.cursor(cursor);
        let available_us =
            state.held_until_us.max(state.lease_id.map_or(0, |_| state.lease_until_us));
        if available_us > self.now_us {
            self.cache.set_deadline(cursor, Some(available_us));
        }
        available_us > self.now_us
    }

    /// Whether the group may belong to a stream query. A stream client can choose any group name,
    /// so every group of a queue that has a query counts.
    fn may_be_stream_group(&self, cursor: CursorRef) -> bool {
        let queue = self.cache.queue(cursor.partition.queue);
        !queue.stream_queries.is_empty()
            || queue.group_names[&cursor.group_id].starts_with(STREAM_GROUP_PREFIX)
    }

    /// Drops the messages that `delayedProcessing` and `windowBuffer` still withhold. If that is
    /// all of them, returns when the first is due.
    fn apply_delays(&self, queue: QueueKey, messages: &mut Messages) -> Option<i64> {
        let options = self.options(queue);
        let delay_us = i64::from(options.delay_s) * 1_000_000;
        let first_delay_us = delay_us.max(i64::from(options.window_s) * 1_000_000);
        if first_delay_us == 0 {
            return None;
        }
        let due_us = messages.records().next()?.1.created_us + first_delay_us;
        if due_us > self.now_us {
            return Some(due_us);
        }
        let (end, _) =
            messages.records().find(|(_, record)| record.created_us + delay_us > self.now_us)?;
        messages.truncate(end);
        None
    }

    /// Leases or, with `autoAck`, settles the selected messages.
    fn take(
        &mut self,
        pop: &Pop,
        queue: Option<Arc<str>>,
        selection: Selection,
        sized_group: Option<GroupKey>,
    ) -> Result<Popped, RequestError> {
        let charge = self
            .settings
            .responses
            .for_tenant(self.tenant)
            .charge_for(self.peer, selection.response_bytes());
        let Selection { picks, unreadable, conflation, .. } = selection;
        let cursors = picks.iter().map(|(cursor, _)| cursor);
        for &cursor in cursors.chain(unreadable.iter().map(|(cursor, _)| cursor)) {
            self.cache.unmark_ready(cursor);
            self.rotate_discovery(pop, cursor.partition.queue);
        }
        let mut first_error = None;
        for (cursor, error) in unreadable {
            // It stays ready, so that the error is reported instead of an empty queue.
            self.cache.mark_ready(cursor);
            first_error.get_or_insert(error);
        }
        if let Some(error) = first_error.filter(|_| picks.is_empty()) {
            return Err(error);
        }
        let messages = picks.iter().map(|(_, messages)| messages.count()).sum();
        let is_alone = messages == 1;
        let lease_id = picks.first().filter(|_| !pop.auto_ack).map(|(first, _)| {
            let lease_id = new_lease_id(LeaseScope {
                group_id: first.group_id,
                is_multi_queue: queue.is_none(),
                is_splittable: pop.omits_batch && !is_alone,
                is_renewable: pop.omits_batch && pop.lease_s.is_none(),
            });
            let leased = picks.iter().map(|(one, _)| LeasedCursor {
                partition_id: one.partition.id,
                group_id: one.group_id,
            });
            self.cache.insert_lease(lease_id, leased.collect());
            if let Some(group) = sized_group {
                let lease_s = pop.lease_s.unwrap_or(self.options(first.partition.queue).lease_s);
                let (start_us, end_us) =
                    (self.now_us, self.now_us + i64::from(lease_s) * 1_000_000);
                let lease = Lease {
                    group,
                    start_us,
                    end_us,
                    messages,
                    cursors: picks.len(),
                    has_failed: false,
                    returned: 0,
                };
                self.cache.autopilot.on_leased(lease_id, lease);
            }
            lease_id
        });
        let claims = picks
            .into_iter()
            .map(|(cursor, messages)| self.claim(pop, lease_id, cursor, messages, is_alone));
        Ok(Popped {
            queue,
            group: (*pop.group).into(),
            lease_id,
            claims: claims.collect(),
            charge,
            conflation,
        })
    }

    /// Advances or leases one cursor for the selected messages. `is_alone` means that the pop
    /// delivers only one message in total.
    fn claim(
        &mut self,
        pop: &Pop,
        lease_id: Option<Uuid>,
        cursor: CursorRef,
        messages: Messages,
        is_alone: bool,
    ) -> PartitionClaim {
        let Range { mut start, end } = messages.range;
        let mut before = self.cache.cursor(cursor);
        before.earlier_deliveries = before.deliveries();
        let mut is_new_message = start != before.committed;
        if self.is_conflated(cursor) {
            start = self.cache.partition(cursor.partition).unconsumed(cursor.group_id).start;
            is_new_message = before.batch_end != end;
        }
        // The failures of a superseded or purged message do not count against its successor.
        if is_new_message {
            before.retries = 0;
            before.attempts = 0;
        }
        let options = self.options(cursor.partition.queue);
        before.expired_leases = expired_leases(&before, options);
        let expired_leases = reported_count(before.expired_leases, options);
        before.isolated_end = self.isolated_end(cursor, pop.omits_batch);
        // A message that `maxDeliveries` redelivers on its own was already delivered in a batch.
        let attempts = before.attempts.max(i32::from(end <= before.isolated_end)).saturating_add(1);
        let lease_s = pop.lease_s.unwrap_or(options.lease_s);
        let is_repeated = start < before.batch_end && before.delivered_us > 0;
        let state = match lease_id {
            Some(_) => CursorState {
                committed: start,
                batch_end: end,
                lease_id,
                lease_until_us: self.now_us + i64::from(lease_s) * 1_000_000,
                lease_s: lease_s.try_into().unwrap_or(i32::MAX),
                attempts,
                held_until_us: 0,
                delivered_us: if is_repeated { before.delivered_us } else { self.now_us },
                isolated_end: before.isolated_end.max(if is_alone { end } else { 0 }),
                ..before
            },
            None => CursorState {
                settled_us: self.now_us,
                acked_us: self.now_us,
                settled_count: before.settled_count + end - start,
                isolated_end: before.isolated_end,
                earlier_deliveries: before.earlier_deliveries,
                ..CursorState::at(end)
            },
        };
        self.move_cursor(cursor, state);
        self.traffic().popped += messages.count() as u64;
        self.events(cursor.partition.queue).traffic.popped += messages.count() as u64;
        self.batch.bytes += messages.bytes;
        PartitionClaim {
            queue: self.cache.queue(cursor.partition.queue).name.clone(),
            partition: self.cache.partition(cursor.partition).name.clone(),
            partition_id: cursor.partition.id,
            attempt: attempts.unsigned_abs(),
            earlier: before.earlier_deliveries,
            expired_leases,
            ttl: self.options(cursor.partition.queue).ttl(),
            slices: messages.slices,
        }
    }
}
