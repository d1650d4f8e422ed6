//! Checks durable commands against the scope of their token (docs/operations/security.md#scopes).
//!
//! [`authorize`] checks the names in a command when it is decoded, before it can be forwarded or
//! spooled. `ids` checks the queues that only the leader can find. Neither runs for a token without
//! a scope, and both list every kind of command, so a new one does not compile without a decision.

pub(crate) mod ids;

use queen_auth::Action::{Consume, Manage, Produce};
use queen_auth::Class::{Durable, Kv};
use queen_auth::{Action, Scope, ScopeDenied};

use crate::admin::Target;
use crate::types::{
    Command, KvAction, KvOp, LOCKS_NAMESPACE, LockAction, LockOp, OnExpired, OptionChange,
    PopTarget, Replay, TimerOp, Transaction, TransactionOp,
};
use queen_types::RequestError;

/// Checks every queue and KV namespace that a command names, and limits a pop by namespace or task to
/// the permitted queues. The scope must also be sent to the engine, in its `EngineRequest`.
///
/// # Errors
/// [`RequestError::ScopeDenied`], with the first name that is not permitted.
pub fn authorize(command: &mut Command, scope: &Scope) -> Result<(), RequestError> {
    check_names(command, scope).map_err(|err| RequestError::ScopeDenied { text: err.to_string() })
}

fn check_names(command: &mut Command, scope: &Scope) -> Result<(), ScopeDenied> {
    match command {
        Command::Configure(configure) => {
            scope.permit(Durable, Manage, &configure.queue)?;
            match &configure.changes.on_expired {
                OptionChange::Set(OnExpired::Forward(queue)) => {
                    // The messages become readable in the other queue.
                    scope.permit(Durable, Consume, &configure.queue)?;
                    scope.permit(Durable, Produce, queue)
                }
                _ => Ok(()),
            }
        }
        Command::Push(items) => {
            items.iter().try_for_each(|item| scope.permit(Durable, Produce, &item.queue))
        }
        Command::Pop(pop) => restrict_pop(&mut pop.target, scope),
        Command::AckAndPop { pop, .. } => restrict_pop(&mut pop.target, scope),
        Command::Transaction(transaction) => check_transaction(transaction, scope),
        Command::Cycle(cycle) => check_transaction(&cycle.transaction, scope),
        Command::Kv { ops, .. } => ops.iter().try_for_each(|op| check_kv(op, scope)),
        Command::Locks(ops) => ops.iter().try_for_each(|op| check_lock(op, scope)),
        Command::Timers { ops, .. } => check_timers(ops, scope),
        Command::Replay(replay) => match &**replay {
            Replay::Matching(filter) => [Manage, Produce].into_iter().try_for_each(|action| {
                check_target(action, Target::queue_or_all(filter.queue.as_deref()), scope)
            }),
            Replay::ById { queue: Some(queue), .. } => scope.permit(Durable, Produce, queue),
            Replay::ById { queue: None, .. } | Replay::Newest(_) => Ok(()),
        },
        Command::Unblock(unblock) => scope.permit(Durable, Manage, &unblock.queue),
        Command::Admin(op) => {
            let mut permissions = op.permissions().into_iter();
            permissions.try_for_each(|(action, target)| check_target(action, target, scope))
        }
        // These have only ids.
        Command::Ack(_) | Command::Extend(_) | Command::Claim(_) => Ok(()),
        // Only brokers issue these, and without a scope.
        Command::Release { .. }
        | Command::Cancel { .. }
        | Command::EndWait { .. }
        | Command::ReplaySpool(_)
        | Command::AnnounceSpool(_)
        | Command::Retention(_)
        | Command::Due(_)
        | Command::DeferredTimers => scope.permit_all(Durable, Manage),
    }
}

fn restrict_pop(target: &mut PopTarget, scope: &Scope) -> Result<(), ScopeDenied> {
    match target {
        PopTarget::Queue(queue) | PopTarget::Partition { queue, .. } => {
            scope.permit(Durable, Consume, queue)
        }
        PopTarget::Discovery { permitted, .. } => {
            let patterns = scope.patterns(Durable, Consume);
            let all = scope.permit_all(Durable, Consume);
            if all.is_ok() || patterns.is_empty() {
                return all;
            }
            *permitted = Some(patterns.into());
            Ok(())
        }
    }
}

fn check_transaction(transaction: &Transaction, scope: &Scope) -> Result<(), ScopeDenied> {
    let Transaction { operations, required_leases: _, kv, timers } = transaction;
    for operation in operations {
        match operation {
            TransactionOp::Push(item) => scope.permit(Durable, Produce, &item.queue)?,
            TransactionOp::Ack(_) => {}
        }
    }
    kv.iter().try_for_each(|op| check_kv(op, scope))?;
    check_timers(timers, scope)
}

fn check_timers(ops: &[TimerOp], scope: &Scope) -> Result<(), ScopeDenied> {
    ops.iter().try_for_each(|op| scope.permit(Durable, Produce, &op.queue))
}

fn check_kv(op: &KvOp, scope: &Scope) -> Result<(), ScopeDenied> {
    let actions: &[Action] = match op.action {
        // The guard of a lock.
        KvAction::Check if *op.namespace == *LOCKS_NAMESPACE => return check_lock_read(scope),
        KvAction::Get | KvAction::GetMany(_) | KvAction::GetPrefix(_) | KvAction::Check => {
            &[Consume]
        }
        KvAction::Put { .. } if op.expect.is_none() => &[Produce],
        // Their results can contain the stored value.
        KvAction::Put { .. } | KvAction::Delete | KvAction::Incr(_) => &[Produce, Consume],
    };
    actions.iter().try_for_each(|&action| scope.permit(Kv, action, &op.namespace))
}

fn check_lock(op: &LockOp, scope: &Scope) -> Result<(), ScopeDenied> {
    match op.action {
        LockAction::Get => check_lock_read(scope),
        LockAction::Acquire { .. } | LockAction::Renew { .. } | LockAction::Release { .. } => {
            scope.permit(Kv, Produce, LOCKS_NAMESPACE)
        }
    }
}

/// Produce is enough, because an acquire that fails also reports the holders.
fn check_lock_read(scope: &Scope) -> Result<(), ScopeDenied> {
    scope.permit(Kv, Produce, LOCKS_NAMESPACE).or(scope.permit(Kv, Consume, LOCKS_NAMESPACE))
}

fn check_target(action: Action, target: Target<'_>, scope: &Scope) -> Result<(), ScopeDenied> {
    match target {
        Target::Queue(queue) => scope.permit(Durable, action, queue),
        Target::AllQueues => scope.permit_all(Durable, action),
        // See `ids::check_admin`.
        Target::Partition(_) | Target::StreamSource(_) | Target::QueuesOfGroup(_) => Ok(()),
    }
}
