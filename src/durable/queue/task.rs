//! Tasks: database work that a worker thread performs for one request, outside the engine's batched
//! commits. A task locks its [`LockScope`], such as one queue, so that other requests in that scope
//! wait until it ends. Pushes are the exception: most continue during a task that changes cursors.

use std::sync::Arc;

use hashbrown::HashMap;

use super::search_state::Searches;
use crate::admin::LockScope;
use crate::cache::Cache;
use crate::storage::{
    BacklogPage, DeadLetterPage, DuePage, ExpiryCheck, QueueName, StateKey, Store, Timer,
};
use crate::types::{KvPage, Reply, STREAM_GROUP_PREFIX};
use queen_postgres::DbError;
use queen_types::{RequestError, TenantId};

/// Numbers requests in arrival order.
pub(crate) type Ticket = u64;

/// State that a request keeps between planning attempts, mostly the results of its tasks.
#[derive(Debug, Default)]
pub(crate) struct Scratch {
    pub(crate) searches: Searches,
    /// The dead letters that a replay will move.
    pub(crate) dead_letters: Option<DeadLetterPage>,
    /// The stored replay position of the disk spool.
    pub(crate) spool_position: Option<u64>,
    /// The results of KV prefix reads.
    pub(crate) kv_pages: Vec<KvPage>,
    /// Whether all state keys that a stream's flush deletes exist.
    pub(crate) has_flushed_keys: Option<bool>,
    pub(crate) expired_keys: Option<DuePage<(i64, StateKey)>>,
    /// The expiry checks that are due.
    pub(crate) checks: Option<Vec<(ExpiryCheck, BacklogPage)>>,
    /// When the remaining `checks` are left to the next step. `None` unless tenants take turns.
    pub(crate) checks_until_us: Option<i64>,
    pub(crate) queues_expired: u64,
    /// When the request first found a queue full. It waits only for the expiry of messages that
    /// were due by then.
    pub(super) full_since_us: Option<i64>,
    /// For a pop, the expiry work that it has done since it arrived or was woken.
    pub(super) pop_expiry_work: Option<usize>,
    /// The queues that a policy change or a change to a group's cursors affects.
    pub(crate) queues_to_update: Option<Vec<QueueName>>,
    pub(crate) due_timers: Option<DuePage<Timer>>,
    /// The timers that a `DeferredTimers` command fires.
    pub(crate) deferred_timers: Vec<Timer>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum TaskKind {
    /// Reads in short steps, on the workers that load the cache.
    BoundedRead,
    /// Reads for as long as it takes, on the workers for slow tasks.
    Read,
    /// Writes on the workers for slow tasks. The task's scope is invalidated afterwards.
    Write,
}

/// The outcome of one step of a task.
pub(crate) enum StepOutcome {
    /// Run another step after the jobs that are queued.
    Continue,
    /// Call this on the engine thread, then plan the request again.
    Resume(Box<Continuation>),
    /// The request is complete.
    Reply(Reply),
    /// The request has had no effect.
    Rejected(RequestError),
}

type Continuation = dyn FnOnce(&mut Cache, &mut Scratch) + Send;
type StepFn = dyn FnMut(&mut dyn Store) -> Result<StepOutcome, DbError> + Send;

/// Work whose `step` a worker calls until it returns something other than
/// [`StepOutcome::Continue`]. It starts after the current batch has committed. Requests within its
/// scope wait until it ends.
pub(crate) struct Task {
    pub(crate) kind: TaskKind,
    pub(crate) scope: LockScope,
    pub(crate) step: Box<StepFn>,
}

impl Task {
    pub(crate) fn new(
        kind: TaskKind,
        scope: LockScope,
        step: impl FnMut(&mut dyn Store) -> Result<StepOutcome, DbError> + Send + 'static,
    ) -> Task {
        Task { kind, scope, step: Box::new(step) }
    }
}

impl StepOutcome {
    pub(crate) fn resume(
        then: impl FnOnce(&mut Cache, &mut Scratch) + Send + 'static,
    ) -> StepOutcome {
        StepOutcome::Resume(Box::new(then))
    }
}

/// The scopes of running tasks, and the requests that own them.
#[derive(Debug, Default)]
pub(crate) struct Locks {
    tenants: HashMap<TenantId, TenantLocks>,
}

#[derive(Debug, Default)]
struct TenantLocks {
    queues: HashMap<Arc<str>, QueueLock>,
    /// By name. The lock on the source queue is not enough, because a registration can change the
    /// source. Each is held together with a lock in `queues`.
    stream_queries: HashMap<Arc<str>, Ticket>,
    /// A lock on a group in all queues. It excludes every other task that takes a lock.
    group: Option<(Arc<str>, Ticket)>,
}

#[derive(Clone, Copy, Debug)]
struct QueueLock {
    holder: Ticket,
    admits_pushes: bool,
}

impl Locks {
    pub(crate) fn queue_holder(&self, tenant: TenantId, name: &str) -> Option<Ticket> {
        self.tenants.get(&tenant)?.queues.get(name).map(|lock| lock.holder)
    }

    /// Like [`Locks::queue_holder`], for a push that only appends messages.
    pub(super) fn push_holder(&self, tenant: TenantId, name: &str) -> Option<Ticket> {
        let lock = self.tenants.get(&tenant)?.queues.get(name)?;
        (!lock.admits_pushes).then_some(lock.holder)
    }

    /// Lets pushes pass the lock on `scope`, unless its task depends on them. Returns whether it did.
    ///
    /// Call it after the batch that took the lock has committed. Every later push is then newer than
    /// that batch, so the task's statement can exclude it by time, whenever it takes its snapshot.
    pub(crate) fn admit_pushes(&mut self, tenant: TenantId, scope: &LockScope) -> bool {
        let (LockScope::Messages(queue)
        | LockScope::Cursors { queue, .. }
        | LockScope::Group { queue: Some(queue), .. }) = scope
        else {
            return false;
        };
        let lock = self.tenants.get_mut(&tenant).and_then(|locks| locks.queues.get_mut(queue));
        lock.expect("the task holds the lock").admits_pushes = true;
        true
    }

    pub(crate) fn locked_queues(&self) -> Vec<QueueName> {
        let names = self.tenants.iter().flat_map(|(&tenant, locks)| {
            locks.queues.keys().cloned().map(move |name| QueueName { tenant, name })
        });
        names.collect()
    }

    /// The lock on a stream query covers its group, so that no cycle of a former source writes state
    /// during a reset.
    pub(crate) fn group_holder(&self, tenant: TenantId, name: &str) -> Option<Ticket> {
        let locks = self.tenants.get(&tenant)?;
        match &locks.group {
            Some((locked, ticket)) => (**locked == *name).then_some(*ticket),
            None => locks.stream_queries.get(name.strip_prefix(STREAM_GROUP_PREFIX)?).copied(),
        }
    }

    pub(super) fn any_group_holder(&self, tenant: TenantId) -> Option<Ticket> {
        Some(self.tenants.get(&tenant)?.group.as_ref()?.1)
    }

    /// A request whose task must end before `scope` can be locked.
    pub(crate) fn conflict(&self, tenant: TenantId, scope: &LockScope) -> Option<Ticket> {
        let locks = self.tenants.get(&tenant)?;
        let queue_lock = match scope {
            LockScope::None | LockScope::DeadLetters => return None,
            LockScope::Queue(queue)
            | LockScope::Messages(queue)
            | LockScope::Cursors { queue, .. }
            | LockScope::Group { queue: Some(queue), .. } => locks.queues.get(queue),
            LockScope::StreamQuery { name, source } => match locks.stream_queries.get(name) {
                Some(&holder) => return Some(holder),
                None => locks.queues.get(source),
            },
            LockScope::Group { queue: None, .. } => locks.queues.values().next(),
        };
        queue_lock.map(|lock| lock.holder).or(locks.group.as_ref().map(|(_, ticket)| *ticket))
    }

    /// Locks a scope for `holder`, or unlocks it.
    pub(crate) fn set(&mut self, tenant: TenantId, scope: &LockScope, holder: Option<Ticket>) {
        let locks = self.tenants.entry(tenant).or_default();
        match scope {
            LockScope::None | LockScope::DeadLetters => {}
            LockScope::Queue(queue)
            | LockScope::Messages(queue)
            | LockScope::Cursors { queue, .. }
            | LockScope::StreamQuery { source: queue, .. }
            | LockScope::Group { queue: Some(queue), .. } => {
                locks.queues.remove(queue);
                let lock = holder.map(|holder| QueueLock { holder, admits_pushes: false });
                locks.queues.extend(lock.map(|lock| (queue.clone(), lock)));
            }
            LockScope::Group { name, queue: None } => {
                locks.group = holder.map(|ticket| (name.clone(), ticket))
            }
        }
        if let LockScope::StreamQuery { name, .. } = scope {
            locks.stream_queries.remove(name);
            locks.stream_queries.extend(holder.map(|ticket| (name.clone(), ticket)));
        }
        if locks.queues.is_empty() && locks.group.is_none() {
            self.tenants.remove(&tenant);
        }
    }
}
