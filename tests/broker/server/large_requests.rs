//! Expensive requests are decoded and encoded off the shard, and keep their order.

use std::fs;

use serde_json::json;

use crate::support::{Broker, BrokerBuilder, Setup, eventually};

const PUSH: &str = "/api/v1/ephemeral/push";

/// Counts how often a thread has gone back to waiting for a job.
fn waits_of(broker: &Broker, thread: &str) -> u64 {
    let tasks = fs::read_dir(format!("/proc/{}/task", broker.pid())).unwrap();
    let statuses =
        tasks.filter_map(|task| fs::read_to_string(task.ok()?.path().join("status")).ok());
    let waits = |status: String| {
        status
            .split_once("\nvoluntary_ctxt_switches:")?
            .1
            .split_whitespace()
            .next()?
            .parse::<u64>()
            .ok()
    };
    statuses
        .filter(|status| status.starts_with(&format!("Name:\t{thread}\n")))
        .filter_map(waits)
        .sum()
}

#[test]
fn expensive_bodies_are_decoded_on_the_offload_thread_for_their_size() {
    let broker = BrokerBuilder::new(Setup::each_driver_with(1)[0]).start();
    let huge = json!({"unknown": "x".repeat(5_000_000)});
    let large = json!({"unknown": "x".repeat(300_000)});
    let compressed = json!({"payloadZstd": true});
    for (path, body, thread) in [
        (PUSH, &large, "offload-0-s"),
        ("/api/v1/push", &large, "offload-0-s"),
        ("/api/v1/timers", &compressed, "offload-0-s"),
        (PUSH, &huge, "offload-0-l"),
    ] {
        let before = waits_of(&broker, thread);
        eventually("the offload thread has run", || {
            assert_eq!(broker.client().post(path, body).status, 400, "{path}");
            waits_of(&broker, thread) > before + 5
        });
    }
}

#[test]
fn small_pushes_do_not_overtake_large_ones() {
    for &setup in Setup::all() {
        let broker = BrokerBuilder::new(setup).start();
        let (queue, mut client) = (broker.queue_named("q"), broker.client());
        let payloads = [1, 300_000, 2, 400_000, 3].map(|bytes| json!("x".repeat(bytes)));
        for payload in &payloads {
            let body = json!({"queue": "q", "messages": [{"payload": payload}]});
            client.send("POST", PUSH, Some(body.to_string().as_bytes()));
        }
        client.shutdown_write();
        payloads.iter().for_each(|_| assert_eq!(client.read().status, 201));
        assert!(queue.pop_payloads("batch=9") == payloads);
    }
}

#[test]
fn long_depth_report_is_complete_and_sorted() {
    for &setup in Setup::all() {
        let broker = BrokerBuilder::new(setup).start();
        let names = Vec::from_iter((0..3_000).map(|number| format!("{number:04}")));
        let push = |name| json!({"queue": "q", "partition": name, "messages": [{"payload": 1}]});
        broker.client().push_all(&Vec::from_iter(names.iter().rev().map(push)));
        let queue = broker.queue_named("q");
        let rows = names.iter().map(|name| json!({"partition": name, "pending": 1, "bytes": 1}));
        assert!(queue.depth()["partitions"] == json!(Vec::from_iter(rows)));
        assert_eq!(queue.reset(), 3_000);
    }
}
