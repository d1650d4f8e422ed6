//! Clients that move money between accounts in KV, as a payment service would.
//!
//! Each transfer is a message, and nearby transfers often have the same transaction id. A consumer
//! acks several in one transaction with their effects, mixes the statuses, and resends transactions.
//! The effects are increments without preconditions, so only the acks prevent a repeat.

use std::collections::BTreeMap;

use serde_json::{Value, json};

use crate::checker::transfers::{Transfer, is_valid};
use crate::cluster::{BROKERS, RECOVERY_TIMEOUT};
use crate::state_workload::{drain, kv_write, pop, read_prefix, send, unique_number};
use crate::support::eventually_within;
use crate::workload::{Outcome, Session, text};

/// Has no dedup window, so transaction ids can repeat.
pub(crate) const QUEUE: &str = "transfers";

pub(crate) const OPERATIONS: [fn(&mut Session<'_>); 1] = [push_or_process];

const ACCOUNTS: usize = 4;
const BALANCE_PREFIX: &str = "balance-";
/// Followed by the number of a transfer. The key counts how often it was applied.
const APPLIED_PREFIX: &str = "applied-";

/// Pushes only if there is nothing to process, which keeps the backlog small.
fn push_or_process(session: &mut Session<'_>) {
    let query = format!("batch={}", session.rng.u8(1..=8));
    match pop(session, QUEUE, &query).as_deref() {
        Some([]) => push(session),
        Some(messages) => process(session, messages),
        // During an outage, these go to the spool.
        None if session.rng.u8(..8) == 0 => push(session),
        None => {}
    }
}

fn push(session: &mut Session<'_>) {
    let rng = &mut session.rng;
    // Partitions are replaced often, so that an abandoned lease blocks few messages.
    let series = unique_number() / 100;
    let mut transfers = Vec::new();
    let mut items = Vec::new();
    for _ in 0..rng.u8(1..=6) {
        let number = unique_number();
        let from = rng.usize(..ACCOUNTS);
        let to = (from + rng.usize(1..ACCOUNTS)) % ACCOUNTS;
        let amount = rng.i64(1..1_000);
        transfers.push(Transfer { number, from, to, amount, accepted: None });
        items.push(json!({
            "queue": QUEUE, "partition": format!("{QUEUE}-{series}"),
            "transactionId": format!("t{series}-{}", rng.u8(..6)),
            "payload": {"number": number, "from": from, "to": to, "amount": amount},
        }));
    }
    let (_, outcome) = session.request(session.broker, "push", Some(json!({"items": items})));
    for (index, transfer) in transfers.iter_mut().enumerate() {
        transfer.accepted = match &outcome {
            // A spool reports an id that it already has as a duplicate, whatever the dedup window.
            Outcome::Success(results) => (results[index]["status"] != "duplicate").then_some(true),
            Outcome::Rejected => Some(false),
            Outcome::Unknown => None,
        };
    }
    session.workload.history().transfers.pushed.extend(transfers);
}

/// Settles a leased batch in one or more transactions.
fn process(session: &mut Session<'_>, mut messages: &[Value]) {
    while !messages.is_empty() {
        let (part, rest) = messages.split_at(session.rng.usize(1..=messages.len()));
        let statuses = Vec::from_iter(part.iter().map(|message| match session.rng.u8(..16) {
            0 => "failed",
            1 => "retry",
            _ => final_status(message),
        }));
        let body = transaction(part, &statuses);
        let mut committed = commit(session, session.broker, &body);
        if !committed || session.rng.u8(..3) == 0 {
            let broker = session.rng.usize(..BROKERS);
            committed |= commit(session, broker, &body);
        }
        if !committed {
            // Acks are cumulative, so continuing could skip this part. End the lease instead.
            commit(session, session.broker, &transaction(&part[..1], &["retry"]));
            return;
        }
        if statuses.iter().any(|status| *status != "completed") {
            // The lease has ended.
            return;
        }
        messages = rest;
    }
}

fn final_status(message: &Value) -> &'static str {
    if is_valid(integer(&message["data"]["amount"])) { "completed" } else { "dlq" }
}

/// Acks each message with its status, and applies the completed transfers.
fn transaction(messages: &[Value], statuses: &[&str]) -> Value {
    let mut acks = Vec::new();
    let mut deltas = BTreeMap::<String, i64>::new();
    for (message, &status) in messages.iter().zip(statuses) {
        acks.push(json!({
            "type": "ack", "consumerGroup": "g", "status": status, "leaseId": message["leaseId"],
            "transactionId": message["transactionId"], "partitionId": message["partitionId"],
        }));
        if status == "completed" {
            let transfer = &message["data"];
            let amount = integer(&transfer["amount"]);
            *deltas.entry(format!("{BALANCE_PREFIX}{}", transfer["from"])).or_default() -= amount;
            *deltas.entry(format!("{BALANCE_PREFIX}{}", transfer["to"])).or_default() += amount;
            *deltas.entry(format!("{APPLIED_PREFIX}{}", transfer["number"])).or_default() += 1;
        }
    }
    let kv = deltas.iter().map(|(key, &delta)| kv_write("incr", key, "delta", delta));
    json!({"operations": acks, "kv": Vec::from_iter(kv)})
}

/// Returns whether the transaction is known to have committed.
fn commit(session: &mut Session<'_>, broker: usize, body: &Value) -> bool {
    let (_, response) = send(session, broker, "transaction", Some(body.clone()));
    response.is_some_and(|response| response["success"] == true)
}

/// Processes the remaining transfers and records the final state.
pub(crate) fn finish(session: &mut Session<'_>) {
    drain(session, QUEUE, 20, |session, messages| {
        let statuses = Vec::from_iter(messages.iter().map(final_status));
        commit(session, session.broker, &transaction(messages, &statuses));
    });
    let balances = read_counters(session, BALANCE_PREFIX);
    let applied = read_counters(session, APPLIED_PREFIX);
    let dead_lettered = count_dead_letters(session);
    eprintln!("{} transfers applied, {} dead-lettered", applied.len(), dead_lettered.len());
    assert!(!applied.is_empty(), "the history contains no transfers");

    let transfers = &mut session.workload.history().transfers;
    transfers.balances = balances;
    transfers.applied = applied;
    transfers.dead_lettered = dead_lettered;
}

/// Returns the values of the keys that consist of `prefix` and a number, by that number.
fn read_counters(session: &mut Session<'_>, prefix: &str) -> BTreeMap<usize, i64> {
    let number = |row: &Value| text(&row["key"])[prefix.len()..].parse().unwrap();
    read_prefix(session, prefix).iter().map(|row| (number(row), integer(&row["value"]))).collect()
}

fn count_dead_letters(session: &mut Session<'_>) -> BTreeMap<usize, i64> {
    let mut counts = BTreeMap::new();
    let mut offset = json!(0);
    eventually_within(RECOVERY_TIMEOUT, "the dead letters are read", || {
        let path = format!("dlq?queue={QUEUE}&offset={offset}");
        if let (_, Some(page)) = send(session, session.broker, &path, None) {
            for message in page["messages"].as_array().unwrap() {
                *counts.entry(integer(&message["data"]["number"]) as usize).or_default() += 1;
            }
            offset = page["nextOffset"].clone();
        }
        offset.is_null()
    });
    counts
}

fn integer(value: &Value) -> i64 {
    value.as_i64().unwrap_or_else(|| panic!("{value} is not an integer"))
}
