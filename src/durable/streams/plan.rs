//! Executes stream cycles and claims against the engine's cache.
//!
//! A *cycle* atomically commits a stream query's state changes, its pushes and the ack of its
//! input. A *claim* leases partitions that have no unread messages, so that one client can close
//! their windows.
//!
//! `engine::dispatch` calls [`Planner::cycle`], which builds on `transaction::plan`, and
//! [`Planner::claim_partitions`]. The reply is sent after the batch has committed.

use crate::cache::{CursorRef, PartitionRef};
use crate::queue::planner::{Plan, Planner, collect_all};
use crate::queue::settle::{LeaseCheck, release};
use crate::storage::lease_id::{LeaseScope, new_lease_id};
use crate::storage::{CursorState, LeasedCursor, StreamKey};
use crate::types::{
    ClaimOutcome, ClaimResult, ClaimStatus, CommittedCycle, Cycle, CycleError, CycleLease,
    CycleOutcome, PushStatus, Reply, STREAM_GROUP_PREFIX, StreamClaim, TransactionOp,
    TransactionOpResult,
};
use queen_types::RequestError;

/// A partition of a query's source queue.
pub(super) struct Source {
    pub(super) query_id: i64,
    pub(super) partition: PartitionRef,
    group: Box<str>,
    /// `None` if the group has never popped from the queue.
    pub(super) cursor: Option<CursorRef>,
}

impl Planner<'_> {
    pub(crate) fn cycle(&mut self, cycle: &mut Cycle) -> Plan<Result<Reply, RequestError>> {
        let source = self.validate_cycle(cycle)?;
        self.finish_validation()?;
        let result = match source {
            Err(error) => Err(error),
            Ok(source) => match self.execute_transaction(&cycle.transaction)? {
                Err(error) => return Ok(Err(error)),
                Ok(Err(reason)) => Err(CycleError::Transaction(reason)),
                Ok(Ok(results)) => Ok(self.apply_cycle(cycle, &source, &results)),
            },
        };
        Ok(Ok(Reply::Cycle(Box::new(CycleOutcome { cycle: cycle.clone(), result }))))
    }

    /// Finds the source partition, checks the cycle's fence, and sets the group of the ack.
    fn validate_cycle(&mut self, cycle: &mut Cycle) -> Plan<Result<Source, CycleError>> {
        let Some(source) =
            self.source(cycle.query_id, cycle.partition_id, cycle.group.as_deref())?
        else {
            return Ok(Err(CycleError::UnknownSource));
        };
        let Some(lease) = &cycle.lease else {
            return Ok(self.validate_flush(cycle, &source)?.map(|()| source));
        };
        let fence = LeaseCheck::of(Some(&lease.id));
        let is_leased = |cursor| fence.admits(&self.cache.cursor(cursor), self.sent_us);
        if !source.cursor.is_some_and(is_leased) {
            return Ok(Err(CycleError::Lease));
        }
        if let Some(TransactionOp::Ack(ack)) = cycle.transaction.operations.last_mut() {
            ack.group = source.group.clone();
        }
        Ok(Ok(source))
    }

    /// Writes the state changes and, if requested, releases the lease. The cycle's transaction has
    /// already applied the pushes and the ack.
    fn apply_cycle(
        &mut self,
        cycle: &Cycle,
        source: &Source,
        results: &[TransactionOpResult],
    ) -> CommittedCycle {
        // The output of a query may repeat its input.
        if self.options(source.partition.queue).encryption {
            for result in results {
                if let TransactionOpResult::Pushed { outcome } = result
                    && matches!(outcome.status, PushStatus::Queued { .. })
                {
                    self.batch.keep_encrypted.insert(outcome.message_id);
                }
            }
        }
        self.batch.work += cycle.state.len();
        for (key, value) in &cycle.state {
            self.batch.bytes += key.len() + value.as_ref().map_or(0, |value| value.json.len());
            let key = StreamKey {
                partition_id: source.partition.id,
                query_id: source.query_id,
                name: key.clone(),
            };
            self.batch
                .writes
                .stream_state
                .insert(key, value.clone().map(|value| (value, self.now_us)));
        }
        let leased = source.cursor.zip(cycle.lease.as_ref());
        if let Some((cursor, CycleLease { release: true, .. })) = leased {
            let mut state = self.cache.cursor(cursor);
            release(&mut state);
            self.move_cursor(cursor, state);
        }
        CommittedCycle {
            source_queue: self.cache.queue(source.partition.queue).name.clone(),
            lease_released: leased
                .is_some_and(|(cursor, _)| self.cache.cursor(cursor).lease_id.is_none()),
            dead_lettered: matches!(
                results.last(),
                Some(TransactionOpResult::Acked { dead_lettered: true, .. })
            ),
        }
    }

    pub(crate) fn claim_partitions(&mut self, claim: &StreamClaim) -> Plan<ClaimOutcome> {
        let sources = collect_all(
            claim
                .partitions
                .iter()
                .map(|(_, id)| self.source(claim.query_id, *id, claim.group.as_deref())),
        )?;
        self.finish_validation()?;
        let until_us = self.now_us + i64::from(claim.lease_s) * 1_000_000;
        let lease_s = claim.lease_s.try_into().unwrap_or(i32::MAX);
        let mut lease_id = None;
        let mut leased = Vec::new();
        let mut partitions = Vec::new();
        for ((partition_id, _), source) in claim.partitions.iter().zip(sources) {
            let status = self.claimable(source.as_ref()).map(|cursor| {
                let group_id = cursor.group_id;
                lease_id.get_or_insert_with(|| {
                    new_lease_id(LeaseScope { group_id, ..Default::default() })
                });
                leased.push(LeasedCursor { partition_id: cursor.partition.id, group_id });
                let before = self.cache.cursor(cursor);
                self.move_cursor(
                    cursor,
                    CursorState { lease_id, lease_until_us: until_us, lease_s, ..before },
                );
            });
            partitions.push(ClaimResult {
                partition_id: partition_id.clone(),
                partition: source
                    .map(|source| self.cache.partition(source.partition).name.clone())
                    .unwrap_or_default(),
                status: status.err().unwrap_or(ClaimStatus::Claimed { until_us }),
            });
        }
        if let Some(lease_id) = lease_id {
            self.cache.insert_lease(lease_id, leased);
        }
        Ok(ClaimOutcome { lease_id, lease_s: claim.lease_s, now_us: self.now_us, partitions })
    }

    /// Returns the cursor if it has no lease and no unread messages, or else the status to report.
    fn claimable(&self, source: Option<&Source>) -> Result<CursorRef, ClaimStatus> {
        let cursor = source.ok_or(ClaimStatus::Missing)?.cursor.ok_or(ClaimStatus::Backlog)?;
        let state = self.cache.cursor(cursor);
        if state.is_leased(self.now_us) {
            return Err(ClaimStatus::Busy { until_us: state.lease_until_us });
        }
        let unread = self.cache.partition(cursor.partition).unconsumed(cursor.group_id);
        self.own_range(cursor, unread).is_empty().then_some(cursor).ok_or(ClaimStatus::Backlog)
    }

    /// Returns `None` unless the partition belongs to the source queue of the query.
    fn source(
        &mut self,
        query_id: Option<i64>,
        partition_id: Option<i64>,
        group: Option<&str>,
    ) -> Plan<Option<Source>> {
        let Some((query_id, partition_id)) = query_id.zip(partition_id) else {
            return Ok(None);
        };
        let Some(partition) = self.partition_by_id(partition_id)? else {
            return Ok(None);
        };
        let queries = &self.cache.queue(partition.queue).stream_queries;
        let Some((_, name)) = queries.iter().find(|(id, _)| *id == query_id) else {
            return Ok(None);
        };
        let own_group: Box<str> = format!("{STREAM_GROUP_PREFIX}{name}").into();
        // Deleting the query locks this group, so a runner that uses another must wait for it too.
        self.group(partition.queue, &own_group)?;
        let group = group.map_or(own_group, Into::into);
        let cursor = self.cursor_of(partition, &group)?;
        Ok(Some(Source { query_id, partition, group, cursor }))
    }
}
