//! Runs the published Python SDK against the durable routes.

use std::path::Path;
use std::process::{Command, Stdio};

use serde_json::json;

use crate::clients::scripts::python;
use crate::durable::fixture::{Fixture, WAIT_TIMEOUT, durable_broker, wait_until_connected};
use crate::support::{Broker, Server, eventually_within, unique};

fn command(program: &str, broker: &Broker) -> Command {
    let mut command = Command::new(python());
    command.arg(Path::new(env!("CARGO_MANIFEST_DIR")).join(program)).arg(broker.url());
    command
}

/// Runs a program, which must succeed, and returns its output.
#[track_caller]
fn run(program: &str, broker: &Broker) -> String {
    let output =
        command(program, broker).output().expect("`bash tests/all.sh` installs the client");
    let stdout = String::from_utf8_lossy(&output.stdout);
    assert!(output.status.success(), "{stdout}{}", String::from_utf8_lossy(&output.stderr));
    stdout.into_owned()
}

#[test]
fn python_sdk_works() {
    let server = Server::start();
    for shards in [1, 2] {
        let database = server.database();
        let broker = durable_broker(&database).set("QUEEN_SHARDS", shards).start();
        wait_until_connected(&broker);
        for program in ["tests/clients/durable.py", "tests/clients/state.py"] {
            assert!(run(program, &broker).ends_with("ok\n"), "{program}");
        }
    }
}

#[test]
fn jobs_work_with_the_default_options() {
    assert!(run("tests/clients/jobs.py", &Fixture::shared().broker).ends_with("ok\n"));
}

#[test]
fn booking_example_works() {
    let output = run("examples/booking.py", &Fixture::shared().broker);
    let expected = "ada: held\nada: confirmed\nbob: held\nbob: expired\nbob: refunded\n";
    assert!(output.contains(expected), "{output}");
}

#[test]
fn streams_are_exact_across_kills() {
    let Fixture { broker: leader, database } = Fixture::start();
    let follower = durable_broker(&database).start();
    let mut client = follower.plain_client();
    client
        .post("/api/v1/configure", &json!({"queue": "source", "options": {"leaseTime": 2}}))
        .expect(200);
    // Peeks at a sink through a new consumer group.
    let read = |queue: &str, key: &str| -> Vec<u64> {
        let group = unique("reader");
        let response = follower.plain_client().get(&format!(
            "/api/v1/pop/queue/{queue}?batch=9999&subscriptionMode=all&consumerGroup={group}"
        ));
        let messages = (response.status == 200).then(|| response.json()["messages"].take());
        messages
            .iter()
            .flat_map(|all| all.as_array().unwrap())
            .map(|one| one["data"][key].as_f64().unwrap() as u64)
            .collect()
    };
    let items =
        Vec::from_iter((0..=1_000).map(|n| json!({"queue": "source", "payload": {"n": n}})));
    client.post("/api/v1/push", &json!({"items": items})).expect(201);
    for windows in [4, 20, 40] {
        // The runner exits when its input closes, should this test fail.
        let mut runner = command("tests/clients/stream_runner.py", &follower)
            .stdin(Stdio::piped())
            .spawn()
            .unwrap();
        if windows == 20 {
            eventually_within(WAIT_TIMEOUT, "the runner resumes", || {
                read("sums", "sum").len() >= 12
            });
            leader.kill();
        }
        eventually_within(WAIT_TIMEOUT, "the runner advances", || {
            read("sums", "sum").len() >= windows && read("copies", "n").len() > 25 * windows
        });
        runner.kill().unwrap();
        runner.wait().unwrap();
    }
    assert_eq!(read("copies", "n"), Vec::from_iter(0..=1_000));
    assert_eq!(read("sums", "sum"), Vec::from_iter((0..40).map(|window| 625 * window + 300)));
}
