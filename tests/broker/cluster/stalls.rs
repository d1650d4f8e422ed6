//! A log that nobody reads, threads that stop running, and heartbeats that fail.

use std::fs::File;
use std::io::{Read, Write};
use std::os::unix::fs::OpenOptionsExt;

use nix::sys::ptrace;
use rustix::fs::{CWD, Mode, OFlags, mkfifoat};

use super::*;
use crate::support::data_dir::DataDir;
use crate::support::eventually;

/// Returns a full pipe, and makes it the standard error of `plan`.
fn with_full_log(plan: BrokerBuilder, dir: &DataDir) -> (BrokerBuilder, File) {
    let path = dir.root().join("log");
    mkfifoat(CWD, &path, Mode::RWXU).unwrap();
    let flags = OFlags::NONBLOCK.bits() as i32;
    let mut pipe = File::options().read(true).write(true).custom_flags(flags).open(&path).unwrap();
    while pipe.write(b"\n").is_ok() {}
    let script = format!(r#"exec "$0" "$@" 2>{}"#, path.display());
    (plan.wrapped_in(&["/bin/sh", "-c", &script]), pipe)
}

fn read_until(pipe: &mut File, text: &str) {
    let mut log = Vec::new();
    eventually(text, || {
        let _ = pipe.read_to_end(&mut log);
        String::from_utf8_lossy(&log).contains(text)
    });
}

fn readiness(broker: &Broker) -> Value {
    broker.plain_client().get("/readyz").json()["status"].take()
}

#[test]
fn brokers_form_one_cluster_while_a_log_is_not_read() {
    let (dir, database) = (DataDir::empty(), Database::create());
    let plan = BrokerBuilder::any().on_database(&database);
    let (stalled, mut pipe) = with_full_log(plan.clone(), &dir);
    // Each of these unknown settings causes a long warning.
    let names = (0..12).map(|number| format!("QUEEN_{number}{}", "X".repeat(100_000)));
    let first = start_as(&names.fold(stalled, |plan, name| plan.set(&name, 1)), "leader");
    let second = start_as(&plan, "follower");
    first.wait_for_brokers(2);
    second.wait_for_brokers(2);
    for name in (0..8).map(|number| number.to_string()) {
        first.queue_named(&name).push(&[json!(1)]);
        assert_eq!(second.queue_named(&name).pop_payloads(""), [1]);
    }
    assert!(first.sample("queen_log_dropped_lines_total") >= 1.0);
    read_until(&mut pipe, "dropped log lines");

    while pipe.write(b"\n").is_ok() {}
    first.send_sigterm();
    assert_eq!(first.wait_for_exit().code(), Some(0));
}

#[test]
fn fatal_error_does_not_wait_for_the_log() {
    let dir = DataDir::empty();
    let (plan, mut pipe) = with_full_log(BrokerBuilder::any().set("QUEEN_IO", "none"), &dir);
    assert_eq!(plan.spawn().wait_for_exit().code(), Some(78));
    let _ = pipe.read_to_end(&mut Vec::new());
    assert_eq!(plan.spawn().wait_for_exit().code(), Some(78));
    read_until(&mut pipe, "invalid configuration");
}

#[test]
#[ignore = "slow"]
fn health_names_a_stalled_thread() {
    crate::support::setup::in_parallel(&["heartbeat", "catalog", "engine"], |&name| {
        let database = Database::create();
        let broker = start_as(&BrokerBuilder::any().on_database(&database), "leader");
        let thread = broker.stop_thread(name);
        wait_for_health(&broker, "status", "degraded");
        let health = health(&broker);
        assert!(
            health["stalled"] == json!([name]) && health["reason"].to_string().contains(name),
            "{health}"
        );
        assert_eq!(readiness(&broker), if name == "heartbeat" { "lapsed" } else { "ready" });
        assert_eq!(broker.sample(&format!(r#"queen_thread_stalled{{thread="{name}"}}"#)), 1.0);
        ptrace::detach(thread, None).unwrap();
        wait_for_health(&broker, "status", "healthy");
        assert_eq!(readiness(&broker), "ready");
    });
}

#[test]
fn broker_whose_heartbeats_fail_is_not_ready() {
    let database = Database::create();
    let broker = start_as(&BrokerBuilder::any().on_database(&database), "leader");
    let mut session = database.client();
    session.batch_execute("BEGIN; SELECT FROM queen.broker FOR UPDATE").unwrap();
    eventually_within(WAIT_TIMEOUT, "it is not ready", || readiness(&broker) == "lapsed");
    assert!(health(&broker)["reason"].to_string().contains("cannot renew its membership"));
    session.batch_execute("ROLLBACK").unwrap();
    eventually_within(WAIT_TIMEOUT, "it is ready", || readiness(&broker) == "ready");
}
