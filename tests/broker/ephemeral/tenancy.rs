//! Tenant isolation with the `x-queen-tenant` header.

use std::sync::Arc;

use serde_json::json;

use crate::support::poll::eventually;
use crate::support::{Broker, Client, Queue, each_builder, each_setup, shared};

const FIRST: &str = "11111111-2222-4333-8444-555555555555";
const SECOND: &str = "aaaaaaaa-bbbb-4ccc-8ddd-eeeeeeeeeeee";

fn each_with_tenants(test: impl Fn(&Broker) + Sync) {
    each_builder(|builder| {
        let broker: Arc<Broker> = shared(builder.set("QUEEN_TENANCY_HEADER", "true"));
        test(&broker);
    });
}

fn queue_of(broker: &Broker, tenant: &str, name: &str) -> Queue {
    broker.queue_named(name).with_header("x-queen-tenant", tenant)
}

fn client_of(broker: &Broker, tenant: &str) -> Client {
    broker.client().with_header("x-queen-tenant", tenant)
}

#[test]
fn same_queue_name_is_isolated_per_tenant() {
    each_with_tenants(|broker| {
        let first = queue_of(broker, FIRST, "same-queue");
        let second = queue_of(broker, SECOND, "same-queue");
        first.push(&[json!("mine")]);
        assert_eq!(second.pop(""), []);
        assert_eq!(second.held(), (0, 0));
        assert_eq!(second.reset(), 0);
        second.delete();
        let message = first.pop_one("");
        let outcome = second.settle_one(None, &message.id, "completed");
        assert_eq!(outcome, "unknown");
        first.ack(None, &[message]);
        assert_eq!(second.row(), None);
        assert!(first.row().is_some());
        first.delete();
    });
}

#[test]
fn parked_pop_ignores_other_tenants() {
    each_with_tenants(|broker| {
        let first = queue_of(broker, FIRST, "tenant-parked");
        let second = queue_of(broker, SECOND, "tenant-parked");
        let mut parked = first.park(client_of(broker, FIRST), "");
        second.push(&[json!("theirs")]);
        parked.assert_waiting();
        first.push(&[json!("ours")]);
        assert_eq!(parked.message().payload, "ours");
    });
}

#[test]
fn header_is_required_and_must_be_uuid() {
    each_with_tenants(|broker| {
        let push = json!({"queue": "q", "messages": [{"payload": 1}]});
        let targets = ["/api/v1/ephemeral/pop?queue=q", "/api/v1/ephemeral/queues"];
        let invalid_clients = [
            broker.client(),
            client_of(broker, "not-a-uuid"),
            client_of(broker, ""),
            client_of(broker, FIRST).with_header("x-queen-tenant", SECOND),
        ];
        for mut client in invalid_clients {
            let response = client.post("/api/v1/ephemeral/push", &push);
            response.assert_error(400, "ephemeral_bad_request");
            for target in targets {
                let response = client.get(target);
                response.assert_error(400, "ephemeral_bad_request");
            }
        }
    });
}

#[test]
fn system_routes_need_no_tenant() {
    each_with_tenants(|broker| {
        let mut client = broker.client();
        for target in ["/health", "/metrics", "/metrics/prometheus", "/api/v1/system/ephemeral"] {
            assert_eq!(client.get(target).status, 200, "{target}");
        }
    });
}

#[test]
fn metrics_omit_tenant_and_queue_names() {
    each_with_tenants(|broker| {
        let queue = queue_of(broker, FIRST, "secret-name");
        queue.configure(json!({}));
        let mut parked = queue.park(client_of(broker, FIRST), "");
        let text = broker.client().get("/metrics/prometheus").text();
        assert!(!text.contains("secret-name"), "{text}");
        assert!(!text.contains(FIRST), "{text}");
        queue.push(&[json!(1)]);
        parked.message();
    });
}

#[test]
fn header_is_ignored_without_tenancy() {
    each_setup(|broker| {
        let name = crate::support::unique("no-tenancy");
        let first = queue_of(broker, FIRST, &name);
        let second = queue_of(broker, "not-a-uuid", &name);
        first.push(&[json!("shared")]);
        assert_eq!(second.pop_payloads(""), [json!("shared")]);
    });
}

#[test]
fn tenant_limit_rejects_only_new_tenants() {
    each_builder(|builder| {
        let broker =
            builder.set("QUEEN_TENANCY_HEADER", "true").set("QUEEN_KV_MAX_TENANTS", 2).start();
        let first = queue_of(&broker, FIRST, "q");
        let second = queue_of(&broker, SECOND, "q");
        first.push(&[json!(1)]);
        second.push(&[json!(2)]);
        let third = queue_of(&broker, "99999999-2222-4333-8444-555555555555", "q");
        let response = third.try_push(None, &[json!(3)]);
        response.assert_error(503, "ephemeral_unavailable");
        assert_eq!(first.pop_payloads(""), [json!(1)]);
        assert_eq!(second.pop_payloads(""), [json!(2)]);
    });
}

#[test]
fn tenants_that_hold_nothing_do_not_count_towards_the_limit() {
    each_builder(|builder| {
        let broker =
            builder.set("QUEEN_TENANCY_HEADER", "true").set("QUEEN_KV_MAX_TENANTS", 2).start();
        let kept = queue_of(&broker, FIRST, "q");
        kept.push(&[json!("kept")]);
        // Each tenant returns after it has been replaced.
        for number in (0..5).chain(0..5) {
            let tenant = format!("99999999-2222-4333-8444-55555555555{number}");
            let queue = queue_of(&broker, &tenant, "q");
            for partition in ["a", "b", "c"] {
                eventually("the previous tenant is freed", || {
                    queue.try_push(Some(partition), &[json!(number)]).status == 201
                });
            }
            let mut client = broker.plain_client().with_header("x-queen-tenant", &tenant);
            client.delete("/api/v1/ephemeral/queue/q").expect(200);
        }
        assert_eq!(kept.pop_payloads(""), [json!("kept")]);
    });
}
