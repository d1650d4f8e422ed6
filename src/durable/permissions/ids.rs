//! Checks the queues that a command reaches without naming them: through the id of a partition, lease
//! or dead letter, or through a stream query. A denial does not name the queue.
//!
//! `engine::dispatch` calls [`check`] before each attempt to plan a command, so both see the same
//! cache. An id that matches nothing passes, and the command then reports it as unknown.

use std::collections::BTreeSet;

use hashbrown::HashSet;
use queen_auth::Action::{Consume, Manage, Produce};
use queen_auth::Class::Durable;
use queen_auth::{Action, SCOPE_CLAIM, Scope};
use uuid::Uuid;

use crate::admin::{AdminContext, AdminOp, Target};
use crate::cache::QueueKey;
use crate::queue::planner::{Plan, Planner, collect_all};
use crate::types::{Command, Replay, Transaction, TransactionOp};
use queen_postgres::DbError;
use queen_types::RequestError;

type Checked = Result<(), RequestError>;

/// The ids whose queues a command consumes from.
#[derive(Default)]
struct Ids<'a> {
    partitions: BTreeSet<i64>,
    leases: &'a [Box<str>],
}

impl<'a> Ids<'a> {
    fn add_transaction(&mut self, transaction: &'a Transaction) {
        for operation in &transaction.operations {
            if let TransactionOp::Ack(ack) = operation {
                self.partitions.extend(ack.partition_id);
            }
        }
        self.leases = &transaction.required_leases;
    }
}

pub(crate) fn check(planner: &mut Planner<'_>, command: &Command, scope: &Scope) -> Plan<Checked> {
    let mut ids = Ids::default();
    match command {
        Command::Ack(acks) | Command::AckAndPop { acks, .. } => {
            ids.partitions.extend(acks.iter().filter_map(|ack| ack.partition_id))
        }
        Command::Extend(extend) => ids.leases = std::slice::from_ref(&extend.lease_id),
        Command::Transaction(transaction) => ids.add_transaction(transaction),
        Command::Cycle(cycle) => {
            ids.partitions.extend(cycle.partition_id);
            ids.add_transaction(&cycle.transaction);
        }
        Command::Claim(claim) => {
            ids.partitions.extend(claim.partitions.iter().filter_map(|(_, id)| *id));
        }
        Command::Replay(replay) => return Ok(check_replay(planner, replay, scope)),
        // See `check_admin`.
        Command::Admin(_) => {}
        Command::Configure(_)
        | Command::Unblock(_)
        | Command::Push(_)
        | Command::Pop(_)
        | Command::Kv { .. }
        | Command::Timers { .. }
        | Command::Locks(_)
        | Command::Release { .. }
        | Command::Cancel { .. }
        | Command::EndWait { .. }
        | Command::ReplaySpool(_)
        | Command::AnnounceSpool(_)
        | Command::Retention(_)
        | Command::Due(_)
        | Command::DeferredTimers => {}
    }
    let partitions = collect_all(ids.partitions.into_iter().map(|id| planner.partition_by_id(id)));
    let mut queues = queues_of_leases(planner, ids.leases)?;
    queues.extend(partitions?.into_iter().flatten().map(|partition| partition.queue));
    Ok(queues
        .into_iter()
        .try_for_each(|key| permit(scope, Consume, &planner.cache.queue(key).name)))
}

/// Ignores the leases after a lost one, because the command fails there without examining them.
fn queues_of_leases(planner: &mut Planner<'_>, leases: &[Box<str>]) -> Plan<HashSet<QueueKey>> {
    let held = &leases[..planner.first_lost_lease(leases)?.unwrap_or(leases.len())];
    // One lease has many spellings.
    let distinct = BTreeSet::from_iter(held.iter().filter_map(|id| Uuid::try_parse(id).ok()));
    let queues = collect_all(distinct.into_iter().map(|id| planner.leased_queues(id)))?;
    Ok(queues.into_iter().flatten().collect())
}

/// The first attempt to plan a replay only reads its dead letters, which later attempts find here.
fn check_replay(planner: &Planner<'_>, replay: &Replay, scope: &Scope) -> Checked {
    let destination = match replay {
        Replay::ById { queue, .. } => queue.as_deref(),
        Replay::Newest(_) | Replay::Matching(_) => None,
    };
    for dead_letter in planner.scratch.dead_letters.iter().flat_map(|page| &page.rows) {
        permit(scope, Manage, &dead_letter.queue)?;
        // A replay to another queue makes the message readable there.
        let is_redirected = destination.is_some_and(|queue| *queue != *dead_letter.queue);
        let action = if is_redirected { Consume } else { Produce };
        permit(scope, action, &dead_letter.queue)?;
    }
    Ok(())
}

/// Looks up the queues of an admin operation on its worker, immediately before it runs.
pub(crate) fn check_admin(
    context: &mut AdminContext<'_>,
    op: &dyn AdminOp,
    scope: &Scope,
) -> Result<Checked, DbError> {
    let tenant = context.tenant_uuid();
    for (action, target) in op.permissions() {
        let rows = match target {
            Target::Queue(_) | Target::AllQueues => continue,
            Target::Partition(id) => {
                context.read(include_str!("sql/partition_queue.sql"), &[&tenant, &id])?
            }
            Target::StreamSource(name) => {
                context.read(include_str!("sql/stream_source.sql"), &[&tenant, &name])?
            }
            Target::QueuesOfGroup(name) => {
                context.read(include_str!("sql/group_queues.sql"), &[&tenant, &name])?
            }
        };
        for row in rows {
            if let Err(denial) = permit(scope, action, row.try_get("queue")?) {
                return Ok(Err(denial));
            }
        }
    }
    Ok(Ok(()))
}

fn permit(scope: &Scope, action: Action, queue: &str) -> Checked {
    if scope.allows(Durable, action, queue) {
        return Ok(());
    }
    let text = format!(
        "the token's {SCOPE_CLAIM} claim does not permit {} on a durable queue that the request \
         refers to; use a token that does",
        action.name()
    );
    Err(RequestError::ScopeDenied { text })
}
