//! The records of request/reply calls, and their checks.

use std::collections::BTreeMap;
use std::time::Duration;

use super::Rule;

/// How long a broadcast worker whose session or link has failed remains a recipient.
const ABSENCE_LIMIT: Duration = Duration::from_secs(5);

/// Each call has a number, which is the payload of its request and of its reply.
#[derive(Debug, Default)]
pub(crate) struct CallHistory {
    pub(crate) outcomes: BTreeMap<u64, CallOutcome>,
    /// How often a handler has started for each call.
    pub(crate) runs: BTreeMap<u64, u32>,
    /// Each of their parts is also among the `outcomes`.
    pub(crate) broadcasts: Vec<Broadcast>,
}

#[derive(Debug)]
pub(crate) struct Broadcast {
    pub(crate) queue: usize,
    pub(crate) start: Duration,
    pub(crate) end: Duration,
    /// The workers that have replied.
    pub(crate) workers: Vec<usize>,
    /// It has ended without an error, or with `no_responders`.
    pub(crate) is_complete: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum CallOutcome {
    Replied(u64),
    /// The caller was told that no handler has run.
    DidNotRun,
    Unknown,
}

pub(super) fn check(history: &CallHistory, report: &mut impl FnMut(Rule, String)) {
    for (&number, &outcome) in &history.outcomes {
        let runs = history.runs.get(&number).copied().unwrap_or(0);
        let rule = match outcome {
            _ if runs > 1 => Rule::HandlersRunOnce,
            CallOutcome::Replied(reply) if reply != number || runs == 0 => Rule::OwnReplies,
            CallOutcome::DidNotRun if runs > 0 => Rule::RejectedCallsDoNotRun,
            _ => continue,
        };
        report(rule, format!("call {number}: {outcome:?}, and {runs} runs"));
    }
    check_broadcasts(&history.broadcasts, report);
}

/// A worker that replies to a broadcast was registered at some time after the start of that call.
fn check_broadcasts(broadcasts: &[Broadcast], report: &mut impl FnMut(Rule, String)) {
    let mut in_order = Vec::from_iter(broadcasts);
    in_order.sort_by_key(|broadcast| broadcast.start);
    let mut last_seen = BTreeMap::<usize, BTreeMap<usize, Duration>>::new();
    for broadcast in in_order {
        let last_seen = last_seen.entry(broadcast.queue).or_default();
        last_seen.extend(broadcast.workers.iter().map(|&worker| (worker, broadcast.start)));
        for (worker, &seen) in last_seen.iter() {
            let is_expected = broadcast.is_complete && broadcast.end < seen + ABSENCE_LIMIT;
            if is_expected && !broadcast.workers.contains(worker) {
                let detail = format!("{broadcast:?} lacks worker {worker}, seen at {seen:?}");
                report(Rule::CompleteBroadcasts, detail);
            }
        }
    }
}

#[test]
fn broadcast_may_lack_a_worker_only_with_an_error_or_after_a_long_absence() {
    let broadcast = |start_s, workers: &[usize], is_complete| {
        let start = Duration::from_secs(start_s);
        Broadcast { queue: 0, start, end: start, workers: workers.to_vec(), is_complete }
    };
    for (second, is_valid) in [
        (broadcast(4, &[1, 0], true), true),
        (broadcast(4, &[0], false), true),
        (broadcast(5, &[0], true), true),
        (broadcast(4, &[0], true), false),
        (broadcast(4, &[], true), false),
    ] {
        let mut is_reported = false;
        let broadcasts = [second, broadcast(0, &[0, 1], true)];
        check_broadcasts(&broadcasts, &mut |_, _| is_reported = true);
        assert_eq!(is_reported, !is_valid, "{:?}", broadcasts[0]);
    }
}

#[test]
fn each_rule_detects_its_anomaly() {
    for (outcome, runs, expected) in [
        (CallOutcome::Replied(7), 1, None),
        (CallOutcome::Unknown, 1, None),
        (CallOutcome::DidNotRun, 0, None),
        (CallOutcome::Replied(8), 1, Some(Rule::OwnReplies)),
        (CallOutcome::Unknown, 2, Some(Rule::HandlersRunOnce)),
        (CallOutcome::DidNotRun, 1, Some(Rule::RejectedCallsDoNotRun)),
    ] {
        let (outcomes, runs) = ([(7, outcome)].into(), [(7, runs)].into());
        let history = CallHistory { outcomes, runs, broadcasts: Vec::new() };
        let mut broken = None;
        check(&history, &mut |rule, _| broken = Some(rule));
        assert_eq!(broken, expected, "{outcome:?}");
    }
}
