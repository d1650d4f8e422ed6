//! Admin operations: infrequent writes that a database worker runs outside the engine's batches.
//!
//! To add one, write a handler that returns `Command::admin` and an [`AdminOp`] implementation in
//! the feature's `api` module, put the statement in its `sql` directory, and add the handler to the
//! route table. `groups/api/subscription.rs` is a short example.

use std::fmt::Debug;
use std::sync::Arc;

use tokio_postgres::Row;
use uuid::Uuid;

use super::storage::{Params, Store};
use super::types::Cancellation;
use queen_api::JsonResponse;
use queen_auth::Action;
use queen_postgres::DbError;
use queen_types::TenantId;

/// A validated admin request. It has no access to the engine's cache.
pub trait AdminOp: Debug + Send + Sync {
    /// The state that [`run`](AdminOp::run) may change. Requests that use it wait meanwhile, and
    /// the engine invalidates it afterwards.
    fn scope(&self) -> LockScope;

    /// The permissions that a token needs if it is limited to certain queues.
    fn permissions(&self) -> Vec<(Action, Target<'_>)>;

    /// The group and queue in which the operation can make consumed messages pending again, if any.
    fn rewind(&self) -> Option<Rewind<'_>> {
        None
    }

    /// Whether the operation is refused when the disk is full.
    fn adds_data(&self) -> bool {
        false
    }

    /// Executes the operation and builds its response, which may be a 404.
    ///
    /// # Errors
    /// Nothing has changed unless [`DbError::outcome_unknown`].
    fn run(&self, context: &mut AdminContext<'_>) -> Result<JsonResponse, DbError>;
}

/// The queues on which an operation needs a permission.
#[derive(Clone, Copy, Debug)]
pub enum Target<'a> {
    Queue(&'a str),
    AllQueues,
    /// The queue of the partition with this id.
    Partition(Option<i64>),
    /// The source queue of the stream query with this name.
    StreamSource(&'a str),
    /// The queues on which the consumer group with this name is registered.
    QueuesOfGroup(&'a str),
}

impl<'a> Target<'a> {
    pub(crate) fn queue_or_all(queue: Option<&'a str>) -> Target<'a> {
        queue.map_or(Target::AllQueues, Target::Queue)
    }
}

/// A change to a group's cursors or registration that can make consumed messages pending again. The
/// engine must know in advance, because those messages may have passed their TTL.
#[derive(Clone, Copy, Debug)]
pub struct Rewind<'a> {
    pub(crate) group: &'a str,
    /// `None` means all queues.
    pub(crate) queue: Option<&'a str>,
    pub(crate) is_seek: bool,
}

/// The part of a tenant's state that an operation locks while it runs.
///
/// Pushes continue during `Messages`, `Group` and `Cursors`. Their messages are newer than
/// [`AdminContext::now_us`], and the operation must leave them pending.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum LockScope {
    /// Only data that the engine does not use, such as traces.
    None,
    DeadLetters,
    /// A queue, with its partitions, groups and cursors.
    Queue(Arc<str>),
    /// The partitions and cursors of a queue. The queue itself remains.
    Messages(Arc<str>),
    /// A group's registration and cursors, in one queue or in all of them.
    Group {
        name: Arc<str>,
        queue: Option<Arc<str>>,
    },
    /// A group's cursors in one partition of a queue or in all of them. The group may be created.
    Cursors {
        queue: Arc<str>,
        group: Arc<str>,
        partition: Option<Arc<str>>,
    },
    /// A stream query. It is cached with its source queue, which the operation may replace.
    StreamQuery {
        name: Arc<str>,
        source: Arc<str>,
    },
}

/// The resources available to an [`AdminOp`].
pub struct AdminContext<'a> {
    pub store: &'a mut dyn Store,
    pub tenant: TenantId,
    /// Engine time, in Unix microseconds.
    pub now_us: i64,
    /// An unused id for a new group or query. Set for [`LockScope::Cursors`] and [`LockScope::StreamQuery`].
    pub new_id: Option<i64>,
    /// Lets an operation that reads in steps stop before its write.
    pub cancellation: &'a Cancellation,
}

impl AdminContext<'_> {
    /// The tenant as a SQL parameter.
    pub(super) fn tenant_uuid(&self) -> Uuid {
        self.tenant.as_uuid()
    }

    /// Runs a read-only statement.
    pub(super) fn read(&mut self, sql: &str, params: Params<'_>) -> Result<Vec<Row>, DbError> {
        self.store.read(sql, params)
    }

    /// Runs and commits one statement. Operations write only once, which makes them atomic.
    pub(super) fn write(&mut self, sql: &str, params: Params<'_>) -> Result<Vec<Row>, DbError> {
        self.store.write(sql, params)
    }
}
