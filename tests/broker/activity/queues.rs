//! Sorting, searching, rates and history, across brokers, tenants and scopes.

use serde_json::{Value, json};

use super::{column, poll, push_durable, push_ephemeral};
use crate::support::token::{SECRET, bearer, bearer_with};
use crate::tenant::{Tenant, start};

fn names(list: &Value) -> Vec<&str> {
    column(&list["queues"], "queue")
}

#[test]
fn both_brokers_sort_and_search_all_queues_of_the_tenant() {
    let tenant = Tenant::new();
    let bystander = Tenant::new();
    push_ephemeral(&bystander, "other", 99);
    for depth in 1..=20 {
        push_ephemeral(&tenant, &format!("Job.{depth:02}"), depth);
        push_ephemeral(&tenant, &format!("_inbox.{depth}"), 1);
    }
    push_durable(&tenant, "orders", 30);
    let is_complete = |list: &Value| list["total"] == 21 && list["inboxes"]["depth"] == 20;
    poll(&tenant, "queues?sort=depth", |list| {
        let rows = list["queues"].as_array().unwrap();
        is_complete(list)
            && rows.iter().map(|row| row["depth"].as_u64().unwrap()).sum::<u64>() == 240
    });
    for broker in &tenant.brokers {
        let id = tenant.id.clone();
        let client = Tenant { id, brokers: vec![*broker], ..Tenant::new() };
        let list = |query: &str| client.get(&format!("activity/queues?{query}"));
        let deepest = list("sort=depth&limit=3");
        assert_eq!(names(&deepest), ["orders", "Job.20", "Job.19"]);
        assert_eq!(deepest["inboxes"]["count"], 20);
        assert_eq!(deepest["unreachable"], json!([]));
        assert_eq!(names(&list("sort=depth&offset=19")), ["Job.02", "Job.01"]);
        assert_eq!(names(&list("sort=name&offset=4&limit=2")), ["Job.05", "Job.06"]);
        assert_eq!(names(&list("class=durable")), ["orders"]);
        assert_eq!(names(&list("search=jOB.2")), ["Job.20"]);
        assert_eq!(names(&list("search=box.20")), ["_inbox.20"]);
    }
    let list = poll(&bystander, "queues", |list| list["total"] != 0);
    assert_eq!(names(&list), ["other"]);
}

#[test]
fn queue_has_rates_and_a_history() {
    let tenant = Tenant::new();
    push_ephemeral(&tenant, "jobs", 7);
    push_durable(&tenant, "jobs", 7);
    tenant.get("ephemeral/pop?queue=jobs&batch=2&autoAck=true");
    tenant.get("pop/queue/jobs?batch=2&autoAck=true");
    for class in ["ephemeral", "durable"] {
        let target = format!("queues?class={class}&queue=jobs");
        let list = poll(&tenant, &target, |list| {
            let row = &list["queues"][0];
            row["lag"] == 5 && row["popped"] == 2
        });
        let row = &list["queues"][0];
        assert_eq!(row["pushed"], 7, "{row}");
        let points = row["history"].as_array().unwrap();
        assert_eq!(points.last().unwrap()["lag"], 5, "{row}");
        for rate in ["pushedPerSecond", "poppedPerSecond"] {
            assert!(points.iter().any(|point| point[rate].as_f64() > Some(0.0)), "{row}");
        }
    }
}

#[test]
fn invalid_parameters_are_rejected() {
    let tenant = Tenant::new();
    for target in [
        "queues?sort=size",
        "queues?class=kv",
        "queues?limit=0",
        "queues?offset=990&limit=11",
        "attention?perKind=0",
    ] {
        tenant.request("GET", &format!("activity/{target}"), "").expect(400);
    }
}

#[test]
fn scope_hides_names_and_counts() {
    let fixture = start(&[
        ("JWT_ENABLED", "on"),
        ("JWT_SECRET", SECRET),
        ("JWT_TRUST_TENANT_HEADER", "on"),
        ("QUEEN_STALL_MS", "1000"),
    ]);
    let admin = Tenant { token: Some(bearer("admin", "root")), ..Tenant::on(&fixture.broker) };
    for queue in ["mine", "secret", "inbox.secret"] {
        push_ephemeral(&admin, queue, 10);
    }
    push_durable(&admin, "mine", 10);
    poll(&admin, "attention", |list| list["items"].as_array().unwrap().len() == 3);

    let scope = json!({"ephemeral": {"consume": ["mine"]}});
    let token = bearer_with(json!({"role": "admin", "sub": "s", "queen_scope": scope}));
    let scoped = Tenant { id: admin.id.clone(), token: Some(token), ..Tenant::on(&fixture.broker) };
    let list = scoped.get("activity/queues");
    assert_eq!(column(&list["queues"], "class"), ["ephemeral"]);
    assert_eq!((&list["total"], &list["inboxes"]["count"]), (&json!(1), &json!(0)));
    let items = scoped.get("activity/attention?perKind=1")["items"].take();
    assert_eq!(column(&items, "queue"), ["mine"]);
    assert_eq!((&items[0]["class"], &items[0]["more"]), (&json!("ephemeral"), &json!(0)));
}
