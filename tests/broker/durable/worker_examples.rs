//! Runs the worker loops in `examples/` through an outage, a failing job, a long job and SIGTERM.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::{Child, Command};
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process};
use serde_json::json;

use crate::clients::scripts::{node, python};
use crate::durable::fixture::{Fixture, WAIT_TIMEOUT, durable_broker, wait_until_connected};
use crate::support::poll::sleep;
use crate::support::{Broker, Server, eventually_within};

const LEASE_SECONDS: &str = "3";
/// Longer than the lease, so the job completes only if the worker extends it.
const LONG_JOB_SECONDS: f64 = 3.2;

struct Worker {
    process: Child,
    log: PathBuf,
}

impl Worker {
    /// Starts `examples/<name>` on a queue of that name, which has a failing, a long and a short job.
    fn start(interpreter: &Path, name: &str, broker: &Broker) -> Worker {
        let mut client = broker.plain_client();
        let configuration = json!({"queue": name, "options": {"retryLimit": 1}});
        client.post("/api/v1/configure", &configuration).expect(200);
        let items = json!([
            {"queue": name, "transactionId": "bad", "payload": {"fail": true}},
            {"queue": name, "transactionId": "long", "payload": {"seconds": LONG_JOB_SECONDS}},
            {"queue": name, "transactionId": "next", "payload": {}},
        ]);
        client.post("/api/v1/push", &json!({"items": items})).expect(201);

        fs::create_dir_all(broker.data_dir()).unwrap();
        let log = broker.data_dir().join(format!("{name}.log"));
        let process = Command::new(interpreter)
            .arg(Path::new(env!("CARGO_MANIFEST_DIR")).join("examples").join(name))
            .args([broker.url().as_str(), name, LEASE_SECONDS])
            .env("no_proxy", "*")
            .stdout(File::create(&log).unwrap())
            .spawn()
            .expect("`bash tests/all.sh` installs the interpreters");
        Worker { process, log }
    }

    fn output(&self) -> String {
        fs::read_to_string(&self.log).unwrap()
    }

    #[track_caller]
    fn wait_for(&self, text: &str) {
        eventually_within(WAIT_TIMEOUT, text, || self.output().contains(text));
    }
}

impl Drop for Worker {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

#[test]
#[ignore = "needs python, node"]
fn workers_retry_extend_leases_and_stop_after_the_current_job() {
    let fixture = Fixture::start();
    let broker = &fixture.broker;
    let pause_pops = |enabled: bool| {
        let body = json!({"enabled": enabled});
        broker.plain_client().post("/api/v1/system/maintenance/pop", &body).expect(200);
    };
    pause_pops(true);
    let mut workers = [
        Worker::start(&python(), "worker.py", broker),
        Worker::start(&node(), "worker.mjs", broker),
    ];
    for worker in &workers {
        worker.wait_for("retrying: 429");
    }
    pause_pops(false);

    let mut running: Vec<&Worker> = workers.iter().collect();
    eventually_within(WAIT_TIMEOUT, "the long jobs start", || {
        running.retain(|worker| {
            let has_started = worker.output().contains("long: started");
            if has_started {
                // From a supervisor, and again from a launcher.
                for _ in 0..2 {
                    kill_process(Pid::from_child(&worker.process), Signal::TERM).unwrap();
                    sleep(Duration::from_millis(50));
                }
            }
            !has_started
        });
        running.is_empty()
    });

    for worker in &mut workers {
        worker.wait_for("stopped");
        assert!(worker.process.wait().unwrap().success());
        let output = worker.output();
        let events: Vec<&str> = output.lines().filter(|line| is_job_event(line)).collect();
        let expected = [
            "bad: started",
            "bad: failed",
            "bad: started",
            "bad: dead-lettered",
            "long: started",
            "long: completed",
            "stopped",
        ];
        assert_eq!(events, expected, "{output}");
    }
}

#[test]
#[ignore = "slow; needs python, node"]
fn workers_ack_after_an_outage_that_is_longer_than_their_lease() {
    let database = Server::start().database();
    let broker = &durable_broker(&database).start();
    wait_until_connected(broker);
    for (interpreter, name) in [(python(), "worker.py"), (node(), "worker.mjs")] {
        let worker = Worker::start(&interpreter, name, broker);
        worker.wait_for("long: started");
        database.server().stop_immediately();
        sleep(Duration::from_secs(9));
        database.server().restart();
        worker.wait_for("next: completed");
        assert_eq!(worker.output().matches("long: started").count(), 1, "{}", worker.output());
    }
}

fn is_job_event(line: &str) -> bool {
    !line.starts_with("retrying") && !line.starts_with("cannot extend")
}
