//! Concurrent catalog writes through two brokers converge on the stored state.

use std::thread;

use serde_json::{Value, json};

use super::sync::{queues, shared_cluster};
use crate::catalog::fixtures::WAIT_TIMEOUT;
use crate::support::{Cluster, Queue, eventually_within};

const CLIENTS: u64 = 6;
const CHANGES: u64 = 12;

/// The `maxLength` of a listing entry, if the queue is declared.
fn length_of(row: Option<Value>) -> Option<u64> {
    let row = row.filter(|row| row["tier"] == "declared")?;
    row["options"]["maxLength"].as_u64()
}

fn stored(cluster: &Cluster<2>, queue: &str) -> Option<u64> {
    let sql = "SELECT options FROM queen.ephemeral_queue WHERE queue = $1";
    let row = cluster.database.client().query_opt(sql, &[&queue]);
    let text: String = row.expect("query result")?.get(0);
    let options: Value = serde_json::from_str(&text).expect("JSON");
    options["maxLength"].as_u64()
}

/// Runs `change` from concurrent clients on both brokers, passing a distinct number to each call.
fn run_concurrently(cluster: &Cluster<2>, name: &str, change: impl Fn(&Queue, u64) + Sync) {
    thread::scope(|scope| {
        for client in 0..CLIENTS {
            let broker = &cluster.brokers[client as usize % 2];
            let change = &change;
            scope.spawn(move || {
                let queue = broker.queue_named(name);
                for number in 0..CHANGES {
                    change(&queue, 1 + client * CHANGES + number);
                }
            });
        }
    });
}

#[track_caller]
fn assert_converged(cluster: &Cluster<2>, name: &str) -> Option<u64> {
    let on_first = cluster.brokers[0].queue_named(name);
    let on_second = cluster.brokers[1].queue_named(name);
    let mut last = (None, None, None);
    eventually_within(WAIT_TIMEOUT, "both brokers and the table agree", || {
        last = (length_of(on_first.row()), length_of(on_second.row()), stored(cluster, name));
        last.0 == last.1 && last.1 == last.2
    });
    last.2
}

#[test]
#[ignore = "slow"]
fn concurrent_declarations_converge() {
    let cluster = shared_cluster();
    let [on_first, _] = queues(&cluster, "contended");
    run_concurrently(&cluster, &on_first.name, |queue, length| {
        let body = queue.configure(json!({"maxLength": length}));
        assert_eq!(body["durable"], true, "{body}");
    });
    assert!(assert_converged(&cluster, &on_first.name).is_some());
}

#[test]
#[ignore = "slow"]
fn concurrent_declarations_and_deletes_converge() {
    let cluster = shared_cluster();
    let [on_first, _] = queues(&cluster, "churned");
    run_concurrently(&cluster, &on_first.name, |queue, length| {
        if length % 3 == 1 {
            queue.delete();
        } else {
            queue.configure(json!({"maxLength": length}));
        }
    });
    assert_converged(&cluster, &on_first.name);

    on_first.configure(json!({"maxLength": 7}));
    assert_eq!(assert_converged(&cluster, &on_first.name), Some(7));
    on_first.delete();
    assert_eq!(assert_converged(&cluster, &on_first.name), None);
}

#[test]
#[ignore = "slow"]
fn acknowledged_declaration_is_never_reverted() {
    let cluster = shared_cluster();
    let [on_first, on_second] = queues(&cluster, "monotonic");
    for length in 1..=30 {
        // Polling the other broker's older write must not overwrite this one.
        let (one, other) =
            if length % 2 == 0 { (&on_first, &on_second) } else { (&on_second, &on_first) };
        one.configure(json!({"maxLength": length}));
        assert_eq!(length_of(one.row()), Some(length));
        other.configure(json!({"maxLength": 1_000 + length}));
        assert_eq!(length_of(other.row()), Some(1_000 + length));
    }
    assert_eq!(assert_converged(&cluster, &on_first.name), Some(1_030));
}

#[test]
#[ignore = "slow"]
fn concurrently_declared_queues_are_all_stored() {
    let cluster = shared_cluster();
    let [on_first, _] = queues(&cluster, "many");
    let name_of = |number: u64| format!("{}.{number}", on_first.name);
    run_concurrently(&cluster, &on_first.name, |queue, number| {
        let body = json!({"queue": name_of(number), "options": {"maxLength": number}});
        let response = queue.post("/api/v1/ephemeral/configure", &body).expect(201);
        assert_eq!(response["durable"], true, "{response}");
    });
    for number in 1..=CLIENTS * CHANGES {
        assert_eq!(assert_converged(&cluster, &name_of(number)), Some(number));
    }
}
