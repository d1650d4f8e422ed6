//! Catalog changes made by one broker, or directly in SQL, reach all brokers on the database.

use std::sync::{Arc, Mutex, Weak};

use queen_types::TenantId;
use serde_json::json;

use crate::catalog::fixtures::{
    WAIT_TIMEOUT, broker_on, database, declare, has_option, shared, wait_for_option,
    wait_until_unlisted,
};
use crate::support::queue::{name_with_owners, numbers, unique};
use crate::support::{Broker, BrokerBuilder, Database, Queue, eventually_within};

const TENANT_HEADER: &str = "x-queen-tenant";

/// Two brokers on one database. Tests that share a pair must use distinct queue names.
pub(crate) struct Pair {
    pub(crate) first: Broker,
    pub(crate) second: Broker,
    pub(crate) database: Database,
}

impl Pair {
    fn start(builder: impl Fn(&Database) -> BrokerBuilder) -> Arc<Pair> {
        let database = database();
        let (first, second) = (builder(&database).start(), builder(&database).start());
        first.wait_for_members(2);
        second.wait_for_members(2);
        Arc::new(Pair { first, second, database })
    }

    pub(crate) fn shared() -> Arc<Pair> {
        static PAIR: Mutex<Weak<Pair>> = Mutex::new(Weak::new());
        shared(&PAIR, || Pair::start(broker_on))
    }

    /// A shared pair with tenancy enabled and grants optional.
    fn with_tenants() -> Arc<Pair> {
        static PAIR: Mutex<Weak<Pair>> = Mutex::new(Weak::new());
        let builder = |database: &Database| {
            broker_on(database)
                .set("QUEEN_TENANCY_HEADER", true)
                .set("QUEEN_EPHEMERAL_REQUIRE_GRANT", false)
        };
        shared(&PAIR, || Pair::start(builder))
    }

    /// Sets `maxLength` to 7. A request would run on the owner, which would have nothing to poll.
    fn declare_in_sql(&self, queue: &Queue) {
        self.database.execute(&format!(
            "INSERT INTO queen.ephemeral_queue (tenant, queue, options)
             VALUES ('{}', '{}', '{{\"maxLength\": 7}}')",
            TenantId::DEFAULT,
            queue.name
        ));
    }

    fn delete_in_sql(&self, tenant: &str, queue: &Queue) {
        self.database.execute(&format!(
            "DELETE FROM queen.ephemeral_queue WHERE tenant = '{tenant}' AND queue = '{}'",
            queue.name
        ));
    }

    /// Returns a handle on each broker for the same unique queue name.
    pub(crate) fn queues(&self, name: &str) -> (Queue, Queue) {
        let name = unique(name);
        (self.first.queue_named(&name), self.second.queue_named(&name))
    }
}

#[test]
fn declaration_changes_propagate() {
    let pair = Pair::shared();
    let (on_first, on_second) = pair.queues("seen");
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
    let pair = Pair::start(broker_on);
    let [changed, removed] = [(); 2].map(|()| pair.second.queue_named(&name_with_owners(1, 2, 2)));
    let is_copied =
        |queue: &Queue| pair.second.metrics().contains(&format!("\"eph:{}\"", queue.name));
    for queue in [&changed, &removed] {
        declare(queue, json!({"maxLength": 7}));
        eventually_within(WAIT_TIMEOUT, "the declaration arrives", || is_copied(queue));
    }
    declare(&changed, json!({"maxLength": 8}));
    assert_eq!(removed.delete(), (true, true));
    eventually_within(WAIT_TIMEOUT, "the deletion arrives", || !is_copied(&removed));

    pair.first.terminate();
    pair.second.wait_for_members(1);
    wait_for_option(&changed, "maxLength", 8);
    wait_until_unlisted(&removed);
}

#[test]
fn remote_delete_affects_only_that_queue() {
    const OTHER: &str = "aaaaaaaa-bbbb-4ccc-8ddd-eeeeeeeeeeee";
    const TENANT: &str = "11111111-2222-4333-8444-555555555555";
    let pair = Pair::with_tenants();
    let queue_of = |broker: &Broker, name: &str, tenant| {
        broker.queue_named(name).with_header(TENANT_HEADER, tenant)
    };
    let removed = queue_of(&pair.first, "remote-delete", TENANT);
    declare(&removed, json!({"maxLength": 7}));
    declare(&queue_of(&pair.first, "remote-delete", OTHER), json!({"maxLength": 8}));
    declare(&queue_of(&pair.first, "remote-delete-kept", TENANT), json!({"maxLength": 9}));

    let on_second = queue_of(&pair.second, "remote-delete", TENANT);
    let others = queue_of(&pair.second, "remote-delete", OTHER);
    let kept = queue_of(&pair.second, "remote-delete-kept", TENANT);
    let implicit = queue_of(&pair.second, "remote-delete-implicit", TENANT);
    wait_for_option(&on_second, "maxLength", 7);
    wait_for_option(&others, "maxLength", 8);
    wait_for_option(&kept, "maxLength", 9);
    for queue in [&on_second, &others, &kept, &implicit] {
        queue.push(&numbers(0..3));
    }
    let leased = implicit.pop_one("group=g");

    pair.delete_in_sql(TENANT, &removed);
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
    let pair = Pair::shared();
    let (_, queue) = pair.queues("parked");
    let mut fixed = queue.park(pair.second.client(), "group=fixed&partition=p");
    let mut anywhere = queue.park(pair.second.client(), "group=anywhere");
    pair.declare_in_sql(&queue);
    wait_for_option(&queue, "maxLength", 7);
    assert_eq!(queue.waiting(), 2);
    pair.delete_in_sql(&TenantId::DEFAULT.to_string(), &queue);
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
    let pair = Pair::shared();
    let (_, queue) = pair.queues("promoted");
    queue.push(&numbers(0..3));
    let leased = queue.pop_one("group=g");
    pair.declare_in_sql(&queue);
    wait_for_option(&queue, "maxLength", 7);
    queue.ack(Some("g"), &[leased]);
    assert_eq!(queue.pop_payloads("group=g&batch=10"), numbers(1..3));
}

#[test]
fn sql_changes_propagate() {
    let pair = Pair::shared();
    let (on_first, on_second) = pair.queues("by-sql");
    let name = &on_first.name;
    pair.declare_in_sql(&on_first);
    for queue in [&on_first, &on_second] {
        wait_for_option(queue, "maxLength", 7);
    }
    pair.database.execute(&format!(
        "UPDATE queen.ephemeral_queue SET options = '{{\"maxLength\": 8}}' WHERE queue = '{name}'"
    ));
    for queue in [&on_first, &on_second] {
        wait_for_option(queue, "maxLength", 8);
    }
    let renamed = unique("by-sql-renamed");
    pair.database.execute(&format!(
        "UPDATE queen.ephemeral_queue SET queue = '{renamed}' WHERE queue = '{name}'"
    ));
    for broker in [&pair.first, &pair.second] {
        wait_for_option(&broker.queue_named(&renamed), "maxLength", 8);
        wait_until_unlisted(&broker.queue_named(name));
    }
    pair.database.execute(&format!("DELETE FROM queen.ephemeral_queue WHERE queue = '{renamed}'"));
    for broker in [&pair.first, &pair.second] {
        wait_until_unlisted(&broker.queue_named(&renamed));
    }
}

#[test]
fn invalid_rows_do_not_affect_other_queues() {
    let pair = Pair::shared();
    let (invalid, _) = pair.queues("strange");
    let (on_first, on_second) = pair.queues("sound");
    pair.database.execute(&format!(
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
    let body = crate::catalog::fixtures::health(&pair.first);
    assert_eq!(body["status"], "healthy", "{body}");
    pair.database.execute("DELETE FROM queen.ephemeral_queue WHERE queue = E'line\\nbreak'");
    declare(&invalid, json!({"maxLength": 8}));
    assert_eq!(invalid.delete(), (true, true));
}
