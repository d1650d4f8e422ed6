//! The records of the KV, lock, timer and transaction workloads, and their checks.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use super::kv::{self, KvOperation};
use super::{Rule, Watermark};
use crate::operations::{Call, MessageId};

pub(crate) const LOCK_TTL: Duration = Duration::from_secs(1);

/// Allows for drift between the brokers' wall clock and the test's monotonic clock.
const CLOCK_TOLERANCE: Duration = Duration::from_millis(20);

#[derive(Debug, Default)]
pub(crate) struct StateHistory {
    pub(crate) keys: BTreeMap<String, Vec<KvOperation>>,
    /// All clients compete for one lock.
    pub(crate) grants: Vec<Grant>,
    pub(crate) timers: Vec<Timer>,
    /// When a consumer first received each timer's message.
    pub(crate) received: BTreeMap<MessageId, Duration>,
    pub(crate) transactions: Vec<Transaction>,
    pub(crate) stored: FinalState,
}

/// Read after all inputs have been consumed and all timers have fired.
#[derive(Debug, Default)]
pub(crate) struct FinalState {
    /// The number of copies of each message appended by a timer.
    pub(crate) fired: BTreeMap<MessageId, usize>,
    /// The number of copies of each message pushed by a transaction.
    pub(crate) pushed: BTreeMap<MessageId, usize>,
    pub(crate) markers: BTreeSet<String>,
    pub(crate) counter: usize,
}

/// A successful lock acquisition.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Grant {
    pub(crate) call: Call,
    pub(crate) token: usize,
    /// When the release was sent, whatever its outcome.
    pub(crate) released: Option<Duration>,
}

#[derive(Debug)]
pub(crate) struct Timer {
    pub(crate) id: MessageId,
    /// The start of the schedule request plus the delay.
    pub(crate) not_before: Duration,
    /// False if the timer was cancelled or replaced, and `None` if an outcome is unknown.
    pub(crate) must_fire: Option<bool>,
}

/// Acks `input`, increments the counter, and writes a message, a marker and a timer named `id`.
#[derive(Debug)]
pub(crate) struct Transaction {
    pub(crate) id: MessageId,
    pub(crate) input: MessageId,
    /// `None` if the outcome is unknown.
    pub(crate) committed: Option<bool>,
}

pub(super) fn check(history: &StateHistory, report: &mut impl FnMut(Rule, String)) {
    for (key, operations) in &history.keys {
        kv::check(operations, &mut |rule, detail| report(rule, format!("key {key}: {detail}")));
    }
    check_lock(&history.grants, report);
    check_timers(history, report);
    check_transactions(history, report);
}

fn check_lock(grants: &[Grant], report: &mut impl FnMut(Rule, String)) {
    let latest = Watermark::new(grants.iter().map(|grant| (grant.call.end, grant.token)));
    let mut grants = grants.to_vec();
    grants.sort_by_key(|grant| grant.token);
    for (grant, next) in grants.iter().zip(grants.iter().skip(1)) {
        let expiry = grant.call.start + LOCK_TTL - CLOCK_TOLERANCE;
        let held_until = grant.released.unwrap_or(expiry).min(expiry);
        if grant.token == next.token || grant.token <= latest.before(grant.call.start) {
            report(Rule::FencingTokens, format!("{grant:?}"));
        } else if next.call.end < held_until {
            report(Rule::LockExclusion, format!("{next:?} overlaps {grant:?}"));
        }
    }
}

fn check_timers(history: &StateHistory, report: &mut impl FnMut(Rule, String)) {
    for timer in &history.timers {
        let count = history.stored.fired.get(&timer.id).copied().unwrap_or(0);
        let received = history.received.get(&timer.id);
        let must_be_stored = timer.must_fire == Some(true) || received.is_some();
        if timer.must_fire == Some(false) && count > 0 {
            report(Rule::TimerCancellation, format!("{timer:?} fired"));
        } else if count > 1 || (count == 0 && must_be_stored) {
            report(Rule::TimersFireOnce, format!("{timer:?} fired {count} times"));
        }
        if let Some(&at) = received
            && at + CLOCK_TOLERANCE < timer.not_before
        {
            report(Rule::NoEarlyTimers, format!("{timer:?} arrived at {at:?}"));
        }
    }
}

fn check_transactions(history: &StateHistory, report: &mut impl FnMut(Rule, String)) {
    let FinalState { fired, pushed, markers, counter } = &history.stored;
    let mut report = |detail| report(Rule::Atomicity, detail);
    let mut commits_by_input = BTreeMap::<_, usize>::new();
    for transaction in &history.transactions {
        let has_marker = markers.contains(&transaction.id);
        let copies = [pushed, fired].map(|log| log.get(&transaction.id).copied().unwrap_or(0));
        if copies != [usize::from(has_marker); 2] || transaction.committed == Some(!has_marker) {
            report(format!("{transaction:?}: marker {has_marker}, pushed and fired {copies:?}"));
        }
        *commits_by_input.entry(&transaction.input).or_default() += usize::from(has_marker);
    }
    // An ack without its writes leaves an input with no commit; writes without their ack, with two.
    for (input, commits) in commits_by_input {
        if commits != 1 {
            report(format!("input {input} was processed {commits} times"));
        }
    }
    if *counter != markers.len() {
        report(format!("the counter is {counter} after {} commits", markers.len()));
    }
}
