//! Checks a history against the broker's guarantees, without I/O. Each feature has its own module.

pub(crate) mod caches;
pub(crate) mod calls;
pub(crate) mod ephemeral;
pub(crate) mod kv;
mod queue;
pub(crate) mod state;
mod state_tests;
mod tests;
pub(crate) mod transfers;

use std::time::Duration;

use crate::operations::History;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Rule {
    /// Every accepted push is in the log.
    NoLoss,
    /// No message is in the log twice.
    NoDuplicates,
    /// Every message in the log comes from a push that was not rejected.
    NoPhantoms,
    /// Offsets have no gaps, and every response agrees with the log about them.
    StableOffsets,
    /// A stored message precedes all messages pushed later.
    PushOrder,
    /// A spooled message precedes all messages pushed later at the same broker.
    SpoolOrder,
    /// A group receives every message, and only after acking the earlier batches. In an ephemeral
    /// queue, each batch has the messages of a partition in order.
    DeliveryOrder,
    /// A group has at most one lease on a partition at a time.
    ExclusiveLeases,
    /// An acked message is never delivered again.
    DurableAcks,
    /// After an ephemeral queue has moved, a broker never delivers its earlier contents again.
    NoOldGenerations,
    /// The operations on a KV key take effect one at a time, in real-time order.
    Linearizability,
    /// A lock is granted only after the previous grant was released or has expired.
    LockExclusion,
    /// Each grant has a higher token than all earlier ones.
    FencingTokens,
    /// A scheduled timer appends exactly one message.
    TimersFireOnce,
    /// No timer fires before its delay has elapsed.
    NoEarlyTimers,
    /// A cancelled or replaced timer never fires.
    TimerCancellation,
    /// A transaction's ack, push, KV writes and timer take effect together or not at all.
    Atomicity,
    /// An accepted transfer is applied once if it is valid, and otherwise dead-lettered once.
    TransfersSettleOnce,
    /// Each balance is the sum of the applied transfers, so no money appears or disappears.
    Balances,
    /// A call receives only the reply to its own request.
    OwnReplies,
    /// No handler runs twice for one call.
    HandlersRunOnce,
    /// No handler runs for a call whose error says that none has.
    RejectedCallsDoNotRun,
    /// A broadcast that ends without an error has a reply from every worker, except those that may
    /// have been absent for 5 s.
    CompleteBroadcasts,
    /// If a subscriber misses a message, a gap lies between the messages before and after it.
    GapsMarkLosses,
    /// If it misses the last messages, or one that was published around a move, a gap follows.
    GapsFollowLosses,
    /// Once the faults have stopped, a cache has the latest version of every key.
    FreshCaches,
}

#[derive(Debug)]
pub(crate) struct Violation {
    pub(crate) rule: Rule,
    pub(crate) detail: String,
}

/// Returns all violations, sorted by rule.
pub(crate) fn check(history: &History) -> Vec<Violation> {
    let mut violations = Vec::new();
    for (name, partition) in &history.partitions {
        queue::check(partition, &mut |rule, detail| {
            violations.push(Violation { rule, detail: format!("partition {name}: {detail}") });
        });
    }
    for (name, partition) in &history.ephemeral {
        ephemeral::check(partition, &mut |rule, detail| {
            violations.push(Violation { rule, detail: format!("partition {name}: {detail}") });
        });
    }
    let mut report = |rule, detail| violations.push(Violation { rule, detail });
    state::check(&history.state, &mut report);
    transfers::check(&history.transfers, &mut report);
    calls::check(&history.calls, &mut report);
    violations.sort_by_key(|violation| violation.rule);
    violations
}

/// Prints the first violation of each rule.
pub(crate) fn print(violations: &[Violation]) {
    for same_rule in violations.chunk_by(|a, b| a.rule == b.rule) {
        let Violation { rule, detail } = &same_rule[0];
        eprintln!("{} violations of {rule:?}; the first: {detail}", same_rule.len());
    }
}

/// The running maximum of timestamped values.
struct Watermark(Vec<(Duration, usize)>);

impl Watermark {
    fn new(values: impl Iterator<Item = (Duration, usize)>) -> Watermark {
        let mut values = Vec::from_iter(values);
        values.sort_unstable();
        let mut max = 0;
        for (_, value) in &mut values {
            max = max.max(*value);
            *value = max;
        }
        Watermark(values)
    }

    /// The largest value before `time`, or 0.
    fn before(&self, time: Duration) -> usize {
        let count = self.0.partition_point(|&(at, _)| at < time);
        self.0[..count].last().map_or(0, |&(_, max)| max)
    }
}
