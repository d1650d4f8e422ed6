//! When tenant grants are required, and how requests are handled before grants are loaded.

use serde_json::json;

use crate::catalog::fixtures::{
    assert_unavailable, broker_on, declare, durable, wait_until_connected, wait_until_disconnected,
};
use crate::support::broker::free_port;
use crate::support::{Broker, Database, Queue, Server, wait_for_propagation};

const TENANT: &str = "11111111-2222-4333-8444-555555555555";
const OTHER: &str = "aaaaaaaa-bbbb-4ccc-8ddd-eeeeeeeeeeee";
const REQUIRE: &str = "QUEEN_EPHEMERAL_REQUIRE_GRANT";
const TENANCY: &str = "QUEEN_TENANCY_HEADER";

const EXIT_INVALID_CONFIG: i32 = 78;

fn queue_of(broker: &Broker, tenant: &str) -> Queue {
    let queue = broker.queue_named("granted");
    queue.with_header("x-queen-tenant", tenant)
}

#[test]
#[ignore = "slow"]
fn unloaded_grants_return_503() {
    let database = Server::start().database();
    let builder = broker_on(&database).set(TENANCY, true);
    builder.clone().start().terminate();
    database.execute(&format!("INSERT INTO queen.ephemeral_grant (tenant) VALUES ('{TENANT}')"));
    database.server().stop();
    let broker = builder.start();
    wait_until_disconnected(&broker);
    for tenant in [TENANT, OTHER] {
        let queue = queue_of(&broker, tenant);
        assert_unavailable(&queue.try_push(None, &[json!(1)]));
        assert_unavailable(&queue.get(&queue.pop_target("")));
        assert_unavailable(&queue.get(&queue.pop_target("wait=true&timeout=20000")));
        assert_unavailable(&queue.try_configure(json!({})));
    }
    database.server().restart();
    wait_until_connected(&broker);
    queue_of(&broker, TENANT).push(&[json!(1)]);
    let response = queue_of(&broker, OTHER).try_push(None, &[json!(1)]);
    response.assert_error(403, "feature_gated");
    // Loaded grants stay in effect during an outage.
    database.server().stop();
    wait_until_disconnected(&broker);
    queue_of(&broker, TENANT).push(&[json!(2)]);
    let response = queue_of(&broker, OTHER).try_push(None, &[json!(1)]);
    response.assert_error(403, "feature_gated");
}

#[test]
fn tenancy_without_database_requires_no_grant() {
    let builder = durable().set("QUEEN_DURABLE", "off").set(TENANCY, true);
    let broker = builder.start();
    let queue = queue_of(&broker, TENANT);
    queue.push(&[json!(1)]);
    assert_eq!(queue.pop_payloads(""), [json!(1)]);
}

#[test]
fn requiring_grants_without_database_fails_startup() {
    let builder = durable().set("QUEEN_DURABLE", "off").set(REQUIRE, true);
    let failure = builder.start_expecting_failure(free_port());
    let status = failure.status.and_then(|status| status.code());
    assert_eq!(status, Some(EXIT_INVALID_CONFIG), "{failure:?}");
    assert!(failure.output.contains(REQUIRE), "{failure:?}");
    assert!(failure.output.contains("database"), "{failure:?}");
}

#[test]
fn optional_grants_still_enforce_quotas() {
    let database = Database::create();
    let broker = broker_on(&database).start();
    let queue = broker.queue("q");
    queue.push(&[json!(1)]);
    database.execute(&format!(
        "INSERT INTO queen.ephemeral_grant (tenant, max_bytes) VALUES ('{}', 0)",
        queen_types::TenantId::DEFAULT
    ));
    wait_for_propagation(&database, &[&broker]);
    let response = queue.try_push(None, &[json!(1)]);
    response.assert_error(403, "ephemeral_quota_exceeded");
}

#[test]
fn grants_can_be_required_without_tenancy() {
    let database = Database::create();
    let broker = broker_on(&database).set(REQUIRE, true).start();
    let queue = broker.queue("q");
    let response = queue.try_push(None, &[json!(1)]);
    response.assert_error(403, "feature_gated");
    database.execute(&format!(
        "INSERT INTO queen.ephemeral_grant (tenant) VALUES ('{}')",
        queen_types::TenantId::DEFAULT
    ));
    wait_for_propagation(&database, &[&broker]);
    queue.push(&[json!(1)]);
    declare(&queue, json!({}));
}
