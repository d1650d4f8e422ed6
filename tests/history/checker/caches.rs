//! The records of caches that subscribe to invalidations, and their checks.
//!
//! Each partition of a topic has one writer and [`KEYS`] keys. Its write number `n` sets the version
//! of key `n % KEYS` to `n`, and is followed by one attempt to publish `n`. A cache loads a key when
//! it receives its invalidation, and all keys when it subscribes or receives a gap.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::time::Duration;

use super::{Rule, Violation};
use crate::cluster::BROKERS;
use crate::operations::Call;

const PARTITIONS: usize = BROKERS;
/// Enough that a lost invalidation is not soon concealed by the next one for its key.
const KEYS: usize = 64;

#[derive(Clone, Debug, Default)]
pub(crate) struct CacheHistory {
    pub(crate) topics: BTreeMap<String, TopicHistory>,
    /// The periods in which a topic may have had two owners.
    pub(crate) moves: Vec<Range<Duration>>,
    /// The periods in which a broker may have run without being a member. The publishes that it
    /// accepted then are outside the guarantee.
    pub(crate) absences: Vec<(usize, Range<Duration>)>,
}

#[derive(Clone, Debug, Default)]
pub(crate) struct TopicHistory {
    /// By partition and write number.
    pub(crate) publishes: [Vec<Publish>; PARTITIONS],
    /// The events of each cache, in order.
    pub(crate) caches: BTreeMap<&'static str, Vec<Event>>,
}

#[derive(Clone, Copy, Debug)]
pub(crate) enum Publish {
    Acknowledged(Call),
    Rejected,
    /// It may be stored at any later time, and so after later publishes.
    Unknown,
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct Event {
    pub(crate) kind: EventKind,
    /// The number of writes to each partition so far, which determines the versions that the cache
    /// loads.
    pub(crate) writes: [usize; PARTITIONS],
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum EventKind {
    /// The first event. After a lost session, it is also the gap that the client itself reports.
    Subscribed,
    Gap,
    Message {
        partition: usize,
        number: usize,
    },
}

/// Totals over all caches.
#[derive(Debug, Default)]
pub(crate) struct Counts {
    pub(crate) messages: usize,
    /// Guaranteed messages that a cache has not received.
    pub(crate) losses: usize,
    pub(crate) gaps: usize,
}

impl TopicHistory {
    pub(crate) fn record(&mut self, cache: &'static str, kind: EventKind) {
        let writes = self.publishes.each_ref().map(Vec::len);
        self.caches.entry(cache).or_default().push(Event { kind, writes });
    }
}

impl CacheHistory {
    /// The history that a broker that reports no gaps would have produced.
    pub(crate) fn without_gaps(mut self) -> CacheHistory {
        for events in self.topics.values_mut().flat_map(|topic| topic.caches.values_mut()) {
            events.retain(|event| event.kind != EventKind::Gap);
        }
        self
    }

    /// Keeps only the topics whose names start with `prefix`.
    pub(crate) fn select(&self, prefix: &str) -> CacheHistory {
        let mut selected = self.clone();
        selected.topics.retain(|name, _| name.starts_with(prefix));
        selected
    }

    pub(crate) fn counts(&self) -> Counts {
        let caches = self.topics.values().flat_map(|topic| topic.caches.values());
        Counts {
            messages: self.streams().map(|stream| stream.messages().count()).sum(),
            losses: self.streams().map(|stream| stream.losses().len()).sum(),
            gaps: caches.flatten().filter(|event| event.kind == EventKind::Gap).count(),
        }
    }

    /// Returns all violations, sorted by rule. No publish may be in progress. Violations of
    /// [`Rule::GapsFollowLosses`] and [`Rule::FreshCaches`] remain until the caches have caught up.
    pub(crate) fn check(&self) -> Vec<Violation> {
        let mut violations = Vec::new();
        for stream in self.streams() {
            let report = &mut |rule, detail| {
                violations.push(Violation { rule, detail: format!("{}: {detail}", stream.name) });
            };
            stream.check_messages(report);
            stream.check_gaps(report);
            stream.check_versions(report);
        }
        violations.sort_by_key(|violation| violation.rule);
        violations
    }

    fn streams(&self) -> impl Iterator<Item = Stream<'_>> {
        self.topics.iter().flat_map(move |(name, topic)| {
            topic.caches.iter().flat_map(move |(cache, events)| {
                (0..PARTITIONS).map(move |partition| Stream {
                    name: format!("{cache} cache of {name}/{partition}"),
                    history: self,
                    partition,
                    publishes: &topic.publishes[partition],
                    events,
                })
            })
        })
    }
}

/// One partition as one cache has received it.
struct Stream<'a> {
    name: String,
    history: &'a CacheHistory,
    partition: usize,
    publishes: &'a [Publish],
    events: &'a [Event],
}

type Report<'a> = &'a mut dyn FnMut(Rule, String);

impl Stream<'_> {
    /// The event index and the number of each received message.
    fn messages(&self) -> impl Iterator<Item = (usize, usize)> {
        self.events.iter().enumerate().filter_map(|(index, event)| match event.kind {
            EventKind::Message { partition, number } if partition == self.partition => {
                Some((index, number))
            }
            _ => None,
        })
    }

    /// Returns the request of a publish if a member of the cluster has acknowledged it.
    fn guaranteed(&self, number: usize) -> Option<Call> {
        let &Publish::Acknowledged(call) = self.publishes.get(number)? else {
            return None;
        };
        let mut absences = self.history.absences.iter();
        let is_absent =
            absences.any(|(broker, period)| *broker == call.broker && overlaps(call, period));
        (!is_absent).then_some(call)
    }

    fn guaranteed_messages(&self) -> Vec<(usize, usize)> {
        self.messages().filter(|&(_, number)| self.guaranteed(number).is_some()).collect()
    }

    /// The guaranteed publishes since the cache subscribed that it has not received.
    fn losses(&self) -> Vec<(usize, Call)> {
        let received = BTreeSet::from_iter(self.messages().map(|(_, number)| number));
        (self.events[0].writes[self.partition]..self.publishes.len())
            .filter(|number| !received.contains(number))
            .filter_map(|number| Some((number, self.guaranteed(number)?)))
            .collect()
    }

    fn check_messages(&self, report: Report<'_>) {
        let mut received = BTreeSet::new();
        for (_, number) in self.messages() {
            if matches!(self.publishes.get(number), None | Some(Publish::Rejected)) {
                report(Rule::NoPhantoms, format!("message {number}"));
            }
            if !received.insert(number) {
                report(Rule::NoDuplicates, format!("message {number}"));
            }
        }
        for pair in self.guaranteed_messages().windows(2) {
            if pair[0].1 > pair[1].1 {
                let number = pair[1].1;
                let call = self.publishes[number];
                report(Rule::DeliveryOrder, format!("{number} ({call:?}) after {}", pair[0].1));
            }
        }
    }

    fn check_gaps(&self, report: Report<'_>) {
        let messages = self.guaranteed_messages();
        for (number, call) in self.losses() {
            // A gap that came before the write says nothing about it.
            let has_gap = |events: &[Event]| {
                events.iter().any(|event| {
                    !matches!(event.kind, EventKind::Message { .. })
                        && event.writes[self.partition] > number
                })
            };
            let split = messages.partition_point(|&(_, received)| received < number);
            let previous = messages[..split].last().map_or(0, |&(index, _)| index);
            let next = messages.get(split).map(|&(index, _)| index);
            let is_around_move = self.history.moves.iter().any(|period| overlaps(call, period));
            let (rule, candidates) = match next {
                _ if is_around_move => (Rule::GapsFollowLosses, self.events),
                Some(next) => (Rule::GapsMarkLosses, &self.events[previous.min(next)..next]),
                None => (Rule::GapsFollowLosses, &self.events[previous..]),
            };
            if !has_gap(candidates) {
                report(rule, format!("message {number} from {call:?}"));
            }
        }
    }

    fn check_versions(&self, report: Report<'_>) {
        // For each key, the number of writes that preceded its last load.
        let mut loaded = [0; KEYS];
        for event in self.events {
            let writes = event.writes[self.partition];
            match event.kind {
                EventKind::Subscribed | EventKind::Gap => loaded.fill(writes),
                EventKind::Message { partition, number } if partition == self.partition => {
                    loaded[number % KEYS] = writes;
                }
                EventKind::Message { .. } => {}
            }
        }
        for number in 0..self.publishes.len() {
            if number >= loaded[number % KEYS] && self.guaranteed(number).is_some() {
                report(Rule::FreshCaches, format!("key {} lacks version {number}", number % KEYS));
            }
        }
    }
}

fn overlaps(call: Call, period: &Range<Duration>) -> bool {
    call.start < period.end && period.start <= call.end
}

mod tests {
    use super::*;
    use crate::checker::tests::call;

    /// A digit is the receipt of that message, `g` a gap, and `w` a write with its publish. Write
    /// 0 precedes the subscription, 4 is around a move, 5 is at an absent broker, 6 has an unknown
    /// outcome, and 8 is rejected.
    fn violated(steps: &str) -> Vec<Rule> {
        let mut topic = TopicHistory::default();
        topic.publishes[0].push(Publish::Acknowledged(call(0)));
        topic.record("cache", EventKind::Subscribed);
        for step in steps.chars().filter(|step| *step != ' ') {
            match (step, topic.publishes[0].len()) {
                ('w', 6) => topic.publishes[0].push(Publish::Unknown),
                ('w', 8) => topic.publishes[0].push(Publish::Rejected),
                ('w', n) => topic.publishes[0].push(Publish::Acknowledged(call(n as u64 * 10))),
                ('g', _) => topic.record("cache", EventKind::Gap),
                _ => {
                    let number = step.to_digit(10).unwrap() as usize;
                    topic.record("cache", EventKind::Message { partition: 0, number });
                }
            }
        }
        let period = |start_ms| call(start_ms).start..call(start_ms).end;
        let history = CacheHistory {
            topics: [("topic".to_owned(), topic)].into(),
            moves: vec![period(40)],
            absences: vec![(0, period(50))],
        };
        history.check().iter().map(|violation| violation.rule).collect()
    }

    #[test]
    fn each_rule_detects_its_anomaly() {
        let cases: [(&str, &[Rule]); 12] = [
            ("www 1g3", &[]),
            ("www 123 wwww 7g6", &[]),
            ("wwww 1234 www 7", &[]),
            ("w 12", &[Rule::NoPhantoms]),
            ("wwww 1234 wwww 78", &[Rule::NoPhantoms]),
            ("w 1g1", &[Rule::NoDuplicates]),
            ("ww 2g1", &[Rule::DeliveryOrder]),
            ("www 13g", &[Rule::GapsMarkLosses]),
            ("www g13", &[Rule::GapsMarkLosses]),
            ("w 1g ww 3", &[Rule::GapsMarkLosses, Rule::FreshCaches]),
            ("ww 1", &[Rule::GapsFollowLosses, Rule::FreshCaches]),
            ("www 123g wwww 7", &[Rule::GapsFollowLosses, Rule::FreshCaches]),
        ];
        for (steps, rules) in cases {
            assert_eq!(violated(steps), rules, "{steps}");
        }
    }
}
