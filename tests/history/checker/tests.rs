//! Shows that each rule detects its anomaly, by corrupting a small valid history.

use std::time::Duration;

use super::{Rule, check};
use crate::operations::*;

pub(super) fn call(start_ms: u64) -> Call {
    Call {
        broker: 0,
        start: Duration::from_millis(start_ms),
        end: Duration::from_millis(start_ms + 1),
    }
}

fn message(offset: usize) -> Message {
    Message { offset, id: offset.to_string() }
}

fn push(offset: usize, start_ms: u64) -> Push {
    Push { call: call(start_ms), id: message(offset).id, outcome: PushOutcome::Stored { offset } }
}

fn delivery(offset: usize, start_ms: u64) -> Delivery {
    let ack = Some(Ack { call: call(start_ms + 5), succeeded: Some(true) });
    Delivery { call: call(start_ms), messages: vec![message(offset)], ack }
}

fn broken_rules(corrupt: impl FnOnce(&mut PartitionHistory)) -> Vec<Rule> {
    let mut history = History::default();
    *history.partition("p") = PartitionHistory {
        pushes: vec![push(0, 10), push(1, 20)],
        deliveries: vec![delivery(0, 5_000), delivery(1, 6_000)],
        log: vec![message(0), message(1)],
    };
    corrupt(history.partition("p"));
    check(&history).iter().map(|violation| violation.rule).collect()
}

#[test]
fn log_must_match_the_pushes() {
    assert_eq!(broken_rules(|_| {}), []);
    assert_eq!(broken_rules(|p| p.pushes.push(push(2, 30))), [Rule::NoLoss]);
    assert_eq!(broken_rules(|p| p.pushes[0].outcome = PushOutcome::Unknown), []);
    assert_eq!(broken_rules(|p| p.pushes[0].outcome = PushOutcome::Rejected), [Rule::NoPhantoms]);
    assert_eq!(broken_rules(|p| p.pushes[0].outcome = p.pushes[1].outcome), [Rule::StableOffsets]);
    assert_eq!(broken_rules(|p| p.pushes[0].call = call(30)), [Rule::PushOrder]);
    assert!(broken_rules(|p| p.log[1].id = message(0).id).contains(&Rule::NoDuplicates));
}

#[test]
fn spool_orders_only_its_own_broker() {
    let overtaken_at = |broker| {
        broken_rules(|p| {
            p.pushes[1].outcome = PushOutcome::Spooled;
            p.pushes[0].call = Call { broker, ..call(30) };
        })
    };
    assert_eq!(overtaken_at(0), [Rule::SpoolOrder]);
    assert_eq!(overtaken_at(1), []);
}

#[test]
fn deliveries_must_follow_the_acks() {
    assert_eq!(broken_rules(|p| p.deliveries.push(delivery(1, 7_000))), [Rule::DurableAcks]);
    for skipped in 0..2 {
        assert_eq!(broken_rules(|p| drop(p.deliveries.remove(skipped))), [Rule::DeliveryOrder]);
    }
}

#[test]
fn redelivery_must_wait_for_the_lease() {
    let abandoned_at = |start_ms| {
        broken_rules(|p| p.deliveries.push(Delivery { ack: None, ..delivery(0, start_ms) }))
    };
    assert_eq!(abandoned_at(3_000), []);
    assert_eq!(abandoned_at(4_000), [Rule::ExclusiveLeases]);
}
