//! Which ephemeral state survives a restart, crash, deploy or failover. See
//! `docs/guides/ephemeral-queues.md`.

use serde_json::{Value, json};

use crate::catalog::fixtures::{
    broker_on, declare, durable, has_option, health, wait_until_connected,
};
use crate::catalog::traffic::with_traffic;
use crate::support::queue::numbers;
use crate::support::restart::{RESTART_KINDS, RestartKind, RestartScenario};
use crate::support::setup::in_parallel;
use crate::support::{Broker, Database, Queue, Server, wait_for_propagation};

const LIST: &str = "/api/v1/ephemeral/queues";

#[track_caller]
fn listed(queue: &Queue) -> Vec<Value> {
    let list = queue.get(LIST).expect(200);
    list["queues"].as_array().expect("queues").clone()
}

/// Asserts that the replacement broker has the declaration but no messages, leases or implicit
/// queues.
#[track_caller]
fn assert_only_declaration_survives(end: RestartKind) {
    let database = Database::create();
    let scenario = RestartScenario::begin(end, broker_on(&database));
    let queue = scenario.queue();
    declare(&queue, json!({"maxLength": 9}));
    // The second declaration replaces the first.
    declare(&queue, json!({"maxLength": 7, "ttlSeconds": 300}));
    queue.push(&numbers(0..3));
    let leased = queue.pop_one("group=g");
    scenario.queue().push(&numbers(0..3));
    let name = queue.name.clone();

    let next = scenario.end();
    next.wait_for_brokers(1);
    let queue = next.queue_named(&name);
    if end == RestartKind::Failover {
        // The standby may not have polled the latest declaration yet.
        wait_for_propagation(&database, &[&next]);
    }
    let rows = listed(&queue);
    assert_eq!(rows.len(), 1, "{rows:?}");
    let row = &rows[0];
    assert_eq!(row["queue"], *name);
    assert_eq!(row["tier"], "declared");
    assert_eq!(row["options"]["maxLength"], 7);
    assert_eq!(row["options"]["ttlSeconds"], 300);
    assert_eq!(row["depth"], 0);
    assert_eq!(row["bytes"], 0);
    assert_eq!(queue.pop("group=g"), []);
    let outcome = queue.settle_one(Some("g"), &leased.id, "completed");
    assert_eq!(outcome, "stale");
    queue.push(&numbers(0..7));
    let response = queue.try_push(None, &numbers(7..8));
    response.assert_error(429, "queue_full");
}

#[test]
fn clean_exit_keeps_only_declarations() {
    assert_only_declaration_survives(RestartKind::CleanExit);
}

#[test]
fn crash_keeps_only_declarations() {
    assert_only_declaration_survives(RestartKind::Crash);
}

#[test]
fn deploy_keeps_only_declarations() {
    assert_only_declaration_survives(RestartKind::Deploy);
}

#[test]
fn failover_keeps_only_declarations() {
    assert_only_declaration_survives(RestartKind::Failover);
}

#[test]
fn implicit_queues_never_survive() {
    in_parallel(&RESTART_KINDS, |&end| {
        let database = Database::create();
        let scenario = RestartScenario::begin(end, broker_on(&database));
        let queue = scenario.queue();
        queue.push(&numbers(0..3));
        let name = queue.name.clone();
        let next = scenario.end();
        next.wait_for_brokers(1);
        let queue = next.queue_named(&name);
        assert_eq!(listed(&queue), Vec::<Value>::new());
        queue.try_depth("").assert_error(404, "ephemeral_queue_not_found");
        assert_eq!(queue.pop("group=g"), []);
    });
}

#[test]
fn postgres_restart_keeps_all_state() {
    let database = Server::start().database();
    let broker = broker_on(&database).start();
    let declared = broker.queue("declared");
    declare(&declared, json!({"maxLength": 7}));
    let busy = broker.queue("busy");
    declare(&busy, json!({}));
    let implicit = broker.queue("implicit");
    let mut leased = Vec::new();
    for queue in [&declared, &implicit] {
        queue.push(&numbers(0..3));
        leased.push(queue.pop_one("group=g"));
    }
    let waited_for = broker.queue("waited-for");
    let mut parked = waited_for.park(broker.client(), "group=g");
    with_traffic(&broker, &busy.name, || {
        database.server().stop();
        crate::catalog::fixtures::wait_until_disconnected(&broker);
        database.server().restart();
        wait_until_connected(&broker);
    });
    parked.assert_waiting();
    waited_for.push(&[json!("at last")]);
    assert_eq!(parked.message().payload, "at last");
    assert!(has_option(&declared, "maxLength", 7));
    for (queue, message) in [&declared, &implicit].into_iter().zip(leased) {
        queue.ack(Some("g"), &[message]);
        assert_eq!(queue.pop_payloads("group=g&batch=10"), numbers(1..3));
    }
}

#[test]
fn deletion_survives_crash() {
    let database = Database::create();
    let broker = broker_on(&database).start();
    let queue = broker.queue("deleted");
    declare(&queue, json!({"maxLength": 7}));
    assert_eq!(queue.delete(), (true, true));
    assert_eq!(queue.delete(), (false, false));
    assert_eq!(queue.row(), None);
    broker.kill();
    let next = broker.restart();
    assert_eq!(listed(&next.queue("any")), Vec::<Value>::new());
}

#[test]
fn declarations_are_restored_per_tenant() {
    const FIRST: &str = "11111111-2222-4333-8444-555555555555";
    const SECOND: &str = "aaaaaaaa-bbbb-4ccc-8ddd-eeeeeeeeeeee";
    const TENANT_HEADER: &str = "x-queen-tenant";
    let database = Database::create();
    let broker = broker_on(&database)
        .set("QUEEN_TENANCY_HEADER", true)
        .set("QUEEN_EPHEMERAL_REQUIRE_GRANT", false)
        .start();
    let queue_of =
        |broker: &Broker, tenant| broker.queue_named("same").with_header(TENANT_HEADER, tenant);
    declare(&queue_of(&broker, FIRST), json!({"maxLength": 7}));
    declare(&queue_of(&broker, SECOND), json!({"maxLength": 8}));
    broker.terminate();
    let next = broker.restart();
    assert!(has_option(&queue_of(&next, FIRST), "maxLength", 7));
    assert!(has_option(&queue_of(&next, SECOND), "maxLength", 8));
}

#[test]
fn options_are_stored_verbatim() {
    let database = Database::create();
    let broker = broker_on(&database).start();
    let queue = broker.queue("as-sent");
    let sent = r#"{ "retryLimit":3,"policy" : "dropOldest", "maxLength": 99999999 }"#;
    let body = format!(r#"{{"queue":"{}","options":{sent}}}"#, queue.name);
    let response = queue.post_raw("/api/v1/ephemeral/configure", body.as_bytes());
    response.expect(201);
    assert!(response.text().contains(sent), "{}", response.text());
    let sql = "SELECT options FROM queen.ephemeral_queue WHERE queue = $1";
    let row = database.client().query_one(sql, &[&queue.name]);
    assert_eq!(row.expect("row").get::<_, String>(0), sent);
    let before = queue.row().expect("queue is listed");
    broker.terminate();
    let next = broker.restart();
    let after = next.queue_named(&queue.name).row().expect("queue is listed");
    assert_eq!(after["options"], before["options"]);
}

#[test]
fn declaration_is_not_durable_without_database() {
    let broker = durable().set("QUEEN_DURABLE", "off").start();
    let body = health(&broker);
    assert_eq!(body["status"], "healthy", "{body}");
    assert_eq!(body["database"], "off", "{body}");
    let queue = broker.queue("volatile");
    let body = queue.configure(json!({"maxLength": 7}));
    assert_eq!(body["declared"], true, "{body}");
    assert_eq!(body["durable"], false, "{body}");
    assert!(queue.delete().0);
}
