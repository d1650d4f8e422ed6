//! Validated durable requests, as sent from a shard (a thread that serves connections) to the
//! engine (the thread that executes them against PostgreSQL).

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use uuid::Uuid;

use super::{
    Cycle, DueStep, KvAction, KvOp, Lifetime, LockOp, OptionChanges, Record, Replay, RetentionStep,
    SpoolReplay, StreamClaim, TimerOp, Unblock,
};
use crate::admin::AdminOp;
use crate::replay_order::{SpoolAnnouncement, partition_hash};
use queen_auth::Pattern;
use queen_types::{RequestId, TenantId};

/// A request to the durable engine.
#[derive(Debug)]
pub enum Command {
    Configure(Box<Configure>),
    Push(Vec<PushItem>),
    Pop(Pop),
    Ack(Vec<Ack>),
    /// Acks, and a pop from a queue that follows them without waiting.
    AckAndPop {
        acks: Vec<Ack>,
        pop: Box<Pop>,
    },
    Extend(Extend),
    Transaction(Transaction),
    /// Key-value operations. `is_single` marks a route that names one key in its path.
    Kv {
        ops: Vec<KvOp>,
        is_single: bool,
    },
    /// Schedules or cancels timers. `is_single` has the same meaning as in `Kv`.
    Timers {
        ops: Vec<TimerOp>,
        is_single: bool,
    },
    Locks(Vec<LockOp>),
    /// Commits one cycle of a stream query.
    Cycle(Box<Cycle>),
    /// Leases idle partitions to a stream runner.
    Claim(StreamClaim),
    /// Requeues the messages of a pop response that could not be sent, without charging an attempt.
    /// Has no reply.
    Release {
        lease_id: Uuid,
    },
    /// Cancels a long poll whose client has disconnected. Neither this command nor the pop gets a
    /// reply.
    Cancel {
        request_id: RequestId,
    },
    /// Makes a long poll time out now. If it was sent more than `HALF_CLOSE_WINDOW_MS` earlier, it
    /// takes no messages. Only the pop gets a reply.
    EndWait {
        request_id: RequestId,
    },
    /// Moves dead letters back into a queue.
    Replay(Box<Replay>),
    /// Skips or retries the message that blocks a group.
    Unblock(Box<Unblock>),
    /// An administrative write, such as a seek or a queue deletion, which runs on a worker.
    Admin(Arc<dyn AdminOp>),
    /// Stores messages from the spool, the disk buffer for pushes that could not be committed.
    ReplaySpool(SpoolReplay),
    /// Tells the leader of another broker's spool. The shard applies it, as the engine may be blocked.
    AnnounceSpool(Box<SpoolAnnouncement>),
    /// Reports the progress of the retention worker to the engine. Has no reply.
    Retention(RetentionStep),
    /// Processes rows whose time has come, such as timers and expired keys. Has no reply.
    Due(DueStep),
    /// Fires the timers of one queue, which the scheduler stores with the request. Has no reply.
    DeferredTimers,
}

impl Command {
    pub(crate) fn admin(op: impl AdminOp + 'static) -> Command {
        Command::Admin(Arc::new(op))
    }

    /// Whether this is a pop that may wait for messages.
    pub fn is_long_poll(&self) -> bool {
        matches!(self, Command::Pop(pop) if pop.wait_ms.is_some())
    }

    /// The command's KV, lock and timer operations.
    pub(crate) fn state_ops(&self) -> (&[KvOp], &[LockOp], &[TimerOp]) {
        match self {
            Command::Kv { ops, .. } => (ops, &[], &[]),
            Command::Locks(ops) => (&[], ops, &[]),
            Command::Timers { ops, .. } => (&[], &[], ops),
            Command::Transaction(transaction) => (&transaction.kv, &[], &transaction.timers),
            _ => (&[], &[], &[]),
        }
    }

    /// Approximate memory of the decoded pushes and acks, apart from payloads. It can be many times
    /// the size of the request, which may omit ids and name a consumer group only once.
    pub(crate) fn item_bytes(&self) -> usize {
        let of_push = |item: &PushItem| {
            size_of::<PushItem>()
                + item.queue.len()
                + item.partition.len()
                + item.transaction_id.len()
        };
        let of_ack = |ack: &Ack| {
            let optional = [&ack.lease_id, &ack.error].into_iter().flatten().map(|text| text.len());
            size_of::<Ack>() + ack.group.len() + ack.transaction_id.len() + optional.sum::<usize>()
        };
        let of_transaction = |transaction: &Transaction| {
            let operations = transaction.operations.iter().map(|operation| match operation {
                TransactionOp::Push(item) => of_push(item),
                TransactionOp::Ack(ack) => of_ack(ack),
            });
            let leases = transaction.required_leases.iter().map(|id| size_of_val(id) + id.len());
            operations.chain(leases).sum::<usize>()
        };
        match self {
            Command::Push(items) => items.iter().map(of_push).sum(),
            Command::Ack(acks) | Command::AckAndPop { acks, .. } => acks.iter().map(of_ack).sum(),
            Command::Transaction(transaction) => of_transaction(transaction),
            Command::Cycle(cycle) => of_transaction(&cycle.transaction),
            _ => 0,
        }
    }

    /// Whether the command appends messages.
    pub fn pushes(&self) -> bool {
        matches!(self, Command::Push(_) | Command::Replay(_))
            || self.pushed_items().next().is_some()
    }

    fn pushed_items(&self) -> impl Iterator<Item = &PushItem> {
        let (items, operations): (&[PushItem], &[TransactionOp]) = match self {
            Command::Push(items) => (items, &[]),
            Command::Transaction(transaction) => (&[], &transaction.operations),
            Command::Cycle(cycle) => (&[], &cycle.transaction.operations),
            _ => (&[], &[]),
        };
        let in_transaction = operations.iter().filter_map(|operation| match operation {
            TransactionOp::Push(item) => Some(item),
            TransactionOp::Ack(_) => None,
        });
        items.iter().chain(in_transaction)
    }

    /// Roughly the size of the data that the command stores; 0 if it stores none.
    pub(crate) fn stored_bytes(&self) -> u64 {
        const ROW_BYTES: usize = 128;
        let (kv, _, timers) = self.state_ops();
        let messages = self.pushed_items().map(|item| item.payload.len());
        let values = kv.iter().filter_map(|op| match &op.action {
            KvAction::Put { value, .. } => Some(value.len()),
            KvAction::Incr(_) => Some(0),
            _ => None,
        });
        let timers = timers.iter().filter_map(|op| Some(op.schedule()?.payload.len()));
        let has_other_rows = match self {
            Command::Replay(_) => true,
            Command::Cycle(cycle) => cycle.state.iter().any(|(_, value)| value.is_some()),
            Command::Admin(op) => op.adds_data(),
            _ => false,
        };
        messages
            .chain(values)
            .chain(timers)
            .chain(has_other_rows.then_some(0))
            .map(|bytes| (ROW_BYTES + bytes) as u64)
            .sum()
    }

    /// The `partition_hash` of each partition that the command's new messages go to.
    pub fn pushed_partitions(&self, tenant: TenantId) -> Vec<u64> {
        let mut previous = None;
        (self.pushed_items())
            .map(|item| (&item.queue, &item.partition))
            .filter(|&names| previous.replace(names) != Some(names))
            .map(|(queue, partition)| partition_hash(tenant, queue, partition))
            .collect()
    }
}

/// Creates a queue or updates its options.
#[derive(Clone, Debug)]
pub struct Configure {
    pub(crate) queue: Box<str>,
    /// Reset omitted options to their defaults (`mode: "replace"`).
    pub(crate) replace: bool,
    /// Fail instead of creating the queue.
    pub(crate) must_exist: bool,
    pub(crate) changes: OptionChanges,
    /// One sentence for each value that decoding has clamped.
    pub(crate) warnings: Vec<String>,
}

/// One message to append. Its queue and partition are created if necessary.
#[derive(Clone, Debug)]
pub struct PushItem {
    pub(crate) queue: Box<str>,
    pub(crate) partition: Box<str>,
    /// The id under which the message is spooled. The planner replaces it when it appends.
    pub(crate) message_id: Uuid,
    /// The offset assigned during planning. If the outcome of the commit is unknown, spool replay
    /// uses it to check whether the message was stored.
    pub(crate) planned_offset: Option<i64>,
    /// The deduplication key. Generated by the broker if the client sent none.
    pub(crate) transaction_id: Box<str>,
    /// The broker generated `transaction_id`, as the text of the first `message_id`.
    pub(crate) has_generated_id: bool,
    /// JSON text, exactly as received.
    pub(crate) payload: Bytes,
    pub(crate) ttl_ms: Option<u64>,
    /// Only set for pushes inside a transaction.
    pub(crate) trace_id: Option<Uuid>,
    /// The subject of the request's bearer token.
    pub(crate) producer: Option<Arc<str>>,
    pub(crate) warnings: PushWarnings,
}

/// Likely mistakes in a pushed item. They are reported with its result and do not change it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct PushWarnings {
    pub(crate) lacks_payload: bool,
    pub(crate) has_ignored_trace_id: bool,
}

impl PushWarnings {
    pub(crate) fn sentences(self) -> Vec<&'static str> {
        let mut sentences = Vec::new();
        if self.lacks_payload {
            sentences.push("payload is missing, so the message has no content");
        }
        if self.has_ignored_trace_id {
            sentences
                .push("traceId is ignored; only a transaction stores it, and it must be a UUID");
        }
        sentences
    }
}

impl PushItem {
    /// The message as it is stored, before any encryption.
    pub(crate) fn to_record(&self, message_id: Uuid, created_us: i64) -> Record {
        let bytes = |text: &str| Bytes::copy_from_slice(text.as_bytes());
        Record {
            message_id,
            transaction_id: bytes(&self.transaction_id),
            created_us,
            trace_id: self.trace_id,
            producer: self.producer.as_deref().map(bytes),
            lifetime: Lifetime::of_ttl(self.ttl_ms),
            encrypted: false,
            payload: self.payload.clone(),
        }
    }
}

/// Delivers messages to a consumer group.
#[derive(Clone, Debug)]
pub struct Pop {
    pub target: PopTarget,
    pub group: Box<str>,
    /// Maximum number of messages across all partitions, 1 to 10,000.
    pub batch: u32,
    /// Maximum number of partitions to claim, 1 to 256.
    pub partitions: u32,
    /// Whether the client has left out `batch`. It then need not get a failed batch back whole.
    pub omits_batch: bool,
    pub omits_partitions: bool,
    /// The broker may lower the omitted limits, and the response reports the highest.
    pub autopilot: bool,
    /// Long-poll timeout; `None` returns immediately.
    pub wait_ms: Option<u64>,
    /// Acknowledge on delivery instead of leasing.
    pub auto_ack: bool,
    /// Overrides the queue's lease duration.
    pub lease_s: Option<u32>,
    /// Overrides the broker's default start position. Only used on the group's first pop.
    pub start: Option<StartPosition>,
    /// Deliver only the newest message of each partition. Only used on the group's first pop.
    pub conflation: Option<bool>,
}

/// The partitions that a pop may read.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum PopTarget {
    /// Any partition of a queue.
    Queue(Box<str>),
    /// One partition.
    Partition { queue: Box<str>, partition: Box<str> },
    /// All queues that match a namespace, a task, or both.
    Discovery {
        namespace: Option<Box<str>>,
        task: Option<Box<str>>,
        /// If set, the token's scope permits only the queues that match one of these.
        permitted: Option<Arc<[Pattern]>>,
    },
}

/// Where a new consumer group starts reading.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum StartPosition {
    /// At the oldest retained message.
    All,
    /// After the newest message.
    #[default]
    New,
    /// At the first message accepted at or after this time, in Unix microseconds.
    At(i64),
}

/// Reports the processing result of one delivered message.
#[derive(Clone, Debug)]
pub struct Ack {
    /// `None` if the client sent a non-numeric id, which matches no partition.
    pub(crate) partition_id: Option<i64>,
    pub(crate) transaction_id: Box<str>,
    pub(crate) status: AckStatus,
    pub(crate) group: Box<str>,
    /// If set, the ack is rejected unless this lease is still valid.
    pub(crate) lease_id: Option<Box<str>>,
    /// The consumer's error message, stored with a dead letter.
    pub(crate) error: Option<Box<str>>,
    /// Replaces the queue's retry limit, unless `configure` or a policy has set that.
    pub(crate) default_retry_limit: Option<u32>,
}

/// The `status` of an ack.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum AckStatus {
    /// Processed successfully.
    Completed,
    /// Redeliver without counting toward the retry limit.
    Retry,
    /// Redeliver, counting toward the retry limit.
    Failed,
    /// Move to the DLQ immediately.
    DeadLetter,
}

/// Extends a lease.
#[derive(Clone, Debug, Default)]
pub struct Extend {
    /// Not validated: a malformed id is treated as an unknown lease.
    pub(crate) lease_id: Box<str>,
    /// The new duration, counted from now.
    pub(crate) seconds: u32,
    /// New counts of expired leases, by partition id (see `queue::crashes`).
    pub(crate) expired_leases: BTreeMap<i64, i32>,
}

/// Acks, pushes, KV operations and timer operations that commit atomically.
#[derive(Clone, Debug, Default)]
pub struct Transaction {
    /// In request order, which is also the order of the results.
    pub(crate) operations: Vec<TransactionOp>,
    /// The transaction rolls back unless all of these leases are valid.
    pub(crate) required_leases: Vec<Box<str>>,
    pub(crate) kv: Vec<KvOp>,
    pub(crate) timers: Vec<TimerOp>,
}

/// One operation of a [`Transaction`].
#[derive(Clone, Debug)]
pub(crate) enum TransactionOp {
    Push(PushItem),
    Ack(Ack),
}

/// A queue of one tenant.
#[derive(Clone, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct QueueName {
    pub tenant: TenantId,
    pub name: Arc<str>,
}
