//! `queen bench`.

use rustix::process::Signal;
use serde_json::{Value, json};

use super::cli::Shell;
use crate::support::data_dir::signal;
use crate::support::{Broker, BrokerBuilder, eventually};

const WORKLOADS: [&str; 5] =
    ["push-pop -e --batch 2", "request", "fan-out --subscribers 2", "push", "work --workers 2"];

fn queues(broker: &Broker) -> Value {
    broker.plain_client().get("/api/v1/ephemeral/queues").json()["queues"].clone()
}

fn services(broker: &Broker) -> Value {
    broker.plain_client().get("/api/v1/activity/services").json()["services"].clone()
}

#[test]
fn default_workload_is_calls_and_leaves_no_service_or_warning() {
    let broker = BrokerBuilder::any().start();
    let shell = Shell::at(&broker);
    // These calls time out, which needs attention while the run lasts.
    let bench = shell.spawn("bench -d 1h -c 1 --queues 1 --handler-delay 50ms --timeout 10ms");
    let attention =
        || broker.plain_client().get("/api/v1/activity/attention").json()["items"].clone();
    eventually("the service is listed", || {
        services(&broker) != json!([]) && attention() != json!([])
    });
    signal(bench.id(), Signal::TERM);
    bench.wait_with_output().unwrap();
    assert_eq!(
        [queues(&broker), services(&broker), attention()],
        [json!([]), json!([]), json!([])]
    );
    eventually("the series are gone", || !broker.metrics().contains("bench-"));
    assert_eq!(services(&broker), json!([]));
}

#[test]
fn each_workload_reports_latencies_and_deletes_its_queues() {
    let broker = BrokerBuilder::any().start();
    let shell = Shell::at(&broker);
    for workload in WORKLOADS {
        let command = format!("bench {workload} -d 50ms -t 2 -c 3 --queues 2 --json");
        let output = shell.run(&[(&command, 0, r#""errors":0"#)]);
        let row: Value = serde_json::from_str(output.lines().next().unwrap()).unwrap();
        assert!(row["messages"].as_u64() > Some(0) && row["p50Us"].as_u64() > Some(0), "{row}");
        assert_eq!(queues(&broker), json!([]), "{workload}");
    }
}

#[test]
fn a_fixed_rate_limits_the_load_and_fails_if_it_is_not_reached() {
    let broker = BrokerBuilder::any().start();
    Shell::at(&broker).run(&[
        ("bench request -d 500ms -t 2 -c 2 --rate 4", 0, "2 messages in"),
        ("bench request -d 20ms -c 1 --rate 1000000000", 1, "the rate was not reached"),
        ("bench push-pop -e -d 1h --rate 1", 2, "raise --rate"),
    ]);
}

#[test]
fn pushes_do_not_fill_their_queue() {
    let broker = BrokerBuilder::any().set("QUEEN_EPHEMERAL_QUEUE_MAX_LENGTH", 1).start();
    eventually("a run has several pushes", || {
        let command = "bench push -d 50ms -c 1 --queues 1 --json";
        let output = Shell::at(&broker).run(&[(command, 0, r#""errors":0"#)]);
        let row: Value = serde_json::from_str(output.lines().next().unwrap()).unwrap();
        row["messages"].as_u64() > Some(1)
    });
}

#[test]
fn work_is_timed_until_the_handler_has_ended() {
    let broker = BrokerBuilder::any().start();
    let command = "bench work -d 1ms -c 1 --queues 1 --in-flight 1 --handler-delay 50ms --json";
    let output = Shell::at(&broker).run(&[(command, 0, r#""operation":"work""#)]);
    let row: Value = serde_json::from_str(output.lines().next().unwrap()).unwrap();
    assert!(row["p50Us"].as_u64() >= Some(50_000), "{row}");
}

#[test]
fn rejected_messages_fail_the_run() {
    let broker = BrokerBuilder::any().set("QUEEN_EPHEMERAL_QUEUE_MAX_BYTES", "1024").start();
    let shell = Shell::at(&broker);
    for workload in WORKLOADS {
        let command = format!("bench {workload} -d 1ms -c 1 --queues 1 --payload-bytes 2KiB");
        shell.run(&[(&command, 1, "the run had")]);
    }
}

#[test]
fn overload_is_reported_by_code() {
    let broker = BrokerBuilder::any().start();
    let service = "bench request -c 1 --services 1 --workers 2 --slots 1";
    // A call that gets a slot keeps it until it times out.
    let load = "--handler-delay 1h --timeout 2s -d 500ms --rate 100";
    let mut row = Value::Null;
    // A call is shed only in its last 100 ms, so all time out if the broker is not scheduled then.
    eventually("a run has calls that are shed", || {
        let output = Shell::at(&broker).run(&[(&format!("{service} {load} --json"), 1, "errors")]);
        row = serde_json::from_str(output.lines().next().unwrap()).unwrap();
        row["outcomes"]["service_overloaded"].is_u64()
    });
    let shed = row["outcomes"]["service_overloaded"].as_u64().unwrap();
    let timeouts = row["errors"].as_u64().unwrap() - shed;
    assert_eq!(row["outcomes"], json!({"ok": 0, "service_overloaded": shed, "timeout": timeouts}));
}

#[test]
fn a_signal_ends_the_run_and_deletes_its_queues() {
    let broker = BrokerBuilder::any().start();
    let bench = Shell::at(&broker).spawn("bench fan-out -d 1h -c 1 --topics 1 --rate 1");
    eventually("the queue exists", || queues(&broker) != json!([]));
    signal(bench.id(), Signal::TERM);
    assert!(!bench.wait_with_output().unwrap().status.success());
    assert_eq!(queues(&broker), json!([]));
}
