//! Errors with which the ephemeral and durable storage classes reject a request.
//! `queen_api::ApiError` maps them to HTTP.

use std::sync::Arc;

use super::{PayloadError, QUEUE_MODE_GROUP, UserLimit};
use crate::limits::{
    ACK_DEAD_LETTER_BYTES_MAX, GROUPS_MAX, KV_READ_BYTES_MAX, LOCK_READ_PERMITS_MAX,
    LOCK_SLOTS_MAX, POLICIES_MAX, REQUEST_GROUPS_MAX,
};

/// The messages of an ephemeral partition, and the consumer group that keeps them there.
#[derive(Debug, PartialEq, Eq)]
pub struct PartitionBacklog {
    pub partition: Arc<str>,
    pub messages: u64,
    /// The group that is furthest behind, or `None` if no group reads the partition.
    pub group: Option<Arc<str>>,
}

impl PartitionBacklog {
    pub fn cause(&self) -> String {
        let reader = match self.group.as_deref() {
            None => "no group reads it".to_owned(),
            Some(QUEUE_MODE_GROUP) => "waits for the default group".to_owned(),
            Some(group) => format!("waits for group {group:?}"),
        };
        format!(
            "Partition {:?} holds {} of the messages, and {reader}.",
            self.partition, self.messages
        )
    }

    pub fn remedy(&self) -> &'static str {
        match self.group {
            None => {
                "Start a consumer for the partition, purge the queue, or give it a TTL (ttlMs) or \
                 policy dropOldest."
            }
            Some(_) => {
                "Start or add consumers in that group. If it is no longer used, delete it, or give \
                 the queue groupExpiresMs, a TTL (ttlMs) or policy dropOldest."
            }
        }
    }
}

const STORED_IN_TOPIC: &str = "The queue stores pushes for consumers although it has subscribers. If \
    only the subscribers need them, push with \"publish\": true, or use policy dropOldest or a TTL.";

/// Why a request failed. `Display` is the message sent to the client.
///
/// The request has had no effect, unless the variant says that its outcome may be unknown.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RequestError {
    /// An ephemeral request is malformed.
    #[error("{text}")]
    BadRequest {
        text: String,
        /// A stable identifier such as `ttl_negative`, where the protocol defines one.
        reason: Option<&'static str>,
        /// The path of the invalid field, where the protocol requires it.
        field: Option<String>,
    },
    /// The push can succeed once messages have been consumed.
    #[error(
        "queue {queue:?} is full ({option} {limit}); retry after messages are consumed, or \
         configure a larger {option}{}{}{}{}",
        if *.option == "maxSize" { "" } else { " (up to the broker's maximum)" },
        if *.option == "maxSize" || .backlog.is_some() { "" } else { ", policy dropOldest, a TTL or groupExpiresMs" },
        .backlog.as_ref().map(|it| format!(". {} {}", it.cause(), it.remedy())).unwrap_or_default(),
        match (*.is_topic, .backlog.is_some()) {
            (false, _) => String::new(),
            (true, ends_sentence) => format!("{} {STORED_IN_TOPIC}", if ends_sentence { "" } else { "." }),
        }
    )]
    QueueFull {
        queue: Arc<str>,
        /// The exceeded queue option: `maxBytes`, `maxLength` or, for durable queues, `maxSize`.
        option: &'static str,
        limit: u64,
        /// The largest backlog in an ephemeral queue, if it is known.
        backlog: Option<Arc<PartitionBacklog>>,
        /// Whether the pushes also go to subscribers.
        is_topic: bool,
    },
    /// The push would exceed the limit even in an empty queue. Nothing is evicted for it.
    #[error(
        "the push needs {option} {requested} but queue {queue:?} is limited to {limit}, so it can \
         never fit and must not be retried; split it or configure a larger {option}"
    )]
    PushTooLarge { queue: Arc<str>, option: &'static str, limit: u64, requested: u64 },
    /// The tenant has exhausted one of its ephemeral quotas.
    #[error("{text}")]
    QuotaExceeded { text: &'static str },
    /// One group's idle partitions have caused the error `limit`.
    #[error(
        "{limit}. Group {group:?} holds {partitions} partitions of this queue; delete it, or give \
         the queue groupExpiresMs"
    )]
    PartitionsHeld { limit: Box<RequestError>, group: Arc<str>, partitions: u32 },
    /// The tenant's grant (its permission and quotas for ephemeral queues) is missing or disabled.
    #[error("{text}")]
    FeatureGated { text: &'static str },
    #[error(
        "push rate limit exceeded (set by the tenant's grant or QUEEN_EPHEMERAL_RATE); retry \
         after the delay in the Retry-After header"
    )]
    RateLimited { retry_after_s: u64 },
    #[error("the user has reached the limit of {value} {}", .limit.text())]
    UserLimitExceeded { limit: UserLimit, value: u64 },
    #[error("the user has reached its share of the broker's {resource}; retry later")]
    UserShareExceeded { resource: &'static str },
    /// A broker-wide limit on ephemeral memory, queues or tenants has been reached.
    #[error("{text}")]
    Unavailable { text: &'static str },
    #[error("the queue is moving to another broker and nothing has changed; retry the request")]
    OwnerMoved,
    #[error(
        "no worker is serving {queue:?}, so the call was not executed; check the name, or set \
         waitForResponder. A pop never receives a call: serve it with a library or the HTTP bridge \
         (queen reply --http), or push the request and pop its reply from an inbox"
    )]
    NoResponders { queue: Arc<str> },
    /// A waiting call was removed from its queue.
    #[error("the call was not executed, because {cause}")]
    CallDropped { cause: &'static str },
    #[error("the worker or its broker failed during the call; the handler may have run")]
    WorkerLost,
    #[error(
        "the workers of {queue} could not start the call in time, and it has not run; add workers or \
         slots, or make fewer calls"
    )]
    ServiceOverloaded { queue: Arc<str> },
    #[error(
        "the broadcast has not run, because its workers were still reconnecting after a restart or a \
         failure; retry in a few seconds"
    )]
    RecipientsUnknown,
    #[error(
        "no reply within {timeout_ms} ms; the handler may have run; check the workers, or raise \
         the timeout"
    )]
    CallTimeout { timeout_ms: u32 },
    #[error("the handler has run, but its reply was dropped because {cause}")]
    ReplyDropped { cause: &'static str },
    #[error("the broker stopped before the reply arrived; the handler may have run")]
    StoppedDuringCall,
    #[error("the link to the queue's broker failed; the message may have been published")]
    PublishUnconfirmed,
    #[error("the link to the queue's broker failed, so the streamed reply is incomplete")]
    StreamInterrupted,
    #[error(
        "the worker has sent a part of a reply that was not requested as a stream, or without credit"
    )]
    UnexpectedPart,
    /// Nothing was sent to the broker that owns the ephemeral queue.
    #[error(
        "the queue's broker is unreachable and nothing has changed; retry, or see GET \
         /api/v1/cluster"
    )]
    OwnerUnreachable,
    /// Forwarding to the broker that owns the ephemeral queue failed. `reason` says whether the
    /// owner may have executed the request.
    #[error("{reason}")]
    ForwardFailed { reason: String },
    /// PostgreSQL is unreachable. `reason` says whether the outcome of the write is unknown.
    #[error(
        "declarations cannot be stored now: {reason}; existing queues are unaffected; retry when \
         GET /health reports healthy"
    )]
    CatalogUnavailable { reason: String },
    /// PostgreSQL rejected a declaration (the stored options of an ephemeral queue), or its
    /// removal, with a non-retryable error.
    #[error("the database rejected the declaration and nothing changed: {reason}")]
    StoreFailed { removal: bool, reason: String },
    /// PostgreSQL is disabled or unreachable.
    #[error("{reason}")]
    DurableUnavailable {
        reason: String,
        /// The request may have been committed.
        outcome_unknown: bool,
    },
    /// A durable request failed with a non-retryable error.
    #[error("{reason}")]
    DurableFailed { reason: String },
    #[error("{message} {}; nothing has changed", .cause.text())]
    UnreadablePayload {
        /// Identifies the stored message, such as "dead letter 7".
        message: String,
        cause: PayloadError,
    },
    /// Backpressure from a full internal queue. A prompt retry may succeed.
    #[error("{text}")]
    Overloaded { text: &'static str },
    #[error("ephemeral queues are paused by the operator; retry later")]
    Paused,
    #[error("durable pops are paused by the operator; retry later")]
    PopsPaused,
    /// The tenant has reached a quota for KV entries or timers.
    #[error("the tenant has reached {setting} ({limit}); delete entries or raise the quota")]
    StateQuotaExceeded { code: &'static str, setting: &'static str, limit: u64 },
    /// The tenant exceeds a rate limit of `StateLimits`.
    #[error("the tenant exceeds {setting}; retry after the delay in the Retry-After header")]
    StateRateLimited { setting: &'static str },
    /// KV or timer scheduling is paused. A transaction gets a status that SDKs do not retry.
    #[error("{code}: paused by the operator at /api/v1/system/kv-timers; retry later")]
    StatePaused { code: &'static str, in_transaction: bool },
    #[error("encrypted must not be set, because the broker encrypts queue {queue:?} itself")]
    TimerEncryptedTwice { queue: Arc<str> },
    #[error(
        "the holders to read exceed {KV_READ_BYTES_MAX} bytes, {LOCK_READ_PERMITS_MAX} keys, or \
         {LOCK_SLOTS_MAX} keys for one lock; nothing has changed; get fewer locks per request"
    )]
    TooManyLockHolders,
    #[error(
        "the acks would dead-letter more than {ACK_DEAD_LETTER_BYTES_MAX} bytes; nothing has \
         changed; send fewer acks per request"
    )]
    DeadLettersTooLarge,
    #[error(
        "the queues of this request have more than {REQUEST_GROUPS_MAX} consumer groups in all; \
         nothing has changed; name fewer queues per request"
    )]
    TooManyQueues,
    /// A durable queue cannot register another consumer group.
    #[error(
        "queue {queue:?} has reached its limit of {GROUPS_MAX} consumer groups; use an existing \
         group, or delete unused ones with DELETE /api/v1/consumer-groups/{{group}}"
    )]
    TooManyGroups { queue: Arc<str> },
    /// The token's scope does not permit a durable command.
    #[error("{text}")]
    ScopeDenied { text: String },
    /// This broker is not the leader for the tenant's durable data. The request was not executed.
    #[error("the leader of the durable class is changing; retry shortly")]
    NotLeader,
    #[error("the policy does not exist; GET /api/v1/policies lists those that do")]
    PolicyNotFound,
    #[error("the policy {problem}, so nothing was saved; read it, and apply the change to that")]
    PolicyConflict { problem: &'static str },
    #[error("the tenant has reached its limit of {POLICIES_MAX} policies; delete or combine some")]
    TooManyPolicies,
    /// Returned by the ephemeral depth route, and by a configure with `mustExist`.
    #[error("queue {queue:?} does not exist")]
    QueueNotFound { queue: Arc<str> },
}

impl RequestError {
    pub const SHARD_OVERLOADED: RequestError = RequestError::Overloaded {
        text: "a shard that this request needs has stalled or is far behind; retry shortly",
    };

    /// Creates a [`RequestError::BadRequest`] without a reason or field.
    pub fn bad_request(text: impl Into<String>) -> RequestError {
        RequestError::BadRequest { text: text.into(), reason: None, field: None }
    }
}
