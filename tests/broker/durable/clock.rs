//! Deadlines hold when the database server's clock is wrong, and the broker reports that it is.

use std::time::{Duration, Instant};

use serde_json::{Value, json};

use crate::durable::fixture::{WAIT_TIMEOUT, durable_broker, wait_until_connected};
use crate::support::{Broker, Cluster, Database, eventually_within, wait_until_formed};

/// Replaces the only function through which the engine reads the server's clock.
pub(super) fn set_database_clock(database: &Database, offset: &str) {
    database.execute(&format!(
        "CREATE OR REPLACE FUNCTION queen.unix_us(moment timestamptz) RETURNS bigint LANGUAGE sql STABLE
         AS $$ SELECT (extract(epoch FROM moment + interval '{offset}') * 1000000)::bigint $$"
    ));
}

/// Starts a 2 s lease or delay, restarts the broker, and waits for the message.
fn assert_ends_on_time(option: &str, first_pop_status: u16) {
    for while_stopped in [false, true] {
        let database = Database::create();
        let broker = durable_broker(&database).start();
        wait_until_connected(&broker);
        let mut client = broker.plain_client();
        client
            .post("/api/v1/configure", &json!({"queue": "q", "options": {option: 2}}))
            .expect(200);
        if !while_stopped {
            set_database_clock(&database, "-1 hour");
        }
        let started = Instant::now();
        client.post("/api/v1/push", &json!({"items": [{"queue": "q"}]})).expect(201);
        assert_eq!(client.get("/api/v1/pop/queue/q").status, first_pop_status);

        broker.kill();
        if while_stopped {
            set_database_clock(&database, "-1 hour");
        }
        let broker = broker.restart();
        eventually_within(WAIT_TIMEOUT, "the message becomes available", || {
            broker.plain_client().get("/api/v1/pop/queue/q").status == 200
        });
        assert!(started.elapsed() > Duration::from_millis(1_900), "{option} ended early");
    }
}

#[test]
fn lease_expires_on_time() {
    assert_ends_on_time("leaseTime", 200);
}

#[test]
fn delay_ends_on_time() {
    assert_ends_on_time("delayedProcessing", 204);
}

/// Waits for the 200 that shows that the broker has a term.
#[track_caller]
fn post(broker: &Broker, path: &str, body: Value) -> Value {
    let mut response = Value::Null;
    eventually_within(WAIT_TIMEOUT, path, || {
        let attempt = broker.plain_client().post(&format!("/api/v1/{path}"), &body);
        response = attempt.json();
        attempt.status < 300
    });
    response
}

fn acquire(broker: &Broker, owner: &str) -> bool {
    let acquire = json!({"op": "acquire", "name": "job", "owner": owner, "ttlSeconds": 1_800});
    post(broker, "locks", json!({"operations": [acquire]}))["results"][0]["acquired"] == true
}

/// Takes a lock and schedules a timer, each for 30 minutes.
fn start_deadlines(broker: &Broker) {
    assert!(acquire(broker, "ada"));
    let timer = json!({"op": "schedule", "queue": "t", "timerKey": "k", "delayMs": 1_800_000, "txn": "t", "payload": ""});
    post(broker, "timers", json!([timer]));
}

#[track_caller]
fn assert_deadlines_are_pending(broker: &Broker) {
    assert!(!acquire(broker, "bob"), "the lock has a second holder");
    let lock = broker.plain_client().get("/api/v1/kv/queen-locks/job%230").expect(200);
    let timer = broker.plain_client().get("/api/v1/timers/t/k").expect(200);
    for deadline in [&lock["expiresAt"], &timer["deliverAt"]] {
        assert!((1_500..=1_800).contains(&seconds_until(deadline)), "{deadline}");
    }
}

fn seconds_until(time: &Value) -> i64 {
    let time: jiff::Timestamp = time.as_str().expect("a time").parse().unwrap();
    time.duration_since(jiff::Timestamp::now()).as_secs()
}

/// Waits until health and the log report a disagreement, and checks that it is about an hour.
#[track_caller]
fn assert_reports_hour_ahead(broker: &Broker, clock: &str, subject: &str) {
    eventually_within(WAIT_TIMEOUT, subject, || {
        let health = broker.plain_client().get("/health").json();
        health["status"] == "degraded"
            && health["reason"].to_string().contains(subject)
            && broker.output().contains(subject)
    });
    let offset_s = broker.sample(&format!("queen_clock_offset_seconds{{clock=\"{clock}\"}}"));
    assert!((3_500.0..3_601.0).contains(&offset_s), "{offset_s}");
}

#[test]
fn database_clock_that_is_ahead_ends_nothing_early() {
    let Cluster { brokers: [leader, follower], database } = Cluster::start();
    start_deadlines(&leader);

    // Until the next checkpoint, the stored time predates the change of the clock.
    leader.while_stopped(|| {
        set_database_clock(&database, "1 hour");
        let sql = "SELECT queen.now_us() <= extract(epoch FROM clock_timestamp()) * 1000000";
        let is_in_the_past: bool = database.client().query_one(sql, &[]).unwrap().get(0);
        assert!(is_in_the_past, "retention and listings would see a later time");
    });
    for broker in [&leader, &follower] {
        assert_reports_hour_ahead(broker, "database", "the database's clock is");
    }
    leader.terminate();
    wait_until_formed(&[&follower]);
    assert_deadlines_are_pending(&follower);

    set_database_clock(&database, "0");
    wait_until_connected(&follower);
    assert_deadlines_are_pending(&follower);
}

#[test]
fn stored_offset_is_reported_and_can_be_rewound() {
    let database = Database::create();
    let broker = durable_broker(&database).start();
    wait_until_connected(&broker);
    broker.terminate();
    database.execute("UPDATE queen.engine_state SET engine_us = engine_us + 3600000000");
    let broker = broker.restart();
    assert_reports_hour_ahead(&broker, "engine", "engine time is");

    start_deadlines(&broker);
    for (queue, options) in [
        ("delayed", json!({"delayedProcessing": 1})),
        ("leased", json!({"leaseTime": 2})),
        ("ttl", json!({"ttlMs": 600_000})),
        // This change stores which messages have expired so far.
        ("ttl", json!({"ttlMs": 900_000})),
    ] {
        post(&broker, "configure", json!({"queue": queue, "options": options}));
    }
    let push = |broker: &Broker, queue: &str| {
        let items = ["a".to_owned(), "b".repeat(70_000)]
            .map(|payload| json!({"queue": queue, "payload": payload}));
        post(broker, "push", json!({"items": items}));
    };
    let pop = |broker: &Broker, queue: &str| {
        broker.plain_client().get(&format!("/api/v1/pop/queue/{queue}?batch=2"))
    };
    push(&broker, "delayed");
    push(&broker, "leased");
    pop(&broker, "leased").expect(200);
    let rewind = || database.client().batch_execute("SELECT queen.rewind_time()");
    assert!(format!("{:?}", rewind()).contains("stop all brokers"));
    broker.terminate();
    eventually_within(WAIT_TIMEOUT, "the broker's sessions end", || rewind().is_ok());

    let broker = broker.restart();
    wait_until_connected(&broker);
    assert_deadlines_are_pending(&broker);
    push(&broker, "ttl");
    for queue in ["delayed", "leased", "ttl"] {
        eventually_within(WAIT_TIMEOUT, queue, || {
            let response = pop(&broker, queue);
            if response.status == 200 {
                let last = &response.json()["messages"][1];
                assert_eq!(last["data"], "b".repeat(70_000));
                assert!((-300..=0).contains(&seconds_until(&last["createdAt"])));
            }
            response.status == 200
        });
    }
}
