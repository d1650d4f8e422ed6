//! Maps each command to the `Planner` method that applies it to the cache, and to the keys that
//! keep it in order with other commands.

use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher, Hash};
use std::ops::Range;
use std::sync::Arc;

use super::EngineRequest;
use super::waiters::Waiters;
use crate::admin::{AdminContext, AdminOp, LockScope};
use crate::permissions::ids;
use crate::queue::planner::{Plan, Planner};
use crate::queue::pop::PopOutcome;
use crate::queue::task::{StepOutcome, Task, TaskKind};
use crate::types::{
    Ack, Cancellation, Command, DueKind, DueStep, LOCKS_NAMESPACE, Pop, PopTarget, PushItem, Reply,
    TransactionOp,
};
use queen_types::{RequestError, TenantId};

pub(super) enum Planned {
    /// The reply to send after the commit, if the command has one.
    Done(Option<Result<Reply, RequestError>>),
    /// A long poll waits for messages, at most until `until_us`. `left_messages` means that some
    /// are available, but the pop waits for a full batch, so the next waiting pop should try.
    Parked { until_us: i64, left_messages: bool },
}

/// Validates a command and applies it to the cache and the batch, unless it is blocked. `wait_us`
/// is the period for which a long poll may wait.
pub(super) fn plan(
    planner: &mut Planner<'_>,
    request: &mut EngineRequest,
    wait_us: Range<i64>,
    waiters: &Waiters,
) -> Plan<Planned> {
    if let Some(scope) = &request.scope
        && let Err(denial) = ids::check(planner, &request.command, scope)?
    {
        return planner.finish_validation().map(|()| Planned::Done(Some(Err(denial))));
    }
    let reply = match &mut *request.command {
        Command::Push(items) => planner.push(items)?,
        Command::Pop(pop) => match planner.pop(pop, wait_us.clone(), usize::MAX)? {
            PopOutcome::Done(popped) => popped.map(|popped| Reply::Popped(Box::new(popped))),
            PopOutcome::Empty => {
                return Ok(Planned::Parked { until_us: wait_us.end, left_messages: false });
            }
            PopOutcome::Filling { until_us } => {
                return Ok(Planned::Parked { until_us, left_messages: true });
            }
        },
        Command::Ack(acks) => planner.ack(acks)?.map(Reply::Acked),
        Command::AckAndPop { acks, pop } => {
            // A busy worker would otherwise keep its partitions for as long as they have a backlog.
            let must_yield = waiters.has_competitor(planner.tenant, pop);
            planner.ack_and_pop(acks, (!must_yield).then_some(&**pop))?
        }
        Command::Transaction(transaction) => planner.transaction(transaction)?,
        Command::Kv { ops, .. } => planner.kv(ops)?,
        Command::Timers { ops, .. } => planner.timers(ops)?,
        Command::Locks(ops) => planner.locks(ops)?,
        Command::Cycle(cycle) => planner.cycle(cycle)?,
        Command::Claim(claim) => Ok(Reply::Claimed(planner.claim_partitions(claim)?)),
        Command::Extend(extend) => Ok(Reply::Extended(planner.extend(extend)?)),
        Command::Configure(configure) => Ok(planner.configure(configure)?),
        Command::Replay(replay) => {
            let cancellation = request.cancellation.clone().unwrap_or_default();
            planner
                .replay_dead_letters(replay, cancellation)?
                .map(|outcome| Reply::Replayed(Box::new(outcome)))
        }
        Command::Unblock(unblock) => Ok(Reply::Unblocked(planner.unblock(unblock)?)),
        Command::ReplaySpool(replay) => Ok(Reply::SpoolReplayed(planner.replay_spool(replay)?)),
        Command::Admin(op) => {
            let cancellation = request.cancellation.clone().unwrap_or_default();
            return spawn_admin(planner, op.clone(), request.scope.clone(), cancellation);
        }
        Command::Release { lease_id } => {
            return planner.release(*lease_id).map(|()| Planned::Done(None));
        }
        Command::Retention(step) => {
            return planner.apply_retention(step).map(|()| Planned::Done(None));
        }
        Command::Due(step) => return plan_due(planner, step).map(|()| Planned::Done(None)),
        Command::DeferredTimers => {
            return planner.fire_deferred_timers().map(|()| Planned::Done(None));
        }
        Command::Cancel { .. } | Command::EndWait { .. } => unreachable!("applied on arrival"),
        Command::AnnounceSpool(_) => unreachable!("applied by the shard"),
    };
    Ok(Planned::Done(Some(reply)))
}

fn spawn_admin(
    planner: &mut Planner<'_>,
    op: Arc<dyn AdminOp>,
    token_scope: Option<Arc<queen_auth::Scope>>,
    cancellation: Arc<Cancellation>,
) -> Plan<Planned> {
    if let LockScope::Cursors { queue, group, .. } = op.scope() {
        let queue = planner.queue(&queue)?;
        if let Err(error) = planner.cache.queue(queue).admit_group(&group) {
            return planner.finish_validation().map(|()| Planned::Done(Some(Err(error))));
        }
    }
    if let Some(rewind) = op.rewind() {
        planner.prepare_admin_rewind(rewind)?;
    }
    let tenant = planner.tenant;
    let now_us = planner.now_us;
    let new_id = planner.prepare_scope(&op.scope())?;
    planner.spawn(Task::new(TaskKind::Write, op.scope(), move |store| {
        let mut context =
            AdminContext { store, tenant, now_us, new_id, cancellation: &cancellation };
        if let Some(scope) = &token_scope
            && let Err(denial) = ids::check_admin(&mut context, &*op, scope)?
        {
            return Ok(StepOutcome::Rejected(denial));
        }
        Ok(StepOutcome::Reply(Reply::Admin(op.run(&mut context)?)))
    }))
}

fn plan_due(planner: &mut Planner<'_>, step: &DueStep) -> Plan<()> {
    match step.kind {
        DueKind::Timers => planner.fire_due_timers(step),
        DueKind::ExpiredKeys => planner.delete_expired_keys(step),
        DueKind::ExpiredMessages | DueKind::UnusedQueues => planner.run_checks(step),
        DueKind::Policies => planner.apply_policies(step.rows_max),
    }
}

/// Commands that share a key run in arrival order, even if the earlier one is blocked. Keys are
/// hashes; a collision only makes a command wait needlessly.
pub(super) fn order_keys(tenant: TenantId, command: &Command) -> Vec<u64> {
    let of_push = |item: &PushItem| key((tenant, &item.queue, &item.partition));
    let of_ack = |ack: &Ack| key((tenant, ack.partition_id, &ack.group));
    let of_operation = |operation: &TransactionOp| match operation {
        TransactionOp::Push(item) => of_push(item),
        TransactionOp::Ack(ack) => of_ack(ack),
    };
    let dead_letters = || vec![key((tenant, "dead letters"))];
    let mut keys = match command {
        Command::Push(items) => items.iter().map(of_push).collect(),
        Command::Ack(acks) | Command::AckAndPop { acks, .. } => acks.iter().map(of_ack).collect(),
        Command::Transaction(transaction) => {
            transaction.operations.iter().map(of_operation).collect()
        }
        Command::Cycle(cycle) => {
            let state = key((tenant, cycle.query_id, cycle.partition_id));
            cycle.transaction.operations.iter().map(of_operation).chain([state]).collect()
        }
        Command::Pop(Pop { target: PopTarget::Partition { queue, partition }, .. }) => {
            vec![key((tenant, queue, partition))]
        }
        Command::ReplaySpool(replay) => {
            let partitions =
                replay.entries.iter().map(|one| key((one.tenant, &one.queue, &one.partition)));
            let tenants = replay.entries.iter().map(|one| spool_key(one.tenant));
            partitions.chain(tenants).chain([key(replay.spool_id)]).collect()
        }
        Command::Replay(_) => dead_letters(),
        // The same key as the cursor's acks.
        Command::Unblock(one) => vec![key((tenant, Some(one.partition_id), &one.group))],
        Command::Admin(op) => match op.scope() {
            LockScope::None => Vec::new(),
            LockScope::DeadLetters => dead_letters(),
            _ => vec![spool_key(tenant)],
        },
        _ => Vec::new(),
    };
    let (kv, locks, timers) = command.state_ops();
    keys.extend(
        kv.iter().flat_map(|op| op.keys().iter().map(|name| kv_key(tenant, &op.namespace, name))),
    );
    keys.extend(locks.iter().map(|op| kv_key(tenant, LOCKS_NAMESPACE, &op.name)));
    keys.extend(timers.iter().map(|op| key((tenant, "timer", &op.queue, &op.key))));
    keys.dedup();
    keys
}

/// Whether later commands that share an order key wait while this one is blocked. A pop waits for
/// earlier pushes, and an admin write for an earlier spool replay, but not the other way round.
pub(super) fn delays_successors(command: &Command) -> bool {
    match command {
        Command::Pop(_) => false,
        Command::Admin(op) => op.scope() == LockScope::DeadLetters,
        _ => true,
    }
}

/// Makes a tenant's admin writes wait for an earlier step of a spool replay. The step needs all of
/// its queues cached and unlocked at once, which continuous admin writes would prevent forever.
fn spool_key(tenant: TenantId) -> u64 {
    key((tenant, "spool"))
}

/// The order key of a KV entry. All permits of a lock (named `lock#...`) share the lock's key, so
/// that a release cannot overtake a write that the lock guards.
fn kv_key(tenant: TenantId, namespace: &str, name: &str) -> u64 {
    let lock = name.split_once('#').filter(|_| namespace == LOCKS_NAMESPACE);
    key((tenant, "kv", namespace, lock.map_or(name, |(lock, _)| lock)))
}

fn key(value: impl Hash) -> u64 {
    BuildHasherDefault::<DefaultHasher>::default().hash_one(value)
}
