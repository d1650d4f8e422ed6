//! Plans a transaction: adds its acks, pushes, KV operations and timer operations to the engine's
//! pending commit. Every part is validated before any part is applied, so a rollback has nothing to
//! undo.
//!
//! `engine::dispatch` calls [`Planner::transaction`], and `streams::plan` uses it for cycles. The
//! reply is sent after the batch has committed.

use crate::kv::plan::ValidatedKv;
use crate::queue::ack::{CursorUpdate, ValidatedAcks};
use crate::queue::planner::{Plan, Planner};
use crate::queue::push::{Duplicate, PushKey, ValidatedPush};
use crate::timers::plan::ValidatedTimers;
use crate::types::{
    PushItem, Reply, RollbackReason, Transaction, TransactionOp, TransactionOpResult,
    TransactionOutcome,
};
use queen_types::RequestError;

/// One result per operation, or the reason for the rollback.
type Executed = Result<Vec<TransactionOpResult>, RollbackReason>;

/// A transaction for which no reason to roll back was found.
struct Validated<'a> {
    acks: ValidatedAcks,
    items: Vec<&'a PushItem>,
    /// One entry per item, followed by one per timer that is already due.
    pushes: Vec<ValidatedPush>,
    kv: ValidatedKv,
    timers: ValidatedTimers,
}

impl Planner<'_> {
    pub(crate) fn transaction(
        &mut self,
        transaction: &Transaction,
    ) -> Plan<Result<Reply, RequestError>> {
        let result = self.execute_transaction(transaction)?;
        let id = self.ids.next(self.now_us);
        Ok(result.map(|result| Reply::Transaction(Box::new(TransactionOutcome { id, result }))))
    }

    /// Changes nothing if it returns an error or a reason to roll back.
    pub(crate) fn execute_transaction(
        &mut self,
        transaction: &Transaction,
    ) -> Plan<Result<Executed, RequestError>> {
        Ok(match self.validate_transaction(transaction)? {
            Ok(validated) => self.apply_transaction(&transaction.operations, validated).map(Ok),
            Err(reason) => Ok(Err(reason)),
        })
    }

    /// Reports a rejected ack before a failed KV precondition, and that before a duplicate push.
    fn validate_transaction<'a>(
        &mut self,
        transaction: &'a Transaction,
    ) -> Plan<Result<Validated<'a>, RollbackReason>> {
        let Transaction { operations, required_leases, kv, timers } = transaction;
        let mut acks = Vec::new();
        let mut items = Vec::new();
        for operation in operations {
            match operation {
                TransactionOp::Ack(ack) => acks.push(ack),
                TransactionOp::Push(item) => items.push(item),
            }
        }
        let tenant = self.tenant;
        let lost_lease = self.first_lost_lease(required_leases);
        let kv = self.validate_kv(kv);
        let timers = self.validate_timers(timers);
        let keys = items.iter().map(|item| PushKey::of(tenant, item));
        let pushes =
            self.validate_pushes(keys.chain(timers.iter().flat_map(ValidatedTimers::push_keys)));
        // Expiry can move the cursors from which the acks are planned, so it goes first.
        let pushes = pushes.and_then(|pushes| {
            self.free_space(&pushes[..items.len()])?;
            Ok(pushes)
        });
        let acks = self.validate_acks(&acks, required_leases);
        let lost_lease = lost_lease?;
        let acks = acks?;
        let kv = kv?;
        let timers = timers?;
        let pushes = pushes?;
        self.finish_validation()?;

        if let Some(index) = lost_lease {
            let lease_id = required_leases[index].clone();
            return Ok(Err(RollbackReason::Lease { lease_id }));
        }
        Ok(match (find_rollback(operations, &acks, &pushes), kv) {
            (Some(reason @ RollbackReason::Ack { .. }), _) | (Some(reason), Ok(_)) => Err(reason),
            (_, Err(mut failure)) => {
                failure.index += operations.len();
                Err(RollbackReason::Precondition(failure))
            }
            (None, Ok(kv)) => Ok(Validated { acks, items, pushes, kv, timers }),
        })
    }

    /// Applies everything, or nothing if a limit would be exceeded.
    fn apply_transaction(
        &mut self,
        operations: &[TransactionOp],
        validated: Validated<'_>,
    ) -> Result<Vec<TransactionOpResult>, RequestError> {
        let Validated { mut acks, items, pushes, kv, timers } = validated;
        let own_pushes = &pushes[..items.len()];
        // The acks may make space for the pushes, so `maxSize` is checked with their cursor changes
        // temporarily applied.
        self.swap_cursors(&mut acks.updates);
        let over_limit = self.enforce_max_size(own_pushes);
        self.swap_cursors(&mut acks.updates);
        over_limit.map_or(Ok(()), Err)?;
        acks.check_size()?;
        self.admit_kv(&kv)?;
        self.check_timers(&timers, &pushes)?;

        self.apply_acks(acks.updates);
        self.apply_kv(kv.changes);
        let mut acked = acks.outcomes.into_iter();
        let mut pushed = self.apply_pushes(own_pushes, items.iter().copied()).into_iter();
        let timers = self.apply_timers(timers, &pushes).into_iter().enumerate();
        let results = operations.iter().filter_map(|operation| match operation {
            TransactionOp::Push(_) => {
                pushed.next().map(|outcome| TransactionOpResult::Pushed { outcome })
            }
            TransactionOp::Ack(_) => acked.next().map(|outcome| TransactionOpResult::Acked {
                transaction_id: outcome.transaction_id,
                dead_lettered: outcome.dead_lettered,
            }),
        });
        let kv = kv.results.into_iter().enumerate();
        Ok(results
            .chain(kv.map(|(index, result)| TransactionOpResult::Kv(index, result)))
            .chain(timers.map(|(index, result)| TransactionOpResult::Timer(index, result)))
            .collect())
    }

    /// Exchanges the cached cursor states with the planned ones, without writing them.
    fn swap_cursors(&mut self, updates: &mut [CursorUpdate]) {
        for CursorUpdate { cursor, state, .. } in updates {
            let planned = std::mem::replace(state, self.cache.cursor(*cursor));
            let queue = self.cache.queue_mut(cursor.partition.queue);
            queue.update_partition(cursor.partition.id, |cached| {
                cached.set_cursor(cursor.group_id, planned)
            });
        }
    }
}

/// The first rejected ack, or else the first push whose message is already stored.
fn find_rollback(
    operations: &[TransactionOp],
    acks: &ValidatedAcks,
    pushes: &[ValidatedPush],
) -> Option<RollbackReason> {
    let mut causes = (0..acks.outcomes.len()).map(|index| acks.rollback_cause(index));
    let mut pushes = pushes.iter();
    let mut duplicate = None;
    for (index, operation) in operations.iter().enumerate() {
        match operation {
            TransactionOp::Ack(ack) => {
                if let Some(reason) = causes.next().expect("one outcome per ack") {
                    return Some(RollbackReason::Ack {
                        index,
                        reason,
                        transaction_id: ack.transaction_id.clone(),
                    });
                }
            }
            TransactionOp::Push(item) => {
                if let Some(Duplicate::OfStored(_)) = pushes.next().and_then(|push| push.duplicate)
                {
                    let transaction_id = item.transaction_id.clone();
                    duplicate.get_or_insert(RollbackReason::Duplicate { index, transaction_id });
                }
            }
        }
    }
    duplicate
}
