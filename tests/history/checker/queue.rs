//! The rules for one partition of a durable queue.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use super::{Rule, Watermark};
use crate::operations::{Delivery, LEASE, PartitionHistory, Push, PushOutcome};

/// Each new term may advance engine time by 20 ms, which shortens a lease by as much.
const LEASE_TOLERANCE: Duration = Duration::from_millis(200);

type Report<'a> = &'a mut dyn FnMut(Rule, String);

/// The offset of each message in the log.
type Offsets<'a> = BTreeMap<&'a str, usize>;

pub(super) fn check(history: &PartitionHistory, report: Report<'_>) {
    let offsets = check_log(history, report);
    check_pushes(history, &offsets, report);
    check_push_order(history, &offsets, report);
    check_deliveries(history, report);
    check_leases(history, report);
}

fn check_log<'a>(history: &'a PartitionHistory, report: Report<'_>) -> Offsets<'a> {
    let mut offsets = Offsets::new();
    for (index, message) in history.log.iter().enumerate() {
        if message.offset != index {
            report(Rule::StableOffsets, format!("log entry {index} is {message:?}"));
        }
        if let Some(earlier) = offsets.insert(&message.id, message.offset) {
            report(Rule::NoDuplicates, format!("{message:?} is also at offset {earlier}"));
        }
    }
    offsets
}

fn check_pushes(history: &PartitionHistory, offsets: &Offsets<'_>, report: Report<'_>) {
    for push in &history.pushes {
        match (push.outcome, offsets.get(&*push.id)) {
            (PushOutcome::Stored { .. } | PushOutcome::Spooled, None) => {
                report(Rule::NoLoss, format!("{push:?} is not in the log"));
            }
            (PushOutcome::Stored { offset }, Some(&actual)) if offset != actual => {
                report(Rule::StableOffsets, format!("{push:?} is at offset {actual}"));
            }
            _ => {}
        }
    }
}

/// Any attempt that was not rejected may have stored a message, so one of them must fit its offset.
fn check_push_order(history: &PartitionHistory, offsets: &Offsets<'_>, report: Report<'_>) {
    let end_offsets = |include: &dyn Fn(&Push) -> bool| {
        let pushes = history.pushes.iter().filter(|push| include(push));
        Watermark::new(pushes.filter_map(|push| Some((push.call.end, offsets.get(&*push.id)? + 1))))
    };
    let stored = end_offsets(&|push| matches!(push.outcome, PushOutcome::Stored { .. }));
    let mut spooled = BTreeMap::new();
    for broker in BTreeSet::from_iter(history.pushes.iter().map(|push| push.call.broker)) {
        spooled.insert(
            broker,
            end_offsets(&|push| push.call.broker == broker && push.outcome == PushOutcome::Spooled),
        );
    }
    let mut attempts: BTreeMap<&str, Vec<&Push>> = BTreeMap::new();
    for push in history.pushes.iter().filter(|push| push.outcome != PushOutcome::Rejected) {
        attempts.entry(&push.id).or_default().push(push);
    }

    for message in &history.log {
        let Some(attempts) = attempts.get(&*message.id) else {
            report(Rule::NoPhantoms, format!("{message:?} was never accepted"));
            continue;
        };
        let overtakes =
            |earlier: &Watermark, push: &Push| message.offset < earlier.before(push.call.start);
        if attempts.iter().all(|push| overtakes(&stored, push)) {
            report(Rule::PushOrder, format!("{message:?} overtook a stored push: {attempts:?}"));
        }
        if attempts.iter().all(|push| overtakes(&spooled[&push.call.broker], push)) {
            report(Rule::SpoolOrder, format!("{message:?} overtook the spool: {attempts:?}"));
        }
    }
}

/// A delivery starts at the group's cursor, which lies between the acks that have certainly taken
/// effect and those that may have.
fn check_deliveries(history: &PartitionHistory, report: Report<'_>) {
    let deliveries = || history.deliveries.iter();
    let certain =
        Watermark::new(deliveries().filter_map(|delivery| {
            Some((delivery.successful_ack()?.call.end, delivery.end_offset()))
        }));
    let possible = Watermark::new(deliveries().filter_map(|delivery| {
        let ack = delivery.ack.filter(|ack| ack.succeeded != Some(false))?;
        Some((ack.call.start, delivery.end_offset()))
    }));
    for delivery in deliveries() {
        let first = delivery.messages[0].offset;
        if history.log.get(first..delivery.end_offset()) != Some(&delivery.messages) {
            report(Rule::StableOffsets, format!("{delivery:?} differs from the log"));
        }
        let (min, max) = (certain.before(delivery.call.start), possible.before(delivery.call.end));
        if first < min {
            report(
                Rule::DurableAcks,
                format!("offsets below {min} were acked before {delivery:?}"),
            );
        }
        if first > max {
            report(Rule::DeliveryOrder, format!("offset {max} was not acked before {delivery:?}"));
        }
    }
    let consumed = possible.before(Duration::MAX);
    if consumed < history.log.len() {
        report(Rule::DeliveryOrder, format!("offset {consumed} was never consumed"));
    }
}

/// Two leases overlap if each was granted before the other could have ended.
fn check_leases(history: &PartitionHistory, report: Report<'_>) {
    let earliest_end = |delivery: &Delivery| {
        let expiry = delivery.call.start + LEASE - LEASE_TOLERANCE;
        delivery.ack.map_or(expiry, |ack| expiry.min(ack.call.start))
    };
    let mut deliveries = Vec::from_iter(&history.deliveries);
    deliveries.sort_by_key(|delivery| delivery.call.end);
    for (index, first) in deliveries.iter().enumerate() {
        let overlapping = deliveries[index + 1..]
            .iter()
            .take_while(|second| second.call.end < earliest_end(first))
            .find(|second| first.call.end < earliest_end(second));
        if let Some(second) = overlapping {
            report(Rule::ExclusiveLeases, format!("{first:?} overlaps {second:?}"));
        }
    }
}
