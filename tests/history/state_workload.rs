//! Clients that use KV, locks, timers and transactions. Any failed request has an unknown outcome.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use base64::prelude::{BASE64_STANDARD, Engine};
use serde_json::{Value, json};

use crate::checker::kv::{KvOperation, KvResult, Put};
use crate::checker::state::{FinalState, Grant, LOCK_TTL, Timer, Transaction};
use crate::cluster::{BROKERS, RECOVERY_TIMEOUT};
use crate::operations::{Call, LEASE, MessageId};
use crate::support::eventually_within;
use crate::support::poll::sleep;
use crate::workload::{Outcome, Session, text};

const INPUT_QUEUE: &str = "inputs";
const OUTPUT_QUEUE: &str = "outputs";
const TIMER_QUEUE: &str = "fired";
/// These have no dedup window, which would conceal a message that is appended twice.
pub(crate) const QUEUES: [&str; 3] = [INPUT_QUEUE, OUTPUT_QUEUE, TIMER_QUEUE];

pub(crate) const ROUTES: [&str; 4] = ["kv", "locks", "timers", "transaction"];

pub(crate) const MAX_TIMER_DELAY_MS: u64 = 1_000;

/// Each of these runs in a loop, once per broker.
pub(crate) const OPERATIONS: [fn(&mut Session<'_>); 5] =
    [update_key, hold_lock, use_timer, receive_timers, process_input];

fn update_key(session: &mut Session<'_>) {
    let key = format!("k{}", session.rng.u8(..2));
    let Some(current) = access_key(session, &key, None) else {
        return;
    };
    session.think();
    let expect = session.rng.bool().then_some(current.version);
    access_key(session, &key, Some(Put { value: unique_number(), expect }));
}

fn access_key(session: &mut Session<'_>, key: &str, put: Option<Put>) -> Option<KvResult> {
    let mut operation = match put {
        Some(put) => kv_write("put", key, "value", put.value),
        None => kv_operation("get", key),
    };
    if let Some(expect) = put.and_then(|put| put.expect) {
        operation["expect"] = expect.into();
    }
    let (call, result) = execute(session, "kv", &operation);
    let result = result.map(|result| KvResult {
        applied: result["applied"] == true,
        version: number(&result["version"]),
        value: number(&result["value"]),
    });
    let keys = &mut session.workload.history().state.keys;
    keys.entry(key.to_owned()).or_default().push(KvOperation { call, put, result });
    result
}

fn hold_lock(session: &mut Session<'_>) {
    let acquire = json!({
        "op": "acquire", "name": "lock", "owner": unique_id(), "ttlSeconds": LOCK_TTL.as_secs(),
    });
    let (call, result) = execute(session, "locks", &acquire);
    session.think();
    let Some(result) = result.filter(|result| result["acquired"] == true) else {
        return;
    };
    let token = number(&result["token"]);
    // Some grants are left to expire, so that they span faults.
    let released = (session.rng.u8(..20) > 0).then(|| {
        let release = json!({"op": "release", "name": "lock", "token": token});
        execute(session, "locks", &release).0.start
    });
    let grant = Grant { call, token, released };
    session.workload.history().state.grants.push(grant);
}

/// Schedules a timer, and sometimes cancels or replaces it.
fn use_timer(session: &mut Session<'_>) {
    let key = unique_id();
    let (mut timer, result) = schedule(session, &key);
    // A schedule with an unknown outcome could still take effect after the second request.
    if result.is_some() && session.rng.bool() {
        sleep(Duration::from_millis(session.rng.u64(..100)));
        let result = if session.rng.bool() {
            let cancel = json!({"op": "cancel", "queue": TIMER_QUEUE, "timerKey": key});
            execute(session, "timers", &cancel).1
        } else {
            let (replacement, result) = schedule(session, &key);
            session.workload.history().state.timers.push(replacement);
            result
        };
        timer.must_fire =
            result.map(|result| !matches!(text(&result["status"]), "cancelled" | "rescheduled"));
    }
    session.workload.history().state.timers.push(timer);
}

fn schedule(session: &mut Session<'_>, key: &str) -> (Timer, Option<Value>) {
    let (id, delay_ms) = (unique_id(), random_delay_ms(session));
    let (call, result) = execute(session, "timers", &timer_operation(key, &id, delay_ms));
    let timer = Timer {
        id,
        not_before: call.start + Duration::from_millis(delay_ms),
        must_fire: result.as_ref().map(|result| result["ok"] == true),
    };
    (timer, result)
}

/// Mixes timers that are already due, that race with their cancellation, and that span faults.
fn random_delay_ms(session: &mut Session<'_>) -> u64 {
    let max_ms = session.rng.choice([0, 100, MAX_TIMER_DELAY_MS]).unwrap();
    session.rng.u64(..=max_ms)
}

fn receive_timers(session: &mut Session<'_>) {
    let messages = pop(session, TIMER_QUEUE, "batch=100&autoAck=true&wait=true&timeout=300");
    let now = session.workload.now();
    let received = &mut session.workload.history().state.received;
    for message in messages.iter().flatten() {
        received.entry(text(&message["transactionId"]).to_owned()).or_insert(now);
    }
}

/// Processes an input message in a transaction, or pushes one if none is available.
fn process_input(session: &mut Session<'_>) {
    match pop(session, INPUT_QUEUE, "batch=1").as_deref() {
        Some([input, ..]) => {
            let fail_precondition = session.rng.u8(..4) == 0;
            let committed = transact(session, session.broker, input, fail_precondition);
            if !committed || session.rng.u8(..4) == 0 {
                let broker = session.rng.usize(..BROKERS);
                transact(session, broker, input, false);
            }
        }
        Some([]) => {
            // Partitions are replaced often, so that an abandoned lease blocks few messages.
            let item = push_item(INPUT_QUEUE, unique_number() / 50, &unique_id());
            send(session, session.broker, "push", Some(json!({"items": [item]})));
        }
        None => {}
    }
}

/// Returns whether the transaction is known to have committed. Each attempt writes under a new id,
/// so only the ack prevents a second commit for the same input.
fn transact(
    session: &mut Session<'_>,
    broker: usize,
    input: &Value,
    fail_precondition: bool,
) -> bool {
    let id = unique_id();
    // This key sorts last, so the precondition fails after the writes have been evaluated.
    let mut precondition = kv_operation("check", "unused");
    precondition["expect"] = u8::from(fail_precondition).into();
    precondition["required"] = true.into();
    let ack = json!({
        "type": "ack", "consumerGroup": "g", "status": "completed", "leaseId": input["leaseId"],
        "transactionId": input["transactionId"], "partitionId": input["partitionId"],
    });
    let marker = kv_write("putIfAbsent", &id, "value", 1);
    let body = json!({
        "operations": [ack, {"type": "push", "items": [push_item(OUTPUT_QUEUE, 0, &id)]}],
        "kv": [marker, kv_write("incr", "counter", "delta", 1), precondition],
        "timers": [timer_operation(&id, &id, random_delay_ms(session))],
    });
    let (_, response) = send(session, broker, "transaction", Some(body));
    let committed = response.map(|response| response["success"] == true);
    assert!(!fail_precondition || committed != Some(true), "{id} ignored its precondition");
    let transaction =
        Transaction { id, input: text(&input["transactionId"]).to_owned(), committed };
    session.workload.history().state.transactions.push(transaction);
    committed == Some(true)
}

/// Processes the remaining inputs, waits for the timers and records the final state.
pub(crate) fn finish(session: &mut Session<'_>) {
    drain(session, INPUT_QUEUE, 1, |session, inputs| {
        transact(session, session.broker, &inputs[0], false);
    });
    eventually_within(RECOVERY_TIMEOUT, "all timers fire", || {
        let (_, page) = send(session, session.broker, &format!("timers/{TIMER_QUEUE}"), None);
        page.is_some_and(|page| page["rows"] == json!([]))
    });
    let markers = read_prefix(session, "id");
    let stored = FinalState {
        fired: count_messages(session, TIMER_QUEUE),
        pushed: count_messages(session, OUTPUT_QUEUE),
        counter: number(&read_kv(session, &kv_operation("get", "counter"))["value"]),
        markers: markers.iter().map(|row| text(&row["key"]).to_owned()).collect(),
    };

    let state = &mut session.workload.history().state;
    let results = state.keys.values().flatten().filter_map(|op| op.result);
    for (count, what) in [
        (results.filter(|result| result.applied).count(), "KV puts"),
        (state.grants.len(), "lock grants"),
        (state.received.len(), "timer deliveries"),
        (stored.markers.len(), "committed transactions"),
    ] {
        eprintln!("{count} {what}");
        assert!(count > 0, "the history contains no {what}");
    }
    state.stored = stored;
}

/// Passes batches to `process` until the queue is consumed, and stays so for longer than a lease.
pub(crate) fn drain(
    session: &mut Session<'_>,
    queue: &str,
    batch: usize,
    process: fn(&mut Session<'_>, &[Value]),
) {
    let mut last_activity = Instant::now();
    eventually_within(RECOVERY_TIMEOUT, &format!("all {queue} are processed"), || {
        let leases_expired = last_activity.elapsed() > LEASE * 3 / 2;
        match pop(session, queue, &format!("batch={batch}&wait=true&timeout=300")).as_deref() {
            Some([]) => return leases_expired && session.is_consumed(queue),
            Some(messages) => process(session, messages),
            None => {}
        }
        last_activity = Instant::now();
        false
    });
}

pub(crate) fn read_prefix(session: &mut Session<'_>, prefix: &str) -> Vec<Value> {
    let mut rows = Vec::new();
    let mut scan = json!({"op": "getPrefix", "ns": "history", "prefix": prefix, "after": ""});
    while !scan["after"].is_null() {
        let page = read_kv(session, &scan);
        rows.extend_from_slice(page["rows"].as_array().unwrap());
        scan["after"] = page["nextAfter"].clone();
    }
    rows
}

fn count_messages(session: &mut Session<'_>, queue: &str) -> BTreeMap<MessageId, usize> {
    let mut counts = BTreeMap::new();
    for message in session.read_log(&format!("{queue}-0")) {
        *counts.entry(message.id).or_default() += 1;
    }
    counts
}

fn read_kv(session: &mut Session<'_>, operation: &Value) -> Value {
    let mut result = None;
    eventually_within(RECOVERY_TIMEOUT, "a KV read succeeds", || {
        result = execute(session, "kv", operation).1;
        result.is_some()
    });
    result.unwrap()
}

pub(crate) fn pop(session: &mut Session<'_>, queue: &str, query: &str) -> Option<Vec<Value>> {
    let path =
        format!("pop/queue/{queue}?consumerGroup=g&subscriptionMode=all&partitions=1&{query}");
    let body = send(session, session.broker, &path, None).1?;
    Some(body["messages"].as_array().cloned().unwrap_or_default())
}

/// Sends a batch of one operation and returns its result.
fn execute(session: &mut Session<'_>, route: &str, operation: &Value) -> (Call, Option<Value>) {
    let (call, body) = send(session, session.broker, route, Some(json!([operation])));
    (call, body.map(|body| body["results"][0].clone()))
}

pub(crate) fn send(
    session: &mut Session<'_>,
    broker: usize,
    path: &str,
    body: Option<Value>,
) -> (Call, Option<Value>) {
    match session.request(broker, path, body) {
        (call, Outcome::Success(body)) => (call, Some(body)),
        (call, _) => (call, None),
    }
}

fn kv_operation(op: &str, key: &str) -> Value {
    json!({"op": op, "ns": "history", "key": key})
}

pub(crate) fn kv_write(op: &str, key: &str, field: &str, value: impl Into<Value>) -> Value {
    json!({"op": op, "ns": "history", "key": key, field: value.into(), "forever": true})
}

fn timer_operation(key: &str, id: &str, delay_ms: u64) -> Value {
    json!({
        "op": "schedule", "queue": TIMER_QUEUE, "partition": format!("{TIMER_QUEUE}-0"),
        "timerKey": key, "txn": id, "delayMs": delay_ms,
        "payload": BASE64_STANDARD.encode(json!(id).to_string()),
    })
}

fn push_item(queue: &str, partition: usize, id: &str) -> Value {
    let partition = format!("{queue}-{partition}");
    json!({"queue": queue, "partition": partition, "transactionId": id, "payload": id})
}

/// Returns 0 for a missing field.
fn number(value: &Value) -> usize {
    value.as_u64().unwrap_or(0) as usize
}

pub(crate) fn unique_number() -> usize {
    static NEXT: AtomicUsize = AtomicUsize::new(1);
    NEXT.fetch_add(1, Ordering::Relaxed)
}

fn unique_id() -> String {
    format!("id{}", unique_number())
}
