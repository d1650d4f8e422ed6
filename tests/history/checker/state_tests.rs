//! Corrupts a valid KV, lock, timer and transaction history, and expects the matching violation.

use std::time::Duration;

use super::Rule;
use super::kv::{KvOperation, KvResult, Put};
use super::state::{self, FinalState, Grant, StateHistory, Timer, Transaction};
use crate::operations::Call;

type Corruption = fn(&mut StateHistory);

fn ms(count: u64) -> Duration {
    Duration::from_millis(count)
}

fn call(start_ms: u64) -> Call {
    Call { broker: 0, start: ms(start_ms), end: ms(start_ms + 5) }
}

fn put(value: usize, expect: Option<usize>) -> Option<Put> {
    Some(Put { value, expect })
}

fn result(applied: bool, version: usize, value: usize) -> Option<KvResult> {
    Some(KvResult { applied, version, value })
}

fn kv(history: &mut StateHistory, index: usize) -> &mut KvOperation {
    &mut history.keys.get_mut("k").unwrap()[index]
}

fn valid_history() -> StateHistory {
    let operation = |start_ms, put, result| KvOperation { call: call(start_ms), put, result };
    let grant = |start_ms, token, released| Grant { call: call(start_ms), token, released };
    let timer = |id: &str, must_fire| Timer { id: id.into(), not_before: ms(500), must_fire };
    let transaction = |id: &str, input: &str, committed| Transaction {
        id: id.into(),
        input: input.into(),
        committed,
    };
    let operations = vec![
        operation(0, put(1, Some(0)), result(true, 10, 1)),
        // Takes effect only after the next operation.
        operation(10, put(2, None), None),
        operation(20, put(3, Some(0)), result(false, 10, 1)),
        operation(30, None, result(false, 20, 2)),
        operation(40, put(4, Some(20)), result(true, 30, 4)),
        operation(50, None, result(false, 30, 4)),
    ];
    StateHistory {
        keys: [("k".into(), operations)].into(),
        grants: vec![grant(0, 1, Some(ms(50))), grant(60, 2, None), grant(1_100, 3, None)],
        timers: vec![timer("a", Some(true)), timer("b", Some(false)), timer("c", None)],
        received: [("a".into(), ms(510))].into(),
        transactions: vec![
            transaction("x", "i", Some(false)),
            transaction("y", "i", None),
            transaction("z", "j", Some(true)),
        ],
        stored: FinalState {
            fired: ["a", "y", "z"].map(|id| (id.into(), 1)).into(),
            pushed: ["y", "z"].map(|id| (id.into(), 1)).into(),
            markers: ["y", "z"].map(String::from).into(),
            counter: 2,
        },
    }
}

fn violated_rules(corrupt: Corruption) -> Vec<Rule> {
    let (mut history, mut rules) = (valid_history(), Vec::new());
    corrupt(&mut history);
    state::check(&history, &mut |rule, _| rules.push(rule));
    rules.dedup();
    rules
}

fn assert_violates(rule: Rule, cases: &[(&str, Corruption)]) {
    for &(name, corrupt) in cases {
        assert_eq!(violated_rules(corrupt), [rule], "{name}");
    }
}

#[test]
fn accepts_valid_history() {
    assert_eq!(violated_rules(|_| {}), []);
}

#[test]
fn rejects_kv_anomalies() {
    assert_violates(
        Rule::Linearizability,
        &[
            ("stale read", |h| kv(h, 5).result = result(false, 20, 2)),
            ("lost key", |h| kv(h, 5).result = result(false, 0, 0)),
            ("aborted read", |h| kv(h, 5).result = result(false, 40, 3)),
            ("replayed put", |h| kv(h, 5).result = result(false, 40, 2)),
            ("read before write", |h| kv(h, 1).call = call(36)),
            ("lost update", |h| kv(h, 4).put = put(4, Some(10))),
            ("false conflict", |h| kv(h, 2).put = put(3, Some(10))),
        ],
    );
}

#[test]
fn rejects_lock_anomalies() {
    assert_violates(
        Rule::LockExclusion,
        &[
            ("before release", |h| h.grants[1].call = call(20)),
            ("before expiry", |h| h.grants[2].call = call(900)),
        ],
    );
    assert_violates(
        Rule::FencingTokens,
        &[("reused", |h| h.grants[2].token = 2), ("decreasing", |h| h.grants[1].token = 4)],
    );
}

#[test]
fn rejects_timer_anomalies() {
    assert_violates(
        Rule::TimersFireOnce,
        &[
            ("lost", |h| h.timers[2].must_fire = Some(true)),
            ("twice", |h| _ = h.stored.fired.insert("c".into(), 2)),
        ],
    );
    assert_violates(Rule::NoEarlyTimers, &[("early", |h| h.timers[0].not_before = ms(600))]);
    assert_violates(Rule::TimerCancellation, &[("fired", |h| h.timers[0].must_fire = Some(false))]);
}

#[test]
fn rejects_partial_transactions() {
    assert_violates(
        Rule::Atomicity,
        &[
            ("no push", |h| _ = h.stored.pushed.remove("y")),
            ("no timer", |h| _ = h.stored.fired.remove("y")),
            ("no increment", |h| h.stored.counter = 1),
            ("no ack", |h| h.transactions[2].input = "i".into()),
            ("only the ack", |h| h.transactions[0].input = "k".into()),
            ("lost commit", |h| h.transactions[0].committed = Some(true)),
            ("no rollback", |h| h.transactions[1].committed = Some(false)),
        ],
    );
}
