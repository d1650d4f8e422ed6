//! Health and metrics while the database's disk is full, using a small tmpfs.

use std::fs;

use serde_json::json;

use crate::durable::fixture::{
    WAIT_TIMEOUT, durable_broker, wait_until_connected, wait_until_drained,
};
use crate::support::data_dir::{DataDir, connect, show};
use crate::support::{
    Broker, BrokerBuilder, Database, Response, Server, eventually_within, wait_until_formed,
};

fn reports_full_disk(broker: &Broker) -> bool {
    let health = broker.plain_client().get("/health").json();
    health["status"] == "degraded" && health["reason"].to_string().contains("disk is full")
}

/// Waits for commits of the idle leader, which need no new space.
fn wait_for_checkpoints(database: &Database, count: usize) {
    let mut session = database.client();
    let mut checkpoint_us = || -> i64 {
        session.query_one("SELECT max(engine_us) FROM queen.engine_state", &[]).unwrap().get(0)
    };
    for _ in 0..count {
        let previous_us = checkpoint_us();
        eventually_within(WAIT_TIMEOUT, "a checkpoint", || checkpoint_us() > previous_us);
    }
}

#[test]
#[ignore = "slow; needs mount"]
fn health_is_degraded_until_there_is_space() {
    let mut data_dir = DataDir::empty();
    data_dir.mount("160m");
    data_dir.copy_template_cluster();
    let server = Server::start_in(data_dir, &[]);
    let database = server.database();
    let broker = durable_broker(&database).start();
    wait_until_connected(&broker);
    let follower = durable_broker(&database).start();
    wait_until_formed(&[&broker, &follower]);
    wait_until_connected(&follower);
    // Unlike a push, this is not spooled and retried.
    let write = |broker: &Broker| {
        let put = json!({"op": "put", "ns": "n", "key": "k", "value": 1, "ttlSeconds": 600});
        broker.plain_client().post("/api/v1/kv", &json!({"operations": [put]})).status
    };
    assert_eq!(broker.plain_client().get("/api/v1/kv/n/k").status, 200);

    let filler = server.data_dir().fill();
    assert_eq!(write(&broker), 503);
    // The first probe is due after three of them.
    wait_for_checkpoints(&database, 5);
    assert!(reports_full_disk(&broker));
    assert!(reports_full_disk(&follower));
    assert_eq!(broker.sample("queen_degraded"), 1.0);
    let push = json!({"items": [{"queue": "q"}]});
    assert_eq!(
        broker.plain_client().post("/api/v1/push", &push).expect(201)[0]["status"],
        "buffered"
    );

    fs::remove_file(filler).unwrap();
    wait_until_drained(&broker);
    wait_until_connected(&follower);
    assert_eq!(write(&follower), 200);
    broker.plain_client().get("/api/v1/pop/queue/q").expect(200);
}

#[test]
fn embedded_database_and_spool_report_their_space() {
    let data_dir = DataDir::with_cluster();
    let builder =
        BrokerBuilder::any().set("QUEEN_DURABLE", "on").set("QUEEN_ALLOW_FSYNC_OFF", "on");
    let broker = builder.set("QUEEN_DATA_DIR", data_dir.data().display()).start();
    eventually_within(WAIT_TIMEOUT, "the database is sampled", || {
        broker.metrics().contains("\nqueen_database_size_bytes ")
    });
    assert!(broker.sample("queen_database_size_bytes") > 1e6);
    let disk = rustix::fs::statvfs(data_dir.data()).unwrap();
    for directory in ["database", "spool"] {
        let sample = |name| broker.sample(&format!("{name}{{directory=\"{directory}\"}}"));
        let size_bytes = sample("queen_disk_size_bytes");
        assert_eq!(size_bytes, (disk.f_blocks * disk.f_frsize) as f64);
        assert!((1.0..size_bytes).contains(&sample("queen_disk_free_bytes")));
    }
    broker.terminate();
}

pub(super) fn embedded_broker(data_dir: &DataDir) -> Broker {
    let builder =
        BrokerBuilder::any().set("QUEEN_DURABLE", "on").set("QUEEN_ALLOW_FSYNC_OFF", "on");
    builder.set("RETENTION_INTERVAL", 100).set("QUEEN_DATA_DIR", data_dir.data().display()).start()
}

/// Pushes 1 MB to the queue `bulk`, and a message to `kept`, which keeps the table from shrinking.
fn push_megabyte(broker: &Broker) -> Response {
    let item = |queue, bytes| json!({"queue": queue, "payload": "x".repeat(bytes)});
    let items = [item("bulk", 1_000_000), item("kept", 10_000)];
    broker.plain_client().post("/api/v1/push", &json!({"items": items}))
}

fn delete_bulk(broker: &Broker) {
    eventually_within(WAIT_TIMEOUT, "the queue is deleted", || {
        broker.plain_client().delete("/api/v1/resources/queues/bulk").status == 200
    });
}

#[test]
#[ignore = "slow; needs mount"]
fn deleting_a_queue_recovers_a_full_embedded_database() {
    let mut data_dir = DataDir::empty();
    data_dir.mount("250m");
    data_dir.copy_template_cluster();
    let mut broker = embedded_broker(&data_dir);
    let mut accepted = 0;
    for round in 0..3 {
        wait_until_connected(&broker);
        // From here on, too much stays for the table to be rewritten.
        for _ in 0..if round == 1 { 30 } else { 0 } {
            let push = json!({"items": [{"queue": "archive", "payload": "x".repeat(1_000_000)}]});
            eventually_within(WAIT_TIMEOUT, "a push is accepted", || {
                broker.plain_client().post("/api/v1/push", &push).status == 201
            });
        }
        let (before, mut warned_at) = (accepted, None);
        while !reports_full_disk(&broker) || accepted < before + 30 {
            eventually_within(WAIT_TIMEOUT, "a push is accepted, or the disk is full", || {
                let is_accepted = push_megabyte(&broker).status == 201;
                accepted += usize::from(is_accepted);
                is_accepted || (accepted >= before + 30 && reports_full_disk(&broker))
            });
            let items = broker.plain_client().get("/api/v1/activity/attention").json();
            warned_at =
                warned_at.or(items.to_string().contains("low_disk_space").then_some(accepted));
        }
        assert!(
            round > 0 || warned_at.is_some_and(|at| at + 5 < accepted),
            "{warned_at:?} of {accepted}"
        );
        if round == 1 {
            broker.terminate();
            broker = embedded_broker(&data_dir);
        }
        delete_bulk(&broker);
    }
    wait_until_drained(&broker);
    let popped = broker.plain_client().get("/api/v1/pop/queue/kept?batch=1000").expect(200);
    assert_eq!(popped["messages"].as_array().unwrap().len(), accepted);
    broker.terminate();
}

#[test]
#[ignore = "needs mount"]
fn reserve_file_lets_the_database_start_on_a_disk_that_another_program_has_filled() {
    let mut data_dir = DataDir::empty();
    data_dir.mount("160m");
    data_dir.copy_template_cluster();
    let broker = embedded_broker(&data_dir);
    wait_until_connected(&broker);
    push_megabyte(&broker).expect(201);
    broker.terminate();

    let filler = data_dir.fill();
    let broker = embedded_broker(&data_dir);
    delete_bulk(&broker);
    let popped = broker.plain_client().get("/api/v1/pop/queue/kept").expect(200);
    let message = &popped["messages"][0];
    let ack = |status| {
        let body = json!({"transactionId": message["transactionId"], "partitionId": message["partitionId"], "status": status});
        broker.plain_client().post("/api/v1/ack", &body).status
    };
    // A dead letter is a copy of its message.
    assert_eq!(["dlq", "completed"].map(ack), [429, 200]);
    let error = push_megabyte(&broker).expect(503);
    assert!(error["error"].to_string().contains("delete queues"), "{error}");
    fs::remove_file(filler).unwrap();
    eventually_within(WAIT_TIMEOUT, "a push is accepted", || push_megabyte(&broker).status == 201);
    assert!(data_dir.data().join("reserve").exists());
    broker.terminate();
}

#[test]
#[ignore = "needs mount"]
fn wal_size_follows_the_free_space_in_both_directions() {
    let mut data_dir = DataDir::empty();
    data_dir.mount("200m");
    data_dir.copy_template_cluster();
    let broker = embedded_broker(&data_dir);
    wait_until_connected(&broker);
    let mut session = connect(&queen_postgres::address_in(data_dir.data()).unwrap());
    assert_eq!(show(&mut session, "max_wal_size"), "32MB");
    for (disk_size, wal_size) in [("40g", "4GB"), ("250m", "32MB"), ("40g", "4GB")] {
        data_dir.resize(disk_size);
        eventually_within(WAIT_TIMEOUT, &format!("max_wal_size is {wal_size}"), || {
            show(&mut session, "max_wal_size") == wal_size
        });
    }
    broker.terminate();
}
