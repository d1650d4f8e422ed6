//! The recorded history: plain data that the workload writes and the checker reads.

use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

use crate::checker::caches::{CacheHistory, TopicHistory};
use crate::checker::calls::{CallHistory, CallOutcome};
use crate::checker::ephemeral::EphemeralHistory;
use crate::checker::state::StateHistory;
use crate::checker::transfers::TransferHistory;

/// The duration of every lease.
pub(crate) const LEASE: Duration = Duration::from_secs(2);

/// Identifies a message; used as its payload and its transaction id.
pub(crate) type MessageId = String;

#[derive(Debug, Default)]
pub(crate) struct History {
    /// By partition name, which is unique across queues.
    pub(crate) partitions: BTreeMap<String, PartitionHistory>,
    /// By `queue/partition`.
    pub(crate) ephemeral: BTreeMap<String, EphemeralHistory>,
    pub(crate) state: StateHistory,
    pub(crate) transfers: TransferHistory,
    pub(crate) calls: CallHistory,
    pub(crate) caches: CacheHistory,
}

/// The operations on one partition, which has one consumer group.
#[derive(Debug, Default)]
pub(crate) struct PartitionHistory {
    /// One per attempt, so a retried message appears more than once.
    pub(crate) pushes: Vec<Push>,
    pub(crate) deliveries: Vec<Delivery>,
    /// The partition's contents after all spools have drained.
    pub(crate) log: Vec<Message>,
}

/// The broker and the times of one request, measured from the start of the run. A request without a
/// response may still take effect after `end`.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Call {
    pub(crate) broker: usize,
    pub(crate) start: Duration,
    pub(crate) end: Duration,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Message {
    pub(crate) offset: usize,
    pub(crate) id: MessageId,
}

#[derive(Debug)]
pub(crate) struct Push {
    pub(crate) call: Call,
    pub(crate) id: MessageId,
    pub(crate) outcome: PushOutcome,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum PushOutcome {
    /// `queued`, or `duplicate` of a stored message.
    Stored {
        offset: usize,
    },
    /// `buffered`, or `duplicate` of a spooled message.
    Spooled,
    /// The broker reported that the push had no effect.
    Rejected,
    Unknown,
}

/// A pop that returned messages, and the ack for all of them if one was sent.
#[derive(Debug)]
pub(crate) struct Delivery {
    pub(crate) call: Call,
    pub(crate) messages: Vec<Message>,
    pub(crate) ack: Option<Ack>,
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct Ack {
    pub(crate) call: Call,
    /// `None` if the outcome is unknown.
    pub(crate) succeeded: Option<bool>,
}

impl Delivery {
    /// The offset after the last message.
    pub(crate) fn end_offset(&self) -> usize {
        self.messages.last().expect("deliveries are not empty").offset + 1
    }

    pub(crate) fn successful_ack(&self) -> Option<Ack> {
        self.ack.filter(|ack| ack.succeeded == Some(true))
    }
}

impl History {
    pub(crate) fn ephemeral(&mut self, queue: &str, partition: &str) -> &mut EphemeralHistory {
        self.ephemeral.entry(format!("{queue}/{partition}")).or_default()
    }

    pub(crate) fn topic(&mut self, name: &str) -> &mut TopicHistory {
        self.caches.topics.entry(name.to_owned()).or_default()
    }

    pub(crate) fn partition(&mut self, name: &str) -> &mut PartitionHistory {
        self.partitions.entry(name.to_owned()).or_default()
    }
}

impl fmt::Display for History {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let [mut stored, mut spooled, mut failed, mut acks] = [0; 4];
        for partition in self.partitions.values() {
            acks += partition.deliveries.iter().filter_map(Delivery::successful_ack).count();
            for push in &partition.pushes {
                match push.outcome {
                    PushOutcome::Stored { .. } => stored += 1,
                    PushOutcome::Spooled => spooled += 1,
                    PushOutcome::Rejected | PushOutcome::Unknown => failed += 1,
                }
            }
        }
        let ephemeral: usize =
            self.ephemeral.values().map(|partition| partition.deliveries.len()).sum();
        let calls = |outcome| self.calls.outcomes.values().filter(|&&it| it == outcome).count();
        write!(
            formatter,
            "{stored} pushes stored, {spooled} spooled, {failed} failed; {acks} acks; {ephemeral} ephemeral deliveries; \
             {} calls, {} not run, {} unknown",
            self.calls.outcomes.len(),
            calls(CallOutcome::DidNotRun),
            calls(CallOutcome::Unknown),
        )
    }
}
