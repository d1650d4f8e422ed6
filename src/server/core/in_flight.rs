//! State that the connection's core keeps for a request while it waits for the reply.

use std::sync::Arc;

use hashbrown::HashMap;

use queen_api::ErrorEnvelope;
use queen_durable::api::DurableContext;
use queen_durable::query::Cancellation;
use queen_ephemeral::api::Response;
use queen_ephemeral::types::{Ack, AckItem, AckOutcome, Command, Pop};
use queen_types::{LogGroup, MonoTime, RequestError, RequestId, TenantId};

#[derive(Debug)]
pub(crate) enum PendingRequest {
    /// A command that is kept because the response echoes parts of it.
    Command(Command<'static>),
    /// A depth command, with the shard that coordinates it.
    Depth(Command<'static>, u16),
    LongPoll(LongPoll),
    /// Acks for partitions on several shards.
    Acks(SplitAcks),
    Durable(PendingDurable),
    /// A database read, with the JSON format for its errors.
    Query(ErrorEnvelope, Arc<Cancellation>),
}

#[derive(Debug)]
pub(crate) struct PendingDurable {
    pub(crate) log_group: LogGroup,
    /// The parts of the request that are needed to encode its response.
    pub(crate) context: DurableContext,
    /// Shared with the engine, if the command may search the database at length.
    pub(crate) cancellation: Option<Arc<Cancellation>>,
    /// Only long polls are removed from the engine on disconnect and at shutdown.
    pub(crate) is_long_poll: bool,
    pub(crate) is_push: bool,
}

/// An ephemeral long poll.
#[derive(Debug)]
pub(crate) struct LongPoll {
    /// The shard on which it waits for messages.
    pub(crate) core: u16,
    /// The request to resend after [`Reply::Missed`], which means that a search of the other shards
    /// found no messages. `None` if the pop names a partition, since it involves only one shard.
    pub(crate) pop: Option<(TenantId, Pop<'static>)>,
    /// Arrival time, preserved when the pop is resent.
    pub(crate) since: MonoTime,
    pub(crate) deadline: MonoTime,
    pub(crate) half_closed: bool,
}

impl LongPoll {
    /// Returns the pop to resend, with its timeout reduced to the remaining time.
    pub(crate) fn to_retry(&self, now: MonoTime) -> Option<(TenantId, Pop<'static>)> {
        let (tenant, pop) = self.pop.as_ref()?;
        let remaining = self.deadline.since(now).as_micros().div_ceil(1_000);
        let pop = Pop { wait_ms: Some(remaining as u64), since: Some(self.since), ..pop.clone() };
        Some((*tenant, pop))
    }
}

/// Reassembles the results of an ack request that was split across shards.
#[derive(Debug)]
pub(crate) struct SplitAcks {
    /// Each id is moved into the request for its shard, and restored by [`Self::join`].
    acks: Vec<AckItem<'static>>,
    outcomes: Vec<AckOutcome>,
    /// Each shard, with the indices of its acks in the request.
    parts: Vec<(u16, Vec<usize>)>,
    /// Number of shards that have not replied.
    remaining: usize,
    rejection: Option<RequestError>,
}

impl SplitAcks {
    /// Groups acks by owning shard. Returns the tracking state and one request per shard.
    pub(crate) fn split(
        mut ack: Ack<'static>,
        owners: Vec<u16>,
    ) -> (SplitAcks, Vec<(u16, Ack<'static>)>) {
        let mut parts: Vec<(u16, Vec<usize>)> = Vec::new();
        for (index, owner) in owners.into_iter().enumerate() {
            match parts.iter_mut().find(|(known, _)| *known == owner) {
                Some((_, indices)) => indices.push(index),
                None => parts.push((owner, vec![index])),
            }
        }
        let mut take_item = |&index: &usize| {
            let item = &mut ack.acks[index];
            AckItem { id: std::mem::take(&mut item.id), ..*item }
        };
        let mut part_of = |indices: &Vec<usize>| Ack {
            queue: ack.queue.clone(),
            group: ack.group.clone(),
            acks: indices.iter().map(&mut take_item).collect(),
        };
        let requests = parts.iter().map(|(owner, indices)| (*owner, part_of(indices))).collect();
        let pending = SplitAcks {
            outcomes: vec![AckOutcome::Unknown; ack.acks.len()],
            remaining: parts.len(),
            parts,
            rejection: None,
            acks: ack.acks,
        };
        (pending, requests)
    }

    /// Records one shard's response. Returns `true` once all shards have replied.
    pub(crate) fn join(&mut self, owner: u16, response: Response<'static>) -> bool {
        let part = self.parts.iter().find(|(known, _)| *known == owner);
        let (_, indices) = part.expect("reply from a shard that received no acks");
        match response {
            Response::Acked(acks, outcomes) => {
                for ((&index, item), outcome) in indices.iter().zip(acks).zip(outcomes) {
                    self.acks[index] = item;
                    self.outcomes[index] = outcome;
                }
            }
            Response::Rejected(err) => self.rejection = Some(err),
            _ => unreachable!("unexpected reply to an ack"),
        }
        self.remaining -= 1;
        self.remaining == 0
    }

    /// Returns the response to the whole request.
    pub(crate) fn finish(self) -> Response<'static> {
        match self.rejection {
            Some(err) => Response::Rejected(err),
            None => Response::Acked(self.acks, self.outcomes),
        }
    }
}

pub(crate) type InFlightRequests = HashMap<RequestId, PendingRequest>;

#[cfg(test)]
mod tests {
    use std::borrow::Cow;

    use super::*;
    use queen_ephemeral::types::{AckItem, AckStatus};
    use queen_types::{GroupName, QueueName};

    #[test]
    fn ids_and_outcomes_keep_request_order() {
        let item = |id: &'static str| AckItem {
            id: Cow::Borrowed(id),
            status: AckStatus::Completed,
            attempts: None,
        };
        let ack = Ack {
            queue: QueueName::new("q").unwrap(),
            group: GroupName::QUEUE_MODE,
            acks: vec![item("b1"), item("a1"), item("b2")],
        };
        let (mut pending, requests) = SplitAcks::split(ack, vec![1, 0, 1]);
        let [(1, two_acks), (0, one_ack)] = <[_; 2]>::try_from(requests).unwrap() else {
            panic!("wrong shards");
        };
        assert!(!pending.join(0, Response::Acked(one_ack.acks, vec![AckOutcome::Stale])));
        let from_shard_1 = vec![AckOutcome::Acked, AckOutcome::Redelivered];
        assert!(pending.join(1, Response::Acked(two_acks.acks, from_shard_1)));
        let Response::Acked(acks, outcomes) = pending.finish() else { panic!("rejected") };
        assert_eq!(Vec::from_iter(acks.iter().map(|item| &*item.id)), ["b1", "a1", "b2"]);
        assert_eq!(outcomes, [AckOutcome::Acked, AckOutcome::Stale, AckOutcome::Redelivered]);
    }
}
