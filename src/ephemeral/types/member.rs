//! The members of a queue, which are the subscriptions of sessions, and their listing.

use std::fmt;
use std::sync::Arc;

use schemars::JsonSchema;
use serde::Serialize;
use serde_json::value::RawValue;

use super::Position;
use queen_types::{Charge, QueueName};

/// Identifies a subscription to other clients, and orders the listing. It is random, so it reveals
/// nothing about the session, and it stays the same when the queue moves.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct MemberId(u64);

impl MemberId {
    pub(crate) const MIN: MemberId = MemberId(0);

    pub(crate) fn parse(text: &str) -> Option<MemberId> {
        u64::from_str_radix(text, 16).ok().filter(|_| text.len() == 16).map(MemberId)
    }

    pub(crate) fn successor(self) -> MemberId {
        MemberId(self.0.saturating_add(1))
    }
}

impl fmt::Display for MemberId {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{:016x}", self.0)
    }
}

/// How a subscription appears in the listing.
#[derive(Debug)]
pub struct Member {
    pub(crate) id: MemberId,
    pub(crate) label: Option<Box<RawValue>>,
}

impl Member {
    pub(crate) fn new(label: Option<Box<RawValue>>) -> Member {
        Member { id: MemberId(Position::random_number().get()), label }
    }

    pub fn label_bytes(&self) -> usize {
        self.label.as_deref().map_or(0, |label| label.get().len())
    }
}

/// Selects one page of a queue's members, ordered by id.
#[derive(Clone, Debug)]
pub struct ListMembers<'a> {
    pub(crate) queue: QueueName<'a>,
    /// Exclusive lower bound on the id.
    pub(crate) after: Option<MemberId>,
    /// Maximum number of rows, at least 1.
    pub(crate) limit: u32,
}

/// One page of a queue's members.
#[derive(Debug)]
pub struct MemberPage {
    pub(crate) rows: Vec<MemberRow>,
    /// The `after` of the next page, if there is one.
    pub(crate) next: Option<MemberId>,
    /// Counts the rows against the response budget until they are encoded.
    pub(crate) charge: Charge,
}

#[derive(Debug)]
pub(crate) struct MemberRow {
    pub(crate) member: Arc<Member>,
    pub(crate) kind: MemberKind,
    /// `None` is the default group.
    pub(crate) group: Option<Arc<str>>,
}

#[derive(Clone, Copy, Debug, Serialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub(crate) enum MemberKind {
    /// Has a group of its own.
    Subscriber,
    /// Shares the messages of a group.
    Worker,
    /// A subscriber that answers requests.
    BroadcastWorker,
}
