//! `/api/v1/system/grants`.

use serde_json::{Value, json};

use crate::catalog::fixtures::{
    WAIT_TIMEOUT, broker_on, wait_until_connected, wait_until_disconnected,
};
use crate::support::{
    Broker, BrokerBuilder, Database, Response, Server, eventually_within, wait_until_formed,
};

const GRANTS: &str = "/api/v1/system/grants";

fn tenant(number: u128) -> String {
    uuid::Uuid::from_u128(number).to_string()
}

fn put(broker: &Broker, tenant: &str, body: &Value) -> Response {
    broker.plain_client().request(
        "PUT",
        &format!("{GRANTS}/{tenant}"),
        Some(body.to_string().as_bytes()),
    )
}

fn delete(broker: &Broker, tenant: &str) -> Response {
    broker.plain_client().delete(&format!("{GRANTS}/{tenant}"))
}

fn list(broker: &Broker, query: &str) -> Response {
    broker.plain_client().get(&format!("{GRANTS}?{query}"))
}

#[test]
fn changes_apply_at_once_and_reach_other_brokers() {
    let (database, id) = (Database::create(), tenant(7));
    let builder = broker_on(&database).set("QUEEN_TENANCY_HEADER", true);
    let broker = builder.clone().start();
    wait_until_connected(&broker);
    let push = |broker: &Broker, name| {
        broker.queue_named(name).with_header("x-queen-tenant", &id).try_push(None, &[json!(1)])
    };
    push(&broker, "a").assert_error(403, "feature_gated");

    let grant = json!({
        "tenant": id, "enabled": true, "maxBytes": 4096, "maxQueues": 1,
        "maxMessagesPerSecond": i64::MAX, "defaultOptions": {"maxLength": 1},
    });
    assert_eq!(put(&broker, &id, &grant).expect(200), grant);
    push(&broker, "a").expect(201);
    push(&broker, "a").assert_error(429, "queue_full");
    push(&broker, "b").assert_error(403, "ephemeral_quota_exceeded");

    // PUT replaces the whole grant.
    let unlimited = put(&broker, &id, &json!({})).expect(200);
    assert_eq!(unlimited["defaultOptions"], Value::Null);
    push(&broker, "b").expect(201);

    let second = builder.start();
    wait_until_connected(&second);
    wait_until_formed(&[&broker, &second]);
    assert_eq!(list(&second, "").expect(200), json!({"grants": [unlimited]}));
    put(&second, &id, &json!({"enabled": false})).expect(200);
    eventually_within(WAIT_TIMEOUT, "the first broker rejects the tenant", || {
        push(&broker, "b").status == 403
    });

    put(&second, &id, &unlimited).expect(200);
    for deleted in [true, false] {
        assert_eq!(delete(&second, &id).expect(200), json!({"tenant": id, "deleted": deleted}));
        push(&second, "b").assert_error(403, "feature_gated");
    }
}

#[test]
fn listing_is_paged() {
    let database = Database::create();
    let broker = broker_on(&database).start();
    wait_until_connected(&broker);
    database.execute(
        "INSERT INTO queen.ephemeral_grant (tenant)
         SELECT lpad(to_hex(number), 32, '0')::uuid FROM generate_series(0, 1001) AS number",
    );
    for (query, numbers, next_after) in [
        (String::new(), 0..1_000, Some(999)),
        ("limit=5000".to_owned(), 0..1_000, Some(999)),
        (format!("limit=2&after={}", tenant(0)), 1..3, Some(2)),
        (format!("limit=2&after={}", tenant(999)), 1_000..1_002, None),
    ] {
        let page = list(&broker, &query).expect(200);
        let grants = page["grants"].as_array().expect("an array");
        assert!(
            grants.iter().map(|grant| grant["tenant"].clone()).eq(numbers.map(tenant)),
            "{query}"
        );
        assert_eq!(page["nextAfter"], json!(next_after.map(tenant)), "{query}");
    }
}

#[test]
fn invalid_requests_change_nothing() {
    let database = Database::create();
    let broker = broker_on(&database).start();
    wait_until_connected(&broker);
    let send = |body| put(&broker, &tenant(7), &body);
    for (response, problem) in [
        (send(json!({"maxQueue": 1})), "maxQueues"),
        (send(json!({"maxBytes": -1})), "maxBytes"),
        (send(json!({"maxQueues": u64::MAX})), "maxQueues"),
        (send(json!({"maxMessagesPerSecond": 0})), "maxMessagesPerSecond"),
        (send(json!({"tenant": tenant(8)})), "path"),
        (send(json!({"defaultOptions": []})), "defaultOptions"),
        (send(json!({"defaultOptions": {"policy": "\0"}})), "policy"),
        (send(json!({"defaultOptions": {"colour": 1}})), "colour"),
        (put(&broker, "acme", &json!({})), "UUID"),
        (delete(&broker, ""), "UUID"),
        (list(&broker, "after=acme"), "after"),
        (list(&broker, "limit=0"), "nonzero"),
    ] {
        response.assert_error(400, "bad_request");
        assert!(response.text().contains(problem), "{}", response.text());
    }
    assert_eq!(list(&broker, "").expect(200), json!({"grants": []}));
}

#[test]
fn requests_fail_without_a_database() {
    let (database, id) = (Server::start().database(), tenant(7));
    let disconnected = broker_on(&database).start();
    database.server().stop();
    wait_until_disconnected(&disconnected);
    for broker in [disconnected, BrokerBuilder::any().start()] {
        list(&broker, "").expect(503);
        put(&broker, &id, &json!({})).expect(503);
        delete(&broker, &id).expect(503);
    }
}

#[test]
fn declaration_makes_room_under_a_lowered_limit_on_queues() {
    let database = Database::create();
    let broker = broker_on(&database).set("QUEEN_EPHEMERAL_IMPLICIT_IDLE_S", 1).start();
    wait_until_connected(&broker);
    let inboxes = ["a", "b", "c", "d"].map(|name| broker.queue_named(name));
    inboxes.iter().for_each(|inbox| inbox.push(&[json!("late")]));
    put(&broker, &tenant(1), &json!({"maxQueues": 3})).expect(200);

    let declared = broker.queue_named("declared");
    eventually_within(WAIT_TIMEOUT, "the inboxes are abandoned", || {
        declared.try_configure(json!({})).status < 300
    });
    assert_eq!(inboxes.iter().filter(|inbox| inbox.row().is_some()).count(), 2);
    let dropped = r#"queen_ephemeral_dropped_total{cause="abandoned"}"#;
    eventually_within(WAIT_TIMEOUT, "the shards free the messages", || {
        broker.sample(dropped) == 2.0
    });
}
