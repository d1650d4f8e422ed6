//! The members of a queue, which are the workers and subscribers of sessions, and their listing.

use std::sync::Arc;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64;

use super::QueueAddress;

/// Identifies a member to other clients, and orders the listing. It is random, so it reveals
/// nothing about the session, and it stays the same when the queue moves.
#[derive(
    Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, derive_more::Display,
)]
#[display("{_0:016x}")]
pub struct MemberId(pub u64);

impl MemberId {
    pub(crate) const MIN: MemberId = MemberId(0);

    pub(crate) fn parse(text: &str) -> Option<MemberId> {
        u64::from_str_radix(text, 16).ok().filter(|_| text.len() == 16).map(MemberId)
    }

    pub(crate) fn low_bits(self) -> u32 {
        self.0 as u32
    }

    pub(crate) fn successor(self) -> MemberId {
        MemberId(self.0.saturating_add(1))
    }
}

/// Identifies a worker across its sessions, for routing keys. It is the hash of the `instance` in
/// `serve`, or else the member's id.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Instance(pub u64);

impl Instance {
    pub fn new(name: &str) -> Instance {
        Instance(xxh3_64(name.as_bytes()))
    }
}

/// How a worker or a subscriber appears in the listing.
#[derive(Debug, Serialize, Deserialize)]
pub struct Member {
    pub id: MemberId,
    pub kind: MemberKind,
    /// Valid JSON.
    pub label: Option<Box<str>>,
    /// The subject of its session's token.
    pub subject: Option<Arc<str>>,
    /// For a worker, its client as `name (address)` or `address`. Only operators may see this, so
    /// the listing omits it.
    pub client: Option<Box<str>>,
}

/// What the watchers of a queue's members learn.
#[derive(Debug)]
pub enum MemberChange {
    Joined(Arc<Member>),
    Left(MemberId),
}

impl Member {
    pub fn new(kind: MemberKind, label: Option<Box<str>>) -> Member {
        let (high, low) = uuid::Uuid::new_v4().as_u64_pair();
        // The rotation separates the fixed bits of the two halves.
        let id = MemberId((high.rotate_left(32) ^ low) >> 1);
        Member { id, kind, label, subject: None, client: None }
    }

    /// The size of the label, the subject and the client.
    pub(crate) fn text_bytes(&self) -> usize {
        let texts = [self.label.as_deref(), self.subject.as_deref(), self.client.as_deref()];
        texts.into_iter().flatten().map(str::len).sum()
    }
}

/// Selects one page of a queue's members, ordered by id.
#[derive(Clone, Debug)]
pub struct ListMembers {
    pub queue: Arc<QueueAddress>,
    pub range: MemberRange,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MemberRange {
    /// Exclusive lower bound on the id.
    pub after: Option<MemberId>,
    /// Maximum number of rows, at least 1.
    pub limit: u32,
}

/// One page of a queue's members.
#[derive(Debug)]
pub struct MemberPage {
    pub queue: Arc<str>,
    pub waiting_calls: u64,
    pub(crate) rows: Vec<Arc<Member>>,
    /// The `after` of the next page, if there is one.
    pub(crate) next: Option<MemberId>,
}

#[derive(Clone, Copy, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub enum MemberKind {
    Subscriber,
    /// Shares calls with the other workers.
    Worker,
    /// Receives every broadcast.
    BroadcastWorker,
}
