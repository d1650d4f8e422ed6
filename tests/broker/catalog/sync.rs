//! Catalog changes made by one broker, or directly in SQL, reach all brokers on the database.

use std::sync::{Arc, Mutex, Weak};

use queen_types::TenantId;
use serde_json::json;

use crate::catalog::fixtures::{
    WAIT_TIMEOUT, declare, has_option, shared, wait_for_option, wait_until_unlisted,
};
use crate::support::queue::{name_with_owners, numbers, unique};
use crate::support::{Broker, BrokerBuilder, Cluster, Database, Queue, eventually_within};

const TENANT_HEADER: &str = "x-queen-tenant";

/// Tests that share these brokers must use distinct queue names.
pub(super) fn shared_cluster() -> Arc<Cluster<2>> {
    static CLUSTER: Mutex<Weak<Cluster<2>>> = Mutex::new(Weak::new());
    shared(&CLUSTER, || Arc::new(Cluster::start()))
}

/// Returns a handle on each broker for the same unique queue name.
pub(super) fn queues(cluster: &Cluster<2>, name: &str) -> [Queue; 2] {
    let name = unique(name);
    cluster.brokers.each_ref().map(|broker| broker.queue_named(&name))
}

/// Sets `maxLength` to 7. A request would run on the owner, which would have nothing to poll.
fn declare_in_sql(database: &Database, queue: &Queue) {
    database.execute(&format!(
        "INSERT INTO queen.ephemeral_queue (tenant, queue, options)
         VALUES ('{}', '{}', '{{\"maxLength\": 7}}')",
        TenantId::DEFAULT,
        queue.name
    ));
}

fn delete_in_sql(database: &Database, tenant: &str, queue: &Queue) {
    database.execute(&format!(
        "DELETE FROM queen.ephemeral_queue WHERE tenant = '{tenant}' AND queue = '{}'",
        queue.name
    ));
}

#[test]
fn declaration_changes_propagate() {
    let cluster = shared_cluster();
    let [on_first, on_second] = queues(&cluster, "seen");
    declare(&on_first, json!({"maxLength": 7}));
    wait_for_option(&on_second, "maxLength", 7);
    declare(&on_second, json!({"maxLength": 8}));
    wait_for_option(&on_first, "maxLength", 8);

    on_first.push(&numbers(0..3));
    on_second.push(&numbers(3..5));
    declare(&on_first, json!({"ttlSeconds": 300}));
    wait_for_option(&on_second, "ttlSeconds", 300);
    assert!(has_option(&on_second, "maxLength", 10_000));
    assert_eq!(on_first.pop_payloads("group=g&batch=3"), numbers(0..3));
    assert_eq!(on_second.pop_payloads("group=g&batch=10"), numbers(3..5));
    assert_eq!(on_second.delete(), (true, true));
    wait_until_unlisted(&on_first);
}

/// Listings come from the owner, so another broker's copy shows only after the queue has moved.
#[test]
fn next_owner_has_the_latest_declarations() {
    let cluster = Cluster::<2>::start();
    let [changed, removed] =
        [(); 2].map(|()| cluster.brokers[1].queue_named(&name_with_owners(1, 2, 2)));
    let is_copied =
        |queue: &Queue| cluster.brokers[1].metrics().contains(&format!("\"eph:{}\"", queue.name));
    for queue in [&changed, &removed] {
        declare(queue, json!({"maxLength": 7}));
        eventually_within(WAIT_TIMEOUT, "the declaration arrives", || is_copied(queue));
    }
    declare(&changed, json!({"maxLength": 8}));
    assert_eq!(removed.delete(), (true, true));
    eventually_within(WAIT_TIMEOUT, "the deletion arrives", || !is_copied(&removed));

    cluster.brokers[0].terminate();
    cluster.brokers[1].wait_for_brokers(1);
    wait_for_option(&changed, "maxLength", 8);
    wait_until_unlisted(&removed);
}

#[test]
fn remote_delete_affects_only_that_queue() {
    const OTHER: &str = "aaaaaaaa-bbbb-4ccc-8ddd-eeeeeeeeeeee";
    const TENANT: &str = "11111111-2222-4333-8444-555555555555";
    let builder = BrokerBuilder::any().set("QUEEN_TENANCY_HEADER", true);
    let cluster = Cluster::<2>::start_with(builder.set("QUEEN_EPHEMERAL_REQUIRE_GRANT", false));
    let queue_of = |broker: &Broker, name: &str, tenant| {
        broker.queue_named(name).with_header(TENANT_HEADER, tenant)
    };
    let removed = queue_of(&cluster.brokers[0], "remote-delete", TENANT);
    declare(&removed, json!({"maxLength": 7}));
    declare(&queue_of(&cluster.brokers[0], "remote-delete", OTHER), json!({"maxLength": 8}));
    declare(&queue_of(&cluster.brokers[0], "remote-delete-kept", TENANT), json!({"maxLength": 9}));

    let on_second = queue_of(&cluster.brokers[1], "remote-delete", TENANT);
    let others = queue_of(&cluster.brokers[1], "remote-delete", OTHER);
    let kept = queue_of(&cluster.brokers[1], "remote-delete-kept", TENANT);
    let implicit = queue_of(&cluster.brokers[1], "remote-delete-implicit", TENANT);
    wait_for_option(&on_second, "maxLength", 7);
    wait_for_option(&others, "maxLength", 8);
    wait_for_option(&kept, "maxLength", 9);
    for queue in [&on_second, &others, &kept, &implicit] {
        queue.push(&numbers(0..3));
    }
    let leased = implicit.pop_one("group=g");

    delete_in_sql(&cluster.database, TENANT, &removed);
    wait_until_unlisted(&on_second);
    assert_eq!(on_second.pop("group=g"), []);
    assert!(has_option(&others, "maxLength", 8));
    assert!(has_option(&kept, "maxLength", 9));
    implicit.ack(Some("g"), &[leased]);
    assert_eq!(implicit.pop_payloads("group=g&batch=10"), numbers(1..3));
    for queue in [&others, &kept] {
        assert_eq!(queue.pop_payloads("group=g&batch=10"), numbers(0..3));
    }
    // The name can be reused for an implicit queue.
    on_second.push(&[json!("implicit")]);
    assert_eq!(on_second.row().expect("queue is listed")["tier"], "implicit");
}

#[test]
fn parked_pop_survives_remote_declare_and_delete() {
    let cluster = shared_cluster();
    let [_, queue] = queues(&cluster, "parked");
    let mut fixed = queue.park(cluster.brokers[1].client(), "group=fixed&partition=p");
    let mut anywhere = queue.park(cluster.brokers[1].client(), "group=anywhere");
    declare_in_sql(&cluster.database, &queue);
    wait_for_option(&queue, "maxLength", 7);
    assert_eq!(queue.waiting(), 2);
    delete_in_sql(&cluster.database, &TenantId::DEFAULT.to_string(), &queue);
    eventually_within(WAIT_TIMEOUT, "the declaration is gone", || {
        let declared = |row: serde_json::Value| row["tier"] == "declared";
        !queue.row().is_some_and(declared)
    });
    fixed.assert_waiting();
    anywhere.assert_waiting();
    queue.push_to("p", &[json!("at last")]);
    assert_eq!(fixed.message().payload, "at last");
    assert_eq!(anywhere.message().payload, "at last");
}

#[test]
fn remote_declaration_keeps_local_messages() {
    let cluster = shared_cluster();
    let [_, queue] = queues(&cluster, "promoted");
    queue.push(&numbers(0..3));
    let leased = queue.pop_one("group=g");
    declare_in_sql(&cluster.database, &queue);
    wait_for_option(&queue, "maxLength", 7);
    queue.ack(Some("g"), &[leased]);
    assert_eq!(queue.pop_payloads("group=g&batch=10"), numbers(1..3));
}

#[test]
fn sql_changes_propagate() {
    let cluster = shared_cluster();
    let [on_first, on_second] = queues(&cluster, "by-sql");
    let name = &on_first.name;
    declare_in_sql(&cluster.database, &on_first);
    for queue in [&on_first, &on_second] {
        wait_for_option(queue, "maxLength", 7);
    }
    cluster.database.execute(&format!(
        "UPDATE queen.ephemeral_queue SET options = '{{\"maxLength\": 8}}' WHERE queue = '{name}'"
    ));
    for queue in [&on_first, &on_second] {
        wait_for_option(queue, "maxLength", 8);
    }
    let renamed = unique("by-sql-renamed");
    cluster.database.execute(&format!(
        "UPDATE queen.ephemeral_queue SET queue = '{renamed}' WHERE queue = '{name}'"
    ));
    for broker in &cluster.brokers {
        wait_for_option(&broker.queue_named(&renamed), "maxLength", 8);
        wait_until_unlisted(&broker.queue_named(name));
    }
    cluster
        .database
        .execute(&format!("DELETE FROM queen.ephemeral_queue WHERE queue = '{renamed}'"));
    for broker in &cluster.brokers {
        wait_until_unlisted(&broker.queue_named(&renamed));
    }
}

#[test]
fn invalid_rows_do_not_affect_other_queues() {
    let cluster = shared_cluster();
    let [invalid, _] = queues(&cluster, "strange");
    let [on_first, on_second] = queues(&cluster, "sound");
    cluster.database.execute(&format!(
        "INSERT INTO queen.ephemeral_queue (tenant, queue, options)
         VALUES ('{}', '{}', 'no JSON'), ('{0}', E'line\\nbreak', '{{}}'),
                ('{0}', '{}', '{{\"maxLength\": 7}}')",
        TenantId::DEFAULT,
        invalid.name,
        on_first.name
    ));
    for queue in [&on_first, &on_second] {
        wait_for_option(queue, "maxLength", 7);
    }
    let body = crate::catalog::fixtures::health(&cluster.brokers[0]);
    assert_eq!(body["status"], "healthy", "{body}");
    cluster.database.execute("DELETE FROM queen.ephemeral_queue WHERE queue = E'line\\nbreak'");
    declare(&invalid, json!({"maxLength": 8}));
    assert_eq!(invalid.delete(), (true, true));
}
