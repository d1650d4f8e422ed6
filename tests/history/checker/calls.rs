//! The records of request/reply calls, and their checks.

use std::collections::BTreeMap;

use super::Rule;

/// Each call has a number, which is the payload of its request and of its reply.
#[derive(Debug, Default)]
pub(crate) struct CallHistory {
    pub(crate) outcomes: BTreeMap<u64, CallOutcome>,
    /// How often a handler has started for each call.
    pub(crate) runs: BTreeMap<u64, u32>,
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
        let history = CallHistory { outcomes: [(7, outcome)].into(), runs: [(7, runs)].into() };
        let mut broken = None;
        check(&history, &mut |rule, _| broken = Some(rule));
        assert_eq!(broken, expected, "{outcome:?}");
    }
}
