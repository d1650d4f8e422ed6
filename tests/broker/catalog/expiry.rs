//! Stored policies, default options of grants, and the expiry of declared ephemeral queues.

use queen_types::TenantId;
use queen_types::limits::POLICIES_MAX;
use serde_json::json;

use crate::catalog::fixtures::{
    WAIT_TIMEOUT, broker_on, declare, has_option, wait_for_option, wait_until_disconnected,
    wait_until_unlisted,
};
use crate::support::queue::numbers;
use crate::support::{
    Broker, BrokerBuilder, Cluster, Database, eventually_within, wait_for_propagation,
};

fn policy_count(broker: &Broker) -> usize {
    broker.client().get("/api/v1/policies").expect(200)["policies"].as_array().unwrap().len()
}

#[track_caller]
fn wait_for_declarations(database: &Database, count: usize) {
    eventually_within(WAIT_TIMEOUT, "expired declarations are deleted", || {
        let rows = database.client().query("SELECT FROM queen.ephemeral_queue", &[]);
        rows.unwrap().len() == count
    });
}

#[test]
fn policies_reach_all_brokers_and_survive_restarts() {
    let Cluster { brokers: [first, second], database } = Cluster::start();
    // Neither an invalid row nor another tenant's policy has any effect.
    database.execute(&format!(
        "INSERT INTO queen.policy (tenant, name, pattern, priority, message_ttl_ms)
         VALUES ('{}', 'invalid', '(', 9, 1), ('{}', 'foreign', '', 9, 1)",
        TenantId::DEFAULT,
        TenantId::from_u128(2),
    ));
    declare(&first.queue_named("jobs"), json!({"ttlMs": 900}));
    let policy = json!({"pattern": "^jobs$", "definition": {"message-ttl": 500}});
    first.put_policy("jobs", &policy).expect(200);
    assert_eq!(policy_count(&first), 1);
    eventually_within(WAIT_TIMEOUT, "the policy arrives", || policy_count(&second) == 1);
    wait_for_option(&second.queue_named("jobs"), "ttlMs", 500);
    first.terminate();
    second.terminate();
    let broker = broker_on(&database).start();
    let queue = broker.queue_named("jobs");
    wait_for_option(&queue, "ttlMs", 500);
    assert_eq!(broker.client().delete("/api/v1/policies/jobs").expect(200)["deleted"], true);
    assert!(has_option(&queue, "ttlMs", 900));
}

#[test]
fn policy_count_is_limited() {
    let database = Database::create();
    for broker in [broker_on(&database).start(), BrokerBuilder::any().start()] {
        let policy = json!({"pattern": "", "definition": {}});
        for name in (0..POLICIES_MAX).chain([0]) {
            broker.put_policy(&name.to_string(), &policy).expect(200);
        }
        broker.put_policy("more", &policy).assert_error(403, "policy_quota_exceeded");
        assert_eq!(policy_count(&broker), POLICIES_MAX);
    }
}

#[test]
fn untouched_declaration_expires_after_restart() {
    let database = Database::create();
    let broker = broker_on(&database).set("QUEEN_EPHEMERAL_MAX_TTL_S", 60).start();
    declare(&broker.queue_named("unused"), json!({}));
    declare(&broker.queue_named("kept"), json!({"ttlSeconds": 3_600}));
    broker.terminate();
    database.execute(r#"UPDATE queen.ephemeral_queue SET options = '{"queueExpiresMs":200}' WHERE queue = 'unused'"#);
    let broker = broker_on(&database).start();
    wait_for_option(&broker.queue_named("kept"), "ttlSeconds", 3_600);
    wait_until_unlisted(&broker.queue_named("unused"));
    wait_for_declarations(&database, 1);
}

/// Another broker may have taken over the queue in the meantime.
#[test]
fn expiry_while_disconnected_keeps_the_declaration() {
    let database = Database::create();
    let broker = broker_on(&database).start();
    let queue = broker.queue_named("q");
    queue.push(&numbers(0..1));
    let lease = queue.pop("");
    declare(&queue, json!({"queueExpiresMs": 100}));
    let mut client = database.client();
    let allow = |allowed| {
        let name = database.name();
        let admin = Database::create();
        admin.execute(&format!("ALTER DATABASE {name} ALLOW_CONNECTIONS {allowed}"));
    };
    allow(false);
    client
        .batch_execute(
            "SELECT pg_terminate_backend(pid, 10000) FROM pg_stat_activity
             WHERE datname = current_database() AND pid <> pg_backend_pid()",
        )
        .unwrap();
    wait_until_disconnected(&broker);
    queue.ack(None, &lease);
    wait_until_unlisted(&queue);
    client
        .batch_execute(r#"UPDATE queen.ephemeral_queue SET options = '{"maxLength":7}'"#)
        .unwrap();
    allow(true);
    wait_for_option(&queue, "maxLength", 7);
}

#[test]
fn late_removal_of_an_expired_declaration_spares_the_next_queue() {
    let database = Database::create();
    let broker = broker_on(&database).start();
    let [implicit, declared] = ["implicit", "declared"].map(|name| broker.queue_named(name));
    let leases = [&implicit, &declared].map(|queue| {
        queue.push(&numbers(0..1));
        let lease = queue.pop("");
        declare(queue, json!({"queueExpiresMs": 100}));
        (queue, lease)
    });
    let mut lock_holder = database.client();
    lock_holder.batch_execute("BEGIN; LOCK TABLE queen.ephemeral_queue IN EXCLUSIVE MODE").unwrap();
    for (queue, lease) in leases {
        queue.ack(None, &lease);
        wait_until_unlisted(queue);
    }
    implicit.push(&numbers(0..2));
    let lease = implicit.pop("batch=1");
    lock_holder.batch_execute("ROLLBACK").unwrap();
    declare(&declared, json!({}));
    wait_for_declarations(&database, 1);
    // A policy change makes the broker read the catalog.
    let policy = json!({"pattern": "", "definition": {}});
    broker.put_policy("p", &policy).expect(200);
    implicit.ack(None, &lease);
    assert_eq!(implicit.pop_payloads(""), numbers(1..2));
    assert_eq!(declared.depth()["tier"], "declared");
}

#[test]
fn implicit_queues_use_the_default_options_of_the_grant() {
    let database = Database::create();
    let broker = broker_on(&database).start();
    let [old, new, declared] = ["old", "new", "declared"].map(|name| broker.queue(name));
    old.push(&numbers(0..1));
    declare(&declared, json!({}));
    database.execute(&format!(
        r#"INSERT INTO queen.ephemeral_grant (tenant, default_options)
           VALUES ('{}', '{{"maxLength": 2, "maxBytes": 5, "policy": "dropOldest"}}')"#,
        TenantId::DEFAULT
    ));
    wait_for_propagation(&database, &[&broker]);
    assert_eq!(old.row().unwrap()["options"]["maxLength"], 2);
    new.try_push(None, &[json!("too large")]).assert_error(429, "queue_full");
    new.push(&numbers(0..3));
    (0..6).for_each(|partition| new.push_to(&partition.to_string(), &numbers(0..1)));
    assert_eq!((new.drops("bounds"), &new.depth()["tier"]), (7, &json!("implicit")));
    assert!(has_option(&declared, "maxLength", 10_000));
}
