//! The log lines about workers that are lost or avoided.

use std::time::Duration;

use serde_json::{Value, json};

use crate::support::poll::sleep;
use crate::support::session::calls::{ERROR, Frame};
use crate::support::{Broker, BrokerBuilder, eventually};

fn start() -> Broker {
    BrokerBuilder::any().set("QUEEN_LOG_JSON", "on").start()
}

fn lines(broker: &Broker, text: &str) -> Vec<Value> {
    let output = broker.output();
    let lines = output.lines().filter(|line| line.contains(text));
    lines.filter_map(|line| serde_json::from_str(line).ok()).collect()
}

#[test]
fn lost_worker_is_logged_and_one_that_leaves_is_not() {
    let broker = start();
    let [mut caller, mut leaving, mut lost] = [(); 3].map(|()| broker.session());
    leaving.serve("leaving", json!({}));
    leaving.close();
    lost.serve("lost", json!({}));
    caller.call(Frame::call("lost", 0));
    lost.next_call();
    lost.reset();
    eventually("the loss is logged", || !lines(&broker, "worker lost").is_empty());
    let [line] = &lines(&broker, "worker lost")[..] else { panic!("{}", broker.output()) };
    assert_eq!((&line["service"], &line["running_calls"]), (&json!("lost"), &json!(1)));
    assert!(line["client"].as_str().unwrap().contains("127.0.0.1"), "{line}");
}

#[test]
fn mass_loss_is_counted_in_few_lines() {
    let broker = start();
    let mut session = broker.session();
    (0..100).for_each(|number| _ = session.serve(&format!("q{number}"), json!({})));
    session.reset();
    let count = |line: &Value| 1 + line["more"].as_u64().unwrap_or(0);
    eventually("every loss is counted", || {
        lines(&broker, "worker lost").iter().map(count).sum::<u64>() == 100
    });
    assert!(lines(&broker, "worker lost").len() < 100);
}

#[test]
fn failing_and_slow_workers_are_logged() {
    for (is_slow, text) in
        [(false, "avoided: its calls fail"), (true, "avoided: it is much slower")]
    {
        let broker = start();
        let [mut caller, mut worker] = [(); 2].map(|()| broker.session());
        let [bad, ..] = [(); 3].map(|()| worker.serve("q", json!({"slots": 1})));
        eventually(text, || {
            let id = caller.call(Frame::call("q", 0));
            let call = worker.next_call();
            if call.member == bad && is_slow {
                sleep(Duration::from_millis(300));
            }
            let error = call.answer(ERROR).with_json(json!({"error": "bug"}));
            worker.send_data([if call.member == bad && !is_slow { error } else { call.echo() }]);
            caller.outcome(id);
            !lines(&broker, text).is_empty()
        });
    }
}
