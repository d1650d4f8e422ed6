//! Routing keys and wait limits on the command line, and its hints about services and topics.

use std::collections::BTreeSet;

use serde_json::{Value, json};

use super::cli::{Shell, Tail, read_line};
use crate::support::session::calls::Frame;
use crate::support::{Broker, BrokerBuilder, eventually};

fn wait_for_members(broker: &Broker, count: usize) {
    eventually("the members have registered", || {
        let page = broker.plain_client().get("/api/v1/ephemeral/queues/q/members").json();
        page["members"].as_array().is_some_and(|members| members.len() == count)
    });
}

#[test]
fn each_key_keeps_its_worker_when_the_broker_restarts() {
    let broker = BrokerBuilder::any().start();
    let shell = Shell::at(&broker);
    let reply = |index| Tail(shell.spawn(&format!("reply q {index} --slots 4")));
    let workers = Vec::from_iter((0..8).map(reply));
    let call = |key| shell.run(&[(&format!("request q 0 --routing-key key-{key}"), 0, "")]);
    wait_for_members(&broker, workers.len());
    let expected = Vec::from_iter((0..20).map(call));
    assert!(BTreeSet::from_iter(&expected).len() > 1, "{expected:?}");
    broker.terminate();
    let broker = broker.restart();
    wait_for_members(&broker, workers.len());
    // Workers that merely take turns would reply in another order.
    for (key, worker) in expected.iter().enumerate().rev() {
        assert_eq!(call(key), *worker);
    }
    let too_long = format!("request q 0 --routing-key {}", "a".repeat(256));
    shell.run(&[(&too_long, 2, "routingKey")]);
}

#[test]
fn wait_limit_ends_a_call_that_has_not_started() {
    let broker = BrokerBuilder::any().start();
    let [mut caller, mut worker] = [(); 2].map(|()| broker.session());
    worker.serve("q", json!({}));
    caller.call(Frame::call("q", 0));
    worker.next_call();
    Shell::at(&broker).run(&[
        ("request q 1 --timeout 1m --max-wait 50ms", 5, "could not start the call in time"),
        ("request q 1 --max-wait 0s", 2, "maxWaitMs"),
    ]);
}

#[test]
fn bench_sends_keys_and_wait_limits() {
    let broker = BrokerBuilder::any().start();
    let shell = Shell::at(&broker);
    let bench = "bench -c 1 --services 1 --json";
    shell.run(&[(&format!("{bench} -d 50ms --workers 2 --routing-keys 9"), 0, r#""errors":0"#)]);
    let load = "-d 100ms --in-flight 2 --slots 1 --handler-delay 1s --max-wait 50ms";
    let output = shell.run(&[(&format!("{bench} {load}"), 1, "errors")]);
    let row: Value = serde_json::from_str(output.lines().next().unwrap()).unwrap();
    assert!(row["outcomes"]["service_overloaded"].is_u64(), "{row}");
}

#[test]
fn tail_of_a_service_says_where_to_look() {
    let broker = BrokerBuilder::any().start();
    let mut worker = broker.session();
    worker.serve("q", json!({}));
    let shell = Shell::at(&broker);
    let mut tail = Tail(shell.spawn("tail -e q"));
    wait_for_members(&broker, 2);
    let warning = read_line(&mut tail.0.stderr);
    assert!(warning.contains("calls are not messages"), "{warning}");
    assert!(warning.contains("`queen services q`"), "{warning}");
    shell.run(&[("push -e q 1", 0, "")]);
    assert_eq!(read_line(&mut tail.0.stdout), "1");
}

#[test]
fn topic_commands_warn_about_wildcards() {
    let broker = BrokerBuilder::any().start();
    let shell = Shell::at(&broker);
    for command in ["subscribe NAME -n 0", "tail -e NAME -n 0", "publish NAME < 1\n2"] {
        for (name, count) in [("orders.*", 1), (">", 1), ("orders*", 0)] {
            let output = shell.run(&[(&command.replace("NAME", name), 0, "")]);
            assert_eq!(output.matches("no wildcards").count(), count, "{output}");
        }
    }
}
