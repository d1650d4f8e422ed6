//! The rules for ephemeral queues. Messages may be lost when a queue moves, and two owners may
//! coexist while views differ, so order and leases are checked per ownership generation.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use super::{Rule, Watermark};
use crate::operations::{Call, LEASE};

/// A shard can use one clock reading for several commands, so a lease can start slightly early.
const LEASE_TOLERANCE: Duration = Duration::from_millis(500);

/// The operations on one partition, which has one consumer group.
#[derive(Debug, Default)]
pub(crate) struct EphemeralHistory {
    /// By payload. Clients never retry a push.
    pub(crate) pushes: BTreeMap<u64, EphemeralPush>,
    /// Those on the same connection are in order.
    pub(crate) deliveries: Vec<EphemeralDelivery>,
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct EphemeralPush {
    pub(crate) call: Call,
    /// `None` if the outcome is unknown.
    pub(crate) succeeded: Option<bool>,
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct EphemeralDelivery {
    pub(crate) call: Call,
    /// Identifies the client's connection to the broker.
    pub(crate) connected_at: Duration,
    pub(crate) generation: u64,
    pub(crate) sequence: usize,
    pub(crate) payload: u64,
    pub(crate) acked_at: Option<Duration>,
}

type Report<'a> = &'a mut dyn FnMut(Rule, String);

pub(super) fn check(history: &EphemeralHistory, report: Report<'_>) {
    for copies in history.group_by(|delivery| delivery.payload) {
        let push = history.pushes.get(&copies[0].payload);
        if push.is_none_or(|push| push.succeeded == Some(false)) {
            report(Rule::NoPhantoms, format!("{copies:?} from {push:?}"));
        }
        if copies.iter().any(|copy| copy.id() != copies[0].id()) {
            report(Rule::NoDuplicates, format!("{copies:?}"));
        }
    }
    for attempts in history.group_by(EphemeralDelivery::id) {
        check_redeliveries(attempts, report);
    }
    for generation in history.group_by(|delivery| delivery.generation) {
        check_order(history, &generation, report);
    }
    // Not across batches: the messages of an abandoned pop return after later ones were delivered.
    for batch in history.group_by(|delivery| (delivery.connected_at, delivery.call.start)) {
        if !batch.is_sorted_by(|first, second| first.sequence < second.sequence) {
            report(Rule::DeliveryOrder, format!("{batch:?}"));
        }
    }
    // Per connection, because a restarted broker serves every queue itself until it has joined.
    for mut observed in history.group_by(|delivery| (delivery.call.broker, delivery.connected_at)) {
        observed.dedup_by_key(|delivery| delivery.generation);
        let mut seen = BTreeSet::new();
        if let Some(old) = observed.iter().find(|delivery| !seen.insert(delivery.generation)) {
            report(Rule::NoOldGenerations, format!("{old:?}"));
        }
    }
}

fn check_redeliveries(mut attempts: Vec<EphemeralDelivery>, report: Report<'_>) {
    attempts.sort_by_key(|delivery| delivery.call.start);
    for (index, first) in attempts.iter().enumerate() {
        for second in &attempts[index + 1..] {
            let rule = if first.payload != second.payload {
                Rule::StableOffsets
            } else if first.call.end.max(second.call.end) + LEASE_TOLERANCE
                < first.call.start + LEASE
            {
                Rule::ExclusiveLeases
            } else if first.acked_at.is_some_and(|at| at < second.call.start) {
                Rule::DurableAcks
            } else {
                continue;
            };
            report(rule, format!("{first:?} and {second:?}"));
        }
    }
}

fn check_order(history: &EphemeralHistory, generation: &[EphemeralDelivery], report: Report<'_>) {
    let messages = generation
        .iter()
        .filter_map(|delivery| Some((history.pushes.get(&delivery.payload)?, delivery)));
    let confirmed = messages.clone().filter(|(push, _)| push.succeeded == Some(true));
    let stored =
        Watermark::new(confirmed.map(|(push, delivery)| (push.call.end, delivery.sequence)));
    for (push, delivery) in messages {
        if delivery.sequence < stored.before(push.call.start) {
            report(Rule::PushOrder, format!("{delivery:?} from {push:?}"));
        }
    }
}

impl EphemeralHistory {
    fn group_by<K: Ord>(
        &self,
        key: fn(&EphemeralDelivery) -> K,
    ) -> impl Iterator<Item = Vec<EphemeralDelivery>> {
        let mut groups: BTreeMap<K, Vec<_>> = BTreeMap::new();
        for delivery in &self.deliveries {
            groups.entry(key(delivery)).or_default().push(*delivery);
        }
        groups.into_values()
    }
}

impl EphemeralDelivery {
    fn id(&self) -> (u64, usize) {
        (self.generation, self.sequence)
    }
}

mod tests {
    use super::*;
    use crate::checker::tests::call;

    /// Message 0 is redelivered, 2 is lost when the queue moves, and 3 is in the next generation.
    fn valid() -> EphemeralHistory {
        let push =
            |payload| (payload, EphemeralPush { call: call(payload * 10), succeeded: Some(true) });
        let delivery = |start_ms, generation, sequence, payload| EphemeralDelivery {
            call: call(start_ms),
            connected_at: Duration::ZERO,
            generation,
            sequence,
            payload,
            acked_at: None,
        };
        EphemeralHistory {
            pushes: (0..4).map(push).collect(),
            deliveries: vec![
                delivery(100, 1, 5, 0),
                delivery(200, 1, 6, 1),
                delivery(3_000, 1, 5, 0),
                delivery(4_000, 2, 5, 3),
            ],
        }
    }

    fn violated(history: &EphemeralHistory) -> Vec<Rule> {
        let mut rules = Vec::new();
        check(history, &mut |rule, _| rules.push(rule));
        rules
    }

    #[test]
    fn each_rule_detects_its_anomaly() {
        type Corruption = fn(&mut EphemeralHistory);
        let cases: [(Rule, Corruption); 9] = [
            (Rule::NoPhantoms, |h| h.deliveries[1].payload = 9),
            (Rule::NoPhantoms, |h| h.pushes.get_mut(&1).unwrap().succeeded = Some(false)),
            (Rule::NoDuplicates, |h| h.deliveries[3].payload = 1),
            (Rule::StableOffsets, |h| h.deliveries[2].payload = 2),
            (Rule::PushOrder, |h| h.deliveries[1].sequence = 4),
            (Rule::DeliveryOrder, |h| h.deliveries[1].call = h.deliveries[2].call),
            (Rule::ExclusiveLeases, |h| h.deliveries[2].call = call(300)),
            (Rule::DurableAcks, |h| h.deliveries[0].acked_at = Some(LEASE)),
            (Rule::NoOldGenerations, |h| h.deliveries[1].generation = 3),
        ];
        assert_eq!(violated(&valid()), []);
        for (rule, corrupt) in cases {
            let mut history = valid();
            corrupt(&mut history);
            assert!(violated(&history).contains(&rule), "{rule:?}");
        }
    }
}
