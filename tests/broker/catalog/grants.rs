//! Tenant access and quotas from the `queen.ephemeral_grant` table.

use std::sync::{Arc, Mutex, Weak};
use std::thread;

use serde_json::{Value, json};

use crate::catalog::fixtures::{WAIT_TIMEOUT, broker_on, declare, shared};
use crate::support::queue::numbers;
use crate::support::{Broker, Database, Queue, Response, eventually_within, wait_for_propagation};

/// A shared broker that requires grants. Each test creates its own tenants.
struct Fixture {
    broker: Broker,
    database: Database,
}

impl Fixture {
    fn shared() -> Arc<Fixture> {
        static SHARED: Mutex<Weak<Fixture>> = Mutex::new(Weak::new());
        shared(&SHARED, || {
            let database = Database::create();
            // Enabling tenancy makes grants required by default.
            let broker = broker_on(&database).set("QUEEN_TENANCY_HEADER", true).start();
            Arc::new(Fixture { broker, database })
        })
    }

    fn tenant(&self) -> Tenant<'_> {
        Tenant { fixture: self, id: uuid::Uuid::new_v4().to_string() }
    }
}

struct Tenant<'a> {
    fixture: &'a Fixture,
    id: String,
}

impl Tenant<'_> {
    fn queue(&self, name: &str) -> Queue {
        let queue = self.fixture.broker.queue_named(name);
        queue.with_header("x-queen-tenant", &self.id)
    }

    /// Replaces the tenant's grant. `columns` and `values` are SQL lists.
    fn grant(&self, columns: &str, values: &str) {
        let (comma, id) = (if columns.is_empty() { "" } else { ", " }, &self.id);
        self.fixture.database.execute(&format!(
            "DELETE FROM queen.ephemeral_grant WHERE tenant = '{id}';
             INSERT INTO queen.ephemeral_grant (tenant{comma}{columns})
             VALUES ('{id}'{comma}{values})"
        ));
    }

    /// Sets the grant and waits until the broker has applied it.
    #[track_caller]
    fn grant_and_wait(&self, columns: &str, values: &str) {
        self.grant(columns, values);
        wait_for_propagation(&self.fixture.database, &[&self.fixture.broker]);
    }
}

#[track_caller]
fn assert_gated(response: &Response) {
    response.assert_error(403, "feature_gated");
    assert_eq!(response.header("retry-after"), None);
}

/// Retries a push until it returns `status`.
#[track_caller]
fn wait_for_push(queue: &Queue, status: u16) -> Response {
    let mut last = None;
    eventually_within(WAIT_TIMEOUT, "the updated grant applies", || {
        let response = queue.try_push(None, &[json!(1)]);
        let matches = response.status == status;
        last = Some(response);
        matches
    });
    last.expect("query result")
}

#[track_caller]
fn assert_all_gated(queue: &Queue) {
    assert_gated(&queue.try_push(None, &[json!(1)]));
    assert_gated(&queue.get(&queue.pop_target("")));
    assert_gated(&queue.get(&queue.pop_target("wait=true&timeout=20000")));
    assert_gated(&queue.try_configure(json!({})));
}

#[test]
fn missing_grant_returns_403() {
    let fixture = Fixture::shared();
    assert_all_gated(&fixture.tenant().queue("q"));
}

#[test]
fn disabled_grant_returns_403() {
    let fixture = Fixture::shared();
    let tenant = fixture.tenant();
    tenant.grant_and_wait("", "");
    let queue = tenant.queue("q");
    queue.push(&numbers(0..3));
    tenant.grant_and_wait("enabled", "false");
    assert_all_gated(&queue);
    // Messages are retained while the grant is disabled.
    tenant.grant_and_wait("", "");
    assert_eq!(queue.pop_payloads("group=g&batch=10"), numbers(0..3));
}

#[test]
fn byte_quota_is_enforced() {
    let fixture = Fixture::shared();
    let tenant = fixture.tenant();
    tenant.grant_and_wait("max_bytes", "200");
    let queue = tenant.queue("q");
    let payload = json!("x".repeat(28));
    let mut pushed = 0;
    let rejected = loop {
        let response = queue.try_push(None, std::slice::from_ref(&payload));
        if response.status != 201 {
            break response;
        }
        pushed += 1;
    };
    // Each payload is 30 bytes including quotes.
    assert_eq!(pushed, 6);
    rejected.assert_error(403, "ephemeral_quota_exceeded");
    let text = rejected.json()["error"].as_str().expect("error message").to_owned();
    assert!(text.contains("quota"), "{text}");
    assert!(!text.contains("the queue"), "{text}");
    assert_eq!(rejected.header("retry-after"), None);
    // The quota covers all of the tenant's queues.
    let other = tenant.queue("other");
    let response = other.try_push(None, std::slice::from_ref(&payload));
    response.assert_error(403, "ephemeral_quota_exceeded");
    let message = queue.pop_one("");
    queue.ack(None, &[message]);
    other.push(&[payload]);
}

#[test]
fn queue_quota_counts_declared_and_implicit_queues() {
    let fixture = Fixture::shared();
    let tenant = fixture.tenant();
    tenant.grant_and_wait("max_queues", "3");
    let queues: Vec<Queue> = (0..5).map(|n| tenant.queue(&format!("q{n}"))).collect();
    declare(&queues[0], json!({}));
    queues[1].push(&[json!(1)]);
    declare(&queues[2], json!({}));
    let over_quota_requests =
        || [queues[3].try_push(None, &[json!(1)]), queues[3].try_configure(json!({}))];
    for rejected in over_quota_requests() {
        rejected.assert_error(403, "ephemeral_quota_exceeded");
    }
    // Reconfiguring or promoting an existing queue needs no extra quota.
    declare(&queues[0], json!({"maxLength": 7}));
    declare(&queues[1], json!({"maxLength": 7}));
    assert_eq!(queues[0].delete(), (true, true));
    declare(&queues[4], json!({}));
    for rejected in over_quota_requests() {
        rejected.assert_error(403, "ephemeral_quota_exceeded");
    }
    let stored = "SELECT count(*) FROM queen.ephemeral_queue WHERE tenant::text = $1";
    let row = fixture.database.client().query_one(stored, &[&tenant.id]).expect("count");
    assert_eq!(row.get::<_, i64>(0), 3, "rejected queues must not be stored");
}

#[test]
fn queue_quota_is_exact_under_concurrency() {
    let fixture = Fixture::shared();
    let tenant = fixture.tenant();
    tenant.grant_and_wait("max_queues", "5");
    let statuses: Vec<u16> = thread::scope(|scope| {
        let clients: Vec<_> = (0..10)
            .map(|number| {
                let tenant = &tenant;
                scope.spawn(move || {
                    let queue = tenant.queue(&format!("q{number}"));
                    let response = if number % 2 == 0 {
                        queue.try_configure(json!({}))
                    } else {
                        queue.try_push(None, &[json!(1)])
                    };
                    response.status
                })
            })
            .collect();
        let statuses = clients.into_iter().map(|client| client.join());
        statuses.map(|status| status.expect("client thread")).collect()
    });
    let granted = statuses.iter().filter(|&&status| status == 201).count();
    let rejected = statuses.iter().filter(|&&status| status == 403).count();
    assert_eq!((granted, rejected), (5, 5), "{statuses:?}");
    let list = tenant.queue("any").get("/api/v1/ephemeral/queues");
    assert_eq!(list.expect(200)["count"], 5);
}

#[test]
fn granted_rate_also_sets_burst() {
    let fixture = Fixture::shared();
    let tenant = fixture.tenant();
    tenant.grant_and_wait("max_messages_per_second", "5");
    let queue = tenant.queue("q");
    queue.push(&numbers(0..5));
    let rejected = queue.try_push(None, &numbers(5..10));
    rejected.assert_error(429, "rate_limited");
    assert_eq!(rejected.header("retry-after"), Some("1"));
    assert_eq!(queue.pop_payloads("group=g&batch=10"), numbers(0..5));
    eventually_within(WAIT_TIMEOUT, "the bucket fills", || {
        queue.try_push(None, &numbers(5..10)).status == 201
    });
}

#[test]
fn grant_changes_apply_without_restart() {
    let fixture = Fixture::shared();
    let tenant = fixture.tenant();
    let queue = tenant.queue("q");
    assert_gated(&queue.try_push(None, &[json!(1)]));
    tenant.grant("", "");
    wait_for_push(&queue, 201);
    tenant.grant("max_bytes", "0");
    let rejected = wait_for_push(&queue, 403);
    rejected.assert_error(403, "ephemeral_quota_exceeded");
    // Lowering a quota does not evict messages.
    assert_eq!(queue.pop_one("group=g").payload, 1);
    tenant.grant("max_bytes", "NULL");
    wait_for_push(&queue, 201);
    let id = &tenant.id;
    let revoke = format!("DELETE FROM queen.ephemeral_grant WHERE tenant = '{id}'");
    fixture.database.execute(&revoke);
    assert_gated(&wait_for_push(&queue, 403));
}

#[test]
fn quotas_are_per_tenant() {
    let fixture = Fixture::shared();
    let (limited, unlimited) = (fixture.tenant(), fixture.tenant());
    limited.grant_and_wait("max_bytes, max_queues", "10, 1");
    unlimited.grant_and_wait("", "");
    limited.queue("q").push(&[json!(1)]);
    let payload: Value = json!("x".repeat(1_000));
    for number in 0..5 {
        unlimited.queue(&format!("q{number}")).push(std::slice::from_ref(&payload));
    }
    let response = limited.queue("q").try_push(None, &[payload]);
    response.assert_error(403, "ephemeral_quota_exceeded");
}
