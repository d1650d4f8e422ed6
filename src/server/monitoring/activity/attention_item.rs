//! An item of the attention list, and its rank.

use std::cmp::Reverse;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use queen_types::QueueClass;

// The variants of both enums are declared worst first.
#[derive(
    Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema,
)]
#[serde(rename_all = "snake_case")]
#[schemars(rename = "AttentionKind")]
pub(super) enum Kind {
    Degraded,
    UnreachableBroker,
    Stopping,
    Paused,
    FullBudget,
    LowDiskSpace,
    NoWorkers,
    FailingService,
    ServiceTimeouts,
    OverloadedService,
    StuckGroup,
    FailingGroup,
    FullQueue,
    RejectedPushes,
    DroppedMessages,
    LostMessages,
    FullDedupCache,
    Spooled,
    UnpinnedThreads,
    MissingSample,
    LateTimers,
    LaggingGroup,
    DeadLetters,
    NoConsumers,
    CappedStatistics,
    // Reported by a broker of a later release.
    #[serde(other)]
    Other,
}

#[derive(
    Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema,
)]
#[serde(rename_all = "lowercase")]
pub(super) enum Severity {
    Critical,
    Warning,
}

/// Orders problems, worst first. The last field is a size, such as the number of messages.
pub(super) type Rank = (Severity, Kind, Reverse<u64>);

#[derive(PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "AttentionItem")]
pub(super) struct Item {
    pub(super) kind: Kind,
    pub(super) severity: Severity,
    pub(super) class: Option<QueueClass>,
    pub(super) queue: Option<String>,
    pub(super) group: Option<String>,
    pub(super) cause: String,
    pub(super) remedy: String,
    /// On the last item of a kind, the number of further items that were left out. Otherwise 0.
    pub(super) more: u64,
}

impl Item {
    /// Creates an item that concerns no queue.
    pub(super) fn new(kind: Kind, severity: Severity, cause: String, remedy: &str) -> Item {
        let remedy = remedy.to_owned();
        Item { kind, severity, class: None, queue: None, group: None, cause, remedy, more: 0 }
    }

    pub(super) fn ranked(self) -> (Rank, Item) {
        ((self.severity, self.kind, Reverse(0)), self)
    }
}
