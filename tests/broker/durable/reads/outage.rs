//! Read routes during a database outage, during shutdown and without a database.

use serde_json::json;

use crate::durable::fixture::WAIT_TIMEOUT;
use crate::support::{BrokerBuilder, Database, Server, eventually, eventually_within};

#[test]
fn reads_recover_after_outage() {
    let database = Server::start().database();
    let plan = BrokerBuilder::any().set("QUEEN_DURABLE", "on");
    let broker = plan.set("DATABASE_URL", database.url()).start();
    let get = |path: &str| broker.plain_client().get(&format!("/api/v1/{path}"));
    eventually("reads succeed", || get("resources/queues").status == 200);
    database.server().stop();
    eventually("reads fail", || get("resources/queues").status == 503);
    let rejected = get("resources/overview");
    rejected.assert_error(503, "durable_unavailable");
    assert_eq!(rejected.header("retry-after"), Some("1"));
    eventually("the broker detects the outage", || {
        get("status/buffers").expect(200)["dbHealthy"] == false
    });
    database.server().restart();
    eventually("reads succeed again", || get("resources/queues").status == 200);
    eventually("the broker reconnects", || get("status/buffers").expect(200)["dbHealthy"] == true);
}

/// Runs `interrupt` while the queues are being watched.
fn check_unknown_queues_are_not_zero(interrupt: fn(&Server), restore: fn(&Server)) {
    let database = Server::start().database();
    let plan = BrokerBuilder::any().set("QUEEN_DURABLE", "on");
    let broker = plan.set("DATABASE_URL", database.url()).start();
    let get = |path: &str| broker.plain_client().get(&format!("/api/v1/{path}"));
    let push = json!({"items": [{"queue": "q", "payload": 1}]});
    eventually("a push is stored", || {
        broker.plain_client().post("/api/v1/push", &push).status == 201
    });
    let lag = r#"queen_queue_lag{class="durable""#;
    let is_complete = || {
        let response = get("activity/queues?class=durable");
        let metrics = get("system/metrics").text();
        response.status == 200
            && response.expect(200)["total"] == 1
            && metrics.contains(&format!("{lag},queue=\"q\"}} 1\n"))
            && metrics.contains("queen_queue_samples_missing 0\n")
    };
    eventually("the queue is sampled", is_complete);

    interrupt(database.server());
    eventually_within(WAIT_TIMEOUT, "the listing fails", || {
        let response = get("activity/queues?class=durable");
        if response.status != 503 {
            let list = response.expect(200);
            assert!(list["total"] == 1 || list["sampledAt"].is_null(), "{list}");
        }
        response.status == 503
    });
    eventually("the responses say that durable queues are missing", || {
        let list = get("activity/queues").expect(200);
        let metrics = get("system/metrics").text();
        list["durableUnavailable"] == true
            && list["sampledAt"].is_null()
            && get("activity/attention").text().contains("durable queues could not be read")
            && metrics.contains("queen_queue_samples_missing 1\n")
            && !metrics.contains(lag)
    });
    assert!(get("activity/queues?class=ephemeral").expect(200)["sampledAt"].is_string());
    restore(database.server());
    eventually_within(WAIT_TIMEOUT, "the queue is sampled again", is_complete);
}

#[test]
fn queues_are_unknown_while_the_database_is_down() {
    check_unknown_queues_are_not_zero(Server::stop, Server::restart);
}

#[test]
#[ignore = "slow"]
fn queues_are_unknown_while_the_database_hangs() {
    check_unknown_queues_are_not_zero(Server::hang, Server::resume);
}

#[test]
fn waiting_fetch_ends_on_shutdown() {
    let database = Database::create();
    let plan = BrokerBuilder::any().set("QUEEN_DURABLE", "on");
    let broker = plan.set("DATABASE_URL", database.url()).start();
    let push = json!({"items": [{"queue": "q", "partition": "p", "payload": 1}]});
    eventually("a push is stored", || {
        broker.plain_client().post("/api/v1/push", &push).status == 201
    });
    let body = json!({"entries": [{"queue": "q", "partition": "p", "offset": 1}],
        "maxWaitMs": 30_000});
    let mut client = broker.plain_client();
    let probe = client.request_bytes("GET", "/livez", None);
    let fetch = client.request_bytes("POST", "/api/v1/fetch", Some(body.to_string().as_bytes()));
    // The broker reads both at once. Before that, it could close the connection as idle.
    client.send_raw(&[probe, fetch].concat());
    client.read().expect(200);
    // After this round trip the fetch is parked, or about to be.
    broker.plain_client().get("/api/v1/resources/queues").expect(200);
    broker.send_sigterm();
    let response = client.read();
    assert!([200, 503].contains(&response.status), "{}", response.text());
    broker.wait_for_exit();
}

#[test]
fn reads_are_unavailable_without_database() {
    let broker = BrokerBuilder::any().set("QUEEN_DURABLE", "off").start();
    let response = broker.plain_client().get("/api/v1/resources/queues");
    response.assert_error(503, "durable_unavailable");
    let buffers = broker.plain_client().get("/api/v1/status/buffers").expect(200);
    assert_eq!(buffers["worker"], "off");
    let list = broker.plain_client().get("/api/v1/activity/queues?class=durable").expect(200);
    assert_eq!(list["total"], 0);
}
