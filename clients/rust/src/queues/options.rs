//! The settings of the operations on ephemeral queues.

use std::time::Duration;

use serde::Serialize;

/// The default limit for an operation, which covers connecting and all attempts.
pub(super) const TIMEOUT: Duration = Duration::from_secs(10);

/// The settings of a push.
#[derive(Clone, Debug)]
pub struct PushOptions {
    /// Default: the partition `Default`.
    pub partition: Option<String>,
    /// The age at which the messages expire, unless the queue's TTL is lower.
    pub ttl: Option<Duration>,
    /// Includes connecting and all attempts. Default: 10 s.
    pub timeout: Duration,
}

impl Default for PushOptions {
    fn default() -> PushOptions {
        PushOptions { partition: None, ttl: None, timeout: TIMEOUT }
    }
}

/// The settings of a pop.
#[derive(Clone, Debug)]
pub struct PopOptions {
    /// The consumer group. Each group receives all messages.
    pub group: Option<String>,
    /// Default: any partition.
    pub partition: Option<String>,
    /// The most messages to return. Default: 1.
    pub batch: usize,
    /// How long to wait for the first message, up to 300 s. Default: not at all.
    pub wait: Duration,
    /// Completes the messages on delivery, so that they need no ack.
    pub auto_ack: bool,
    /// Includes connecting and all attempts, and is added to `wait`. Default: 10 s.
    pub timeout: Duration,
}

impl Default for PopOptions {
    fn default() -> PopOptions {
        let (group, partition, wait, auto_ack) = Default::default();
        PopOptions { group, partition, batch: 1, wait, auto_ack, timeout: TIMEOUT }
    }
}

/// The result that an ack reports.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum AckStatus {
    /// The group has finished with the message.
    #[default]
    Completed,
    /// The message is delivered again, up to the queue's `retryLimit`.
    Failed,
    /// Has the effect of `Failed`, for a message that was not processed.
    Retry,
}

/// The settings of an ack.
#[derive(Clone, Debug)]
pub struct AckOptions {
    /// The group of the pop.
    pub group: Option<String>,
    /// Applies to all of the messages. Default: completed.
    pub status: AckStatus,
    /// Includes connecting and all attempts. Default: 10 s.
    pub timeout: Duration,
}

impl Default for AckOptions {
    fn default() -> AckOptions {
        AckOptions { group: None, status: AckStatus::Completed, timeout: TIMEOUT }
    }
}

/// The settings of a queue's worker. A `usize` converts into one with that concurrency, which has no
/// default: `WorkOptions { timeout: Some(limit), ..WorkOptions::from(4) }`.
#[derive(Clone, Debug)]
pub struct WorkOptions {
    /// The most handlers that run at once. The worker leases no more messages than it can start.
    pub concurrency: usize,
    /// The workers of one group share the messages, and each group receives all of them.
    pub group: Option<String>,
    /// A handler that runs for longer is dropped, and its attempt fails. Keep it below the queue's
    /// `leaseSeconds`.
    pub timeout: Option<Duration>,
}

impl From<usize> for WorkOptions {
    fn from(concurrency: usize) -> WorkOptions {
        WorkOptions { concurrency, group: None, timeout: None }
    }
}
