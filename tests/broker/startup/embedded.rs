//! End-to-end tests of a broker that manages its own embedded PostgreSQL server.

use std::fs;
use std::process::Command;
use std::time::Duration;

use queen_postgres::address_in;
use rustix::process::Signal;
use serde_json::json;

use crate::catalog::fixtures::{
    WAIT_TIMEOUT, assert_serves, assert_unavailable, configure, declare, delete, durable,
    embedded_broker, has_option, health, wait_until_connected, wait_until_degraded,
    wait_until_stored,
};
use crate::support::broker::free_port;
use crate::support::data_dir::{DataDir, connect, is_alive, signal, wait_for_process_exit};
use crate::support::poll::eventually_within;
use crate::support::{Broker, BrokerBuilder, Database, eventually};

const INITDB_TIMEOUT: Duration = Duration::from_secs(120);

/// Copies in the template cluster and turns `fsync` back on, as the broker requires.
pub(crate) fn with_fsync_cluster(data_dir: DataDir) -> DataDir {
    data_dir.copy_template_cluster();
    let conf = data_dir.cluster().join("postgresql.conf");
    let text = fs::read_to_string(&conf).expect("access postgresql.conf");
    fs::write(&conf, format!("{text}\nfsync = on\n")).expect("access postgresql.conf");
    data_dir
}

/// Starts a broker that must create its cluster first, which `start` does not allow time for. Tests
/// that can use any cluster copy the template instead.
#[track_caller]
pub(crate) fn start_with_initdb(builder: &BrokerBuilder) -> Broker {
    let broker = builder.spawn();
    eventually_within(INITDB_TIMEOUT, "the broker comes up", || {
        assert!(broker.is_running(), "{}", broker.output());
        broker.is_healthy()
    });
    broker
}

fn data_dir() -> DataDir {
    with_fsync_cluster(DataDir::in_memory("data"))
}

#[track_caller]
fn postmaster(data_dir: &DataDir) -> u32 {
    data_dir.postmaster().expect("the server runs")
}

/// Sends SIGTERM and asserts that both broker and server exit. A broker that exceeds its time limit
/// exits with an error.
#[track_caller]
fn assert_stops(broker: &Broker, data_dir: &DataDir) {
    let pid = postmaster(data_dir);
    broker.terminate();
    assert!(!is_alive(pid), "the server is stopped with the broker");
}

#[test]
fn first_start_creates_cluster_and_logs_progress() {
    let data_dir = DataDir::in_memory("a folder with spaces/and one more");
    let broker = start_with_initdb(&embedded_broker(&data_dir));
    wait_until_connected(&broker);
    for step in ["creating an embedded PostgreSQL", "starting PostgreSQL"] {
        broker.wait_for_log(step);
    }
    let queue = broker.queue("private");
    declare(&queue, json!({"maxLength": 7}));
    let name = queue.name.clone();
    assert_stops(&broker, &data_dir);
    let broker = broker.restart();
    assert!(has_option(&broker.queue_named(&name), "maxLength", 7));
    assert_stops(&broker, &data_dir);
}

#[test]
fn data_dir_supports_long_and_unusual_paths() {
    let long = "a folder with a rather long name".repeat(5);
    let data_dir = with_fsync_cluster(DataDir::in_memory(&format!("{long}/it's \"mine\" \u{e9}")));
    let broker = embedded_broker(&data_dir).start();
    wait_until_connected(&broker);
    declare(&broker.queue("private"), json!({}));
    assert_stops(&broker, &data_dir);
}

#[test]
fn orphaned_server_is_adopted() {
    let data_dir = data_dir();
    let broker = embedded_broker(&data_dir).start();
    let queue = broker.queue("kept");
    declare(&queue, json!({"maxLength": 7}));
    let name = queue.name.clone();
    let pid = postmaster(&data_dir);
    broker.kill();
    assert!(is_alive(pid));
    let broker = broker.restart();
    assert_eq!(postmaster(&data_dir), pid);
    assert!(has_option(&broker.queue_named(&name), "maxLength", 7));
    assert_stops(&broker, &data_dir);
}

#[test]
fn broker_and_server_may_be_killed_in_either_order() {
    let data_dir = data_dir();
    let broker = embedded_broker(&data_dir).start();
    let queue = broker.queue("kept");
    declare(&queue, json!({"maxLength": 7}));
    let name = queue.name.clone();
    drop(queue);
    let pid = postmaster(&data_dir);
    broker.kill();
    signal(pid, Signal::KILL);
    wait_for_process_exit(pid);
    let broker = broker.restart();
    let queue = broker.queue_named(&name);
    assert!(has_option(&queue, "maxLength", 7));
    declare(&queue, json!({"maxLength": 8}));
    drop(queue);
    let pid = postmaster(&data_dir);
    signal(pid, Signal::KILL);
    wait_for_process_exit(pid);
    broker.kill();
    let broker = broker.restart();
    assert!(has_option(&broker.queue_named(&name), "maxLength", 8));
    assert_stops(&broker, &data_dir);
}

#[test]
fn killed_server_is_restarted() {
    let data_dir = data_dir();
    let broker = embedded_broker(&data_dir).start();
    let queue = broker.queue("kept");
    declare(&queue, json!({"maxLength": 7}));
    crate::catalog::traffic::with_traffic(&broker, &queue.name, || {
        let pid = postmaster(&data_dir);
        signal(pid, Signal::KILL);
        wait_for_process_exit(pid);
        configure(&queue, json!({"maxLength": 8}));
        wait_until_stored(&queue, &json!({"maxLength": 9}));
        // The write may have used a backend that briefly outlived its postmaster.
        eventually("another server runs", || data_dir.postmaster().is_some_and(|now| now != pid));
        wait_until_connected(&broker);
    });
    assert_stops(&broker, &data_dir);
}

/// Runs `remove`, and then ends the broker's database connections. Asserts that it reconnects, and
/// keeps the pushes from before, between and after.
fn assert_reconnects_after(broker: &Broker, data_dir: &DataDir, remove: impl FnOnce()) {
    let push = |id: u32| {
        let items = json!({"items": [{"queue": "orders", "payload": id}]});
        broker.plain_client().post("/api/v1/push", &items).expect(201);
    };
    wait_until_connected(broker);
    let mut session = connect(&address_in(data_dir.data()).expect("server address"));
    push(1);
    remove();
    push(2);
    let backends = "SELECT pid FROM pg_stat_activity
                    WHERE backend_type = 'client backend' AND pid <> pg_backend_pid()";
    for row in session.query(backends, &[]).expect("list the backends") {
        let pid = row.get::<_, i32>(0).cast_unsigned();
        signal(pid, Signal::TERM);
        wait_for_process_exit(pid);
    }
    push(3);
    eventually_within(WAIT_TIMEOUT, "the spool is replayed, and listings work", || {
        let health = health(broker);
        health["status"] == "healthy"
            && health.get("buffered").is_none()
            && broker.plain_client().get("/api/v1/resources/queues").status == 200
    });
    let popped = broker.plain_client().get("/api/v1/pop/queue/orders?batch=10").expect(200);
    let messages = popped["messages"].as_array().expect("messages");
    assert_eq!(Vec::from_iter(messages.iter().map(|message| &message["data"])), [1, 2, 3]);
    // `queen backup` finds the server in this way.
    connect(&address_in(data_dir.data()).expect("server address"));
}

#[test]
fn reconnection_restarts_a_server_whose_socket_was_removed() {
    let data_dir = data_dir();
    let broker = embedded_broker(&data_dir).start();
    assert_reconnects_after(&broker, &data_dir, || {
        let address = address_in(data_dir.data()).expect("server address");
        fs::remove_dir_all(address.socket_dir).expect("remove socket directory");
    });
    assert_stops(&broker, &data_dir);
}

/// By default, systemd removes them at the user's last logout.
#[test]
#[ignore = "needs mount"]
fn server_survives_the_removal_of_its_ipc_objects() {
    let data_dir = with_fsync_cluster(DataDir::empty());
    let script = r#"mount -t tmpfs queen-test /dev/shm && exec "$0""#;
    let wrapper = ["unshare", "--ipc", "--mount", "sh", "-c", script];
    let broker = embedded_broker(&data_dir).wrapped_in(&wrapper).start();
    let pid = postmaster(&data_dir);
    // The host's objects must stay.
    for namespace in ["ipc", "mnt"] {
        let of = |pid| fs::read_link(format!("/proc/{pid}/ns/{namespace}")).expect("namespace");
        assert_ne!(of(pid), of(std::process::id()));
    }
    assert_reconnects_after(&broker, &data_dir, || {
        let mut remove = Command::new("nsenter");
        remove.args(["--ipc", "--mount", "--target", &pid.to_string()]);
        remove.args(["sh", "-c", "ipcrm --all && rm -f /dev/shm/PostgreSQL.*"]);
        assert!(remove.status().expect("run nsenter").success());
    });
    assert_eq!(postmaster(&data_dir), pid);
    assert_stops(&broker, &data_dir);
}

#[test]
#[ignore = "slow"]
fn slow_recovery_does_not_block_ephemeral_traffic() {
    let data_dir = data_dir();
    let broker = embedded_broker(&data_dir).start();
    let queue = broker.queue("kept");
    declare(&queue, json!({"maxLength": 7}));
    // Slow down recovery with a `restore_command` that sleeps and then fails.
    let conf = data_dir.cluster().join("postgresql.conf");
    let text = fs::read_to_string(&conf).expect("access postgresql.conf");
    let slow = format!("{text}\nrestore_command = 'sleep 3; false'\n");
    fs::write(&conf, slow).expect("access postgresql.conf");
    fs::write(data_dir.cluster().join("recovery.signal"), "").expect("write recovery.signal");
    crate::catalog::traffic::with_traffic(&broker, &queue.name, || {
        let pid = postmaster(&data_dir);
        signal(pid, Signal::KILL);
        wait_for_process_exit(pid);
        wait_until_degraded(&broker);
        assert_unavailable(&configure(&queue, json!({"maxLength": 8})));
        assert_unavailable(&delete(&queue));
        wait_until_stored(&queue, &json!({"maxLength": 9}));
        wait_until_connected(&broker);
    });
    assert_stops(&broker, &data_dir);
}

#[test]
fn spool_is_replayed_after_broker_kill() {
    let data_dir = data_dir();
    let mut broker = embedded_broker(&data_dir).start();
    wait_until_connected(&broker);
    let push = |broker: &Broker, id: u32| {
        let items = json!({"items": [{"queue": "orders", "payload": id}]});
        let pushed = broker.plain_client().post("/api/v1/push", &items);
        pushed.expect(201)[0]["status"].clone()
    };
    assert_eq!(push(&broker, 1), "queued");
    let pid = postmaster(&data_dir);
    let server_pids = || {
        let children = crate::support::data_dir::children_of(pid);
        children.into_iter().chain([pid]).collect::<Vec<u32>>()
    };
    server_pids().into_iter().for_each(|pid| signal(pid, Signal::STOP));
    assert_eq!(push(&broker, 2), "buffered");
    broker.kill();
    server_pids().into_iter().for_each(|pid| signal(pid, Signal::CONT));
    broker = broker.restart();
    eventually_within(WAIT_TIMEOUT, "the spool is replayed", || {
        let health = health(&broker);
        health["database"] == "connected" && health.get("buffered").is_none()
    });
    let target = "/api/v1/pop/queue/orders?consumerGroup=g&subscriptionMode=all&batch=10";
    let popped = broker.plain_client().get(target).expect(200);
    let messages = popped["messages"].as_array().expect("messages");
    let payloads: Vec<_> = messages.iter().map(|message| &message["data"]).collect();
    assert_eq!(payloads, [1, 2]);
    assert_stops(&broker, &data_dir);
}

#[test]
#[ignore = "slow"]
fn hung_server_does_not_block_shutdown() {
    let data_dir = data_dir();
    let broker = embedded_broker(&data_dir).start();
    let queue = broker.queue("kept");
    declare(&queue, json!({"maxLength": 7}));
    let pid = postmaster(&data_dir);
    let server_pids = || {
        let children = crate::support::data_dir::children_of(pid);
        children.into_iter().chain([pid]).collect::<Vec<u32>>()
    };
    server_pids().into_iter().for_each(|pid| signal(pid, Signal::STOP));
    configure(&queue, json!({"maxLength": 8}));
    wait_until_degraded(&broker);
    assert_serves(&broker.queue("served"));
    server_pids().into_iter().for_each(|pid| signal(pid, Signal::CONT));
    wait_until_stored(&queue, &json!({"maxLength": 9}));
    wait_until_connected(&broker);
    server_pids().into_iter().for_each(|pid| signal(pid, Signal::STOP));
    assert_stops(&broker, &data_dir);
}

#[test]
fn locked_data_dir_error_names_holder() {
    let data_dir = data_dir();
    // A spool left by an outage is locked too, but must not produce a second error.
    fs::create_dir(data_dir.data().join("spool")).expect("access directory");
    let broker = embedded_broker(&data_dir).start();
    let failure = embedded_broker(&data_dir).start_expecting_failure(free_port());
    let status = failure.status.and_then(|status| status.code());
    assert_eq!(status, Some(73), "{failure:?}");
    let holder = broker.pid().to_string();
    assert!(failure.output.contains(&holder), "{failure:?}");
    let dir = data_dir.data().display().to_string();
    assert!(failure.output.contains(&dir), "{failure:?}");
    assert!(!failure.output.contains("spool"), "{failure:?}");
    wait_until_connected(&broker);
    declare(&broker.queue("undisturbed"), json!({}));
    assert_stops(&broker, &data_dir);
}

#[test]
fn durable_off_creates_no_data_dir() {
    let data_dir = DataDir::empty();
    let broker = embedded_broker(&data_dir).set("QUEEN_DURABLE", "off").start();
    assert_eq!(health(&broker)["database"], "off");
    let body = broker.queue("volatile").configure(json!({}));
    assert_eq!(body["durable"], false, "{body}");
    assert!(!data_dir.data().exists());
    broker.terminate();
}

#[test]
fn invalid_pg_bin_fails_startup() {
    let data_dir = DataDir::empty();
    let builder: BrokerBuilder =
        embedded_broker(&data_dir).set("QUEEN_PG_BIN", data_dir.root().join("nowhere").display());
    let failure = builder.start_expecting_failure(free_port());
    let status = failure.status.and_then(|status| status.code());
    assert_eq!(status, Some(78), "{failure:?}");
    assert!(failure.output.contains("QUEEN_PG_BIN"), "{failure:?}");
}

#[test]
fn server_start_failure_reports_degraded() {
    let data_dir = data_dir();
    let conf = data_dir.cluster().join("postgresql.conf");
    let text = fs::read_to_string(&conf).expect("access postgresql.conf");
    fs::write(&conf, format!("{text}\nno_such_setting = 1\n")).expect("access postgresql.conf");
    let broker = embedded_broker(&data_dir).start();
    let reason = wait_until_degraded(&broker);
    assert!(reason.contains("no_such_setting"), "{reason}");
    assert_serves(&broker.queue("served"));
    fs::write(&conf, text).expect("access postgresql.conf");
    wait_until_connected(&broker);
    declare(&broker.queue("recovered"), json!({}));
    assert_stops(&broker, &data_dir);
}

#[test]
fn database_url_disables_embedded_server() {
    let database = Database::create();
    let data_dir = DataDir::empty();
    let builder = durable().set("QUEEN_DATA_DIR", data_dir.data().display());
    let broker = builder.set("DATABASE_URL", database.url()).start();
    wait_until_connected(&broker);
    assert!(!data_dir.cluster().exists());
}
