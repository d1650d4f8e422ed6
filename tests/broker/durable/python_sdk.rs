//! Runs the published Python SDK against the durable routes, and the programs in `examples/`.

use std::io::{BufRead, BufReader};
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;

use serde_json::json;

use crate::clients::scripts::{python, script_dir};
use crate::durable::fixture::{
    Fixture, WAIT_TIMEOUT, durable_broker, wait_until_connected, wait_until_disconnected,
};
use crate::support::poll::sleep;
use crate::support::{
    Broker, Cluster, Database, Server, eventually_within, unique, wait_until_formed,
};

fn command(python: &Path, program: &str, broker: &Broker) -> Command {
    let mut command = Command::new(python);
    command.arg(Path::new(env!("CARGO_MANIFEST_DIR")).join(program)).arg(broker.url());
    command
}

/// Runs a program, which must succeed, and returns its output.
#[track_caller]
fn run(python: &Path, program: &str, broker: &Broker) -> String {
    let output =
        command(python, program, broker).output().expect("`bash tests/all.sh` installs the client");
    let stdout = String::from_utf8_lossy(&output.stdout);
    assert!(output.status.success(), "{stdout}{}", String::from_utf8_lossy(&output.stderr));
    stdout.into_owned()
}

#[test]
#[ignore = "needs python"]
fn python_sdk_works() {
    let python = python();
    for shards in [1, 2] {
        let database = Database::create();
        let broker = durable_broker(&database).set("QUEEN_SHARDS", shards).start();
        wait_until_connected(&broker);
        for program in ["tests/clients/durable.py", "tests/clients/state.py"] {
            assert!(run(&python, program, &broker).ends_with("ok\n"), "{program}");
        }
    }
}

#[test]
#[ignore = "needs python"]
fn jobs_work_with_the_default_options() {
    let python = python();
    assert!(run(&python, "tests/clients/jobs.py", &Fixture::shared().broker).ends_with("ok\n"));
}

#[test]
#[ignore = "needs python"]
fn booking_example_works() {
    let python = python();
    let output = run(&python, "examples/booking.py", &Fixture::shared().broker);
    let expected = "ada: held\nada: confirmed\nbob: held\nbob: expired\nbob: refunded\n";
    assert!(output.contains(expected), "{output}");
}

#[test]
#[ignore = "needs python"]
fn ephemeral_examples_work() {
    let python = python();
    let broker = &Fixture::shared().broker;
    let expected = "popped: [11, 12]\nacked: ['acked', 'acked']\ndropped: 1\ndeleted: True\n";
    let output = run(&python, "examples/ephemeral.py", broker);
    assert!(output.contains(expected), "{output}");
    assert!(run(&python, "examples/inbox.py", broker).contains("2 + 3 = 5\n"));
}

#[test]
#[ignore = "slow; needs python, node"]
fn examples_install_drain_and_survive_errors() {
    let fixture = Fixture::start();
    let status = Command::new(python())
        .args(["-m", "pytest", "--quiet", "-p", "no:cacheprovider"])
        .arg(script_dir().join("test_examples.py"))
        .env("QUEEN_URL", fixture.broker.url())
        .env("QUEEN_BROKER", env!("CARGO_BIN_EXE_queen"))
        .status();
    assert!(status.unwrap().success());
}

#[test]
#[ignore = "needs python"]
fn consumers_resume_after_a_pause_and_an_outage() {
    let python = python();
    let database = Server::start().database();
    let cluster = Cluster::<2>::start_on(database, |_, builder| builder.start()).connected();
    let (leader, server) = (&cluster.brokers[0], cluster.database.server());
    let mut consumers = cluster.brokers.each_ref().map(|broker| {
        let queue = unique("jobs");
        let mut command = command(&python, "tests/clients/consumer.py", broker);
        (command.arg(&queue).stdout(Stdio::piped()).spawn().unwrap(), queue)
    });
    let mut run_job = |number: u32| {
        for (consumer, queue) in &mut consumers {
            let items = json!([{"queue": queue, "payload": {"n": number}}]);
            leader.plain_client().post("/api/v1/push", &json!({"items": items})).expect(201);
            let mut lines = BufReader::new(consumer.stdout.as_mut().unwrap()).lines();
            assert!(
                lines.any(|line| line.unwrap() == format!("job {number}")),
                "{queue} has ended"
            );
            let path = format!("/api/v1/resources/queues/{queue}/depth");
            eventually_within(WAIT_TIMEOUT, "the job is acked", || {
                leader.plain_client().get(&path).json()["pending"] == 0
            });
        }
    };
    run_job(1);
    for is_paused in [true, false] {
        let body = json!({"enabled": is_paused});
        leader.plain_client().post("/api/v1/system/maintenance/pop", &body).expect(200);
        sleep(Duration::from_secs(is_paused.into()));
    }
    run_job(2);
    server.stop_immediately();
    cluster.brokers.iter().for_each(wait_until_disconnected);
    sleep(Duration::from_secs(1));
    server.restart();
    cluster.brokers.iter().for_each(wait_until_connected);
    run_job(3);
    consumers.iter_mut().for_each(|(consumer, _)| assert!(consumer.wait().unwrap().success()));
}

#[test]
#[ignore = "slow; needs python"]
fn streams_are_exact_across_kills() {
    let python = python();
    let Fixture { broker: leader, database } = Fixture::start();
    let follower = durable_broker(&database).start();
    wait_until_formed(&[&leader, &follower]);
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
        let mut runner = command(&python, "tests/clients/stream_runner.py", &follower)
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
